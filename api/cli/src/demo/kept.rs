//! `waxseal demo --keep`, which leaves the cluster running, and `--remove`, which cleans it up.

use std::{io, path::Path};

use waxseal_cluster::shell_word;

use super::{
    DIR_PREFIX,
    leftovers::Leftovers,
    node::{DemoCluster, DemoNode},
};
use crate::{failure::Failure, output};

/// Detaches the daemons, and prints how to use and remove them.
pub(super) fn leave_running(mut demo: DemoCluster) -> Result<(), Failure> {
    demo.manager.leave_running();
    demo.worker.leave_running();
    let dir = demo.dir.keep();
    output::line(
        "The cluster is still running. To try `docker node ls` or `waxseal status`, run:",
    )?;
    output::line(format!(
        "  export DOCKER_HOST={}",
        shell_word(demo.manager.socket().to_string())
    ))?;
    output::line("To remove the cluster, run:")?;
    output::line(format!("  waxseal demo --remove {}", shell_word(dir)))
}

/// Stops the nodes and tasks that `--keep` left running, and deletes the demo's directory.
pub(super) async fn remove(dir: &Path) -> Result<(), Failure> {
    let not_removed =
        |error: io::Error| Failure::refused(format!("cannot remove {}: {error}", dir.display()));
    // 1. Make sure this is a demo directory. Use the absolute path, to match command lines later.
    let dir = dir.canonicalize().map_err(not_removed)?;
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    if !name.starts_with(DIR_PREFIX) || !dir.join("manager/data").is_dir() {
        return Err(
            Failure::refused(format!("{} is not a demo directory", dir.display()))
                .hint("pass the directory that `waxseal demo --keep` printed"),
        );
    }
    // 2. Leave the cluster, which stops the tasks.
    let mut leftovers = Leftovers::new(&dir);
    leftovers.find_tasks();
    for name in ["worker", "manager"] {
        DemoNode::new(name, &dir).leave().await;
    }
    // 3. Stop the remaining processes.
    leftovers.stop_daemons().await;
    leftovers.kill_shims().await;
    leftovers.ensure_none()?;
    std::fs::remove_dir_all(&dir).map_err(not_removed)?;
    output::line(format!("Removed the demo in {}", dir.display()))
}
