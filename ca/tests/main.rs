//! Tests of the public API.

mod limbo;
mod released_names;
mod service;
