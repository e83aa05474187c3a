//! Tests of the public API.

mod limbo;
mod service;
