//! The operator's unlock key: its text form, its shares, saved copies, and rotation.

pub(crate) mod key_change;
pub(crate) mod saved_keys;
pub(crate) mod saved_text;
pub(crate) mod shares;
pub(crate) mod unlock_key;
