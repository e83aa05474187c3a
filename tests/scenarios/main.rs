//! All scenarios in one binary, with one subject per file.

mod access;
mod api;
mod audit;
mod certificates;
mod daemon;
mod dependencies;
mod endurance;
mod engines;
mod identity;
mod installed;
mod layers;
mod lifecycle;
mod managers;
mod manual;
mod networks;
mod secrets;
mod services;
mod storage;
mod takeover;
mod texts;
mod unlock;
