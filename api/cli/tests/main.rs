//! Tests of the `waxseal` command, and of the reference pages that describe it.

mod cases;
mod conventions;
mod reference;
