//! Controls Docker's managers through their API, their files, and their Raft protocol.

mod api;
mod files;
mod raft;

pub(super) use api::{OfferLock, StockApi};
pub(super) use files::StockFiles;
pub(super) use raft::{Controller, Pause, StockManager, identify, probe};
