//! Socket code that the server and the Docker Engine client share: Unix streams, upgrades, and
//! tunnels.

pub(crate) mod raw_answer;
pub(crate) mod splice;
pub(crate) mod tunnel;
pub(crate) mod unix;
pub(crate) mod upgrade;
