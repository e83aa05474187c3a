//! A read-only web console for a Waxseal cluster, served on a loopback port.
//!
//! The console is an ordinary API client, so it shows only what the user's role allows. Each page
//! is rendered on the server from a few GET requests, and nothing is stored between requests.
//!
//! `session` decides who gets in, and `server` applies that decision to every request. `pages`
//! fetches and presents the data, using the building blocks in `html`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod context;
mod docker;
#[doc(hidden)]
pub mod fuzz;
mod html;
mod pages;
mod server;
mod session;

pub use server::{Console, Options};
