//! Tests the conversions and routes for services, tasks, networks, and logs.

mod client;
mod conversions;
mod current_engines;
mod logs;
mod networks;
mod routes;
mod tasks;
