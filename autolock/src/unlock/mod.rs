//! The operator's unlock key: its text form, its shares, saved copies, and rotation.

pub mod key_change;
pub mod saved_keys;
pub mod saved_text;
pub mod shares;
pub mod unlock_key;
