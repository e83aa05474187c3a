//! Waxseal's own routes, under `/waxseal/v1/`.

pub(crate) mod addresses;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod engines;
pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod join_tokens;
pub(crate) mod keys;
pub(crate) mod managers;
pub(crate) mod native_tasks;
pub(crate) mod networks;
pub(crate) mod rejoin;
pub(crate) mod renew;
pub(crate) mod root_ca;
pub(crate) mod sources;
pub(crate) mod stacks;
pub(crate) mod status;
pub(crate) mod takeover;
pub(crate) mod unlock;
pub(crate) mod users;
pub(crate) mod versions;
