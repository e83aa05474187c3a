//! `waxseal manual`: the manual pages, for packages.

use std::path::PathBuf;

use crate::failure::Failure;

/// Write the manual pages of all verbs into a directory
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Args, command: clap::Command) -> Result<(), Failure> {
    clap_mangen::generate_to(command, &args.dir).map_err(|error| {
        Failure::refused(format!(
            "the manual pages cannot be written to {}: {error}",
            args.dir.display()
        ))
    })
}
