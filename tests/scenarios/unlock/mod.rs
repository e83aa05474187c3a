//! Autolock, the unlock key, and unattended unlock.

mod autolock;
mod managers;
mod unattended;
