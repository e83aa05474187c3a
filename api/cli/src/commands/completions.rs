//! `waxseal completions`.

use clap_complete::Shell;

use crate::{failure::Failure, output};

/// Print the completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal completions bash >/etc/bash_completion.d/waxseal")]
pub(crate) struct Args {
    /// Shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

pub(crate) fn run(args: &Args, mut command: clap::Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "waxseal", &mut script);
    output::raw(&script)
}
