//! All scenarios, one subject per file, in one binary.

mod api;
mod certificates;
mod daemon;
mod dependencies;
mod engines;
mod installed;
mod lifecycle;
mod managers;
mod manual;
mod networks;
mod secrets;
mod services;
mod storage;
mod texts;
mod unlock;
