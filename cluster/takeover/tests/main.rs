//! Tests with recorded swarms.

mod convert;
mod stock;
