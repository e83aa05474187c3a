//! This crate has no code. Its manifest enables the features that tests need in every build of the
//! whole workspace, so that `cargo test` can reuse what `cargo run` compiled.
//!
//! A build that selects the product with `--package waxseal` doesn't have these features.
