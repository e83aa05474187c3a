//! `waxseal manual`: generates man pages for packaging.

use std::path::PathBuf;

use crate::failure::Failure;

/// Write man pages for all commands to a directory
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Args, command: clap::Command) -> Result<(), Failure> {
    clap_mangen::generate_to(command, &args.dir).map_err(|error| {
        Failure::refused(format!(
            "cannot write the man pages to {}: {error}",
            args.dir.display()
        ))
    })
}
