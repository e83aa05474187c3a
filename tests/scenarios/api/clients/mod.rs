//! Tests third-party clients: the `docker` library for Python, `bollard` for Rust, Compose, and the
//! calls that Portainer makes.

mod engine;
mod portainer;
mod rust;

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Scene, run, scenario};

use crate::installed::installed;

const LIMIT: Duration = Duration::from_mins(3);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_library_for_python_finds_what_it_expects() -> Result<()> {
    scenario("python", |scene| {
        let node = scene.waxseal("node")?;
        let address = node.address.to_string();
        let said = python(scene, "exercise.py", &node.dir().join("s"), &[&address])?;
        ensure!(said.ends_with("done"), "{said}");
        Ok(())
    })
}

/// Runs a Python script that uses the library against a socket, and returns its output.
fn python(scene: &Scene, script: &str, socket: &Path, words: &[&str]) -> Result<String> {
    let program = installed("clients/bin/python", "tests/clients/install")?;
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let mut command = Command::new(program);
    command
        .arg(scripts.join(script))
        .arg(socket)
        .args(words)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("DOCKER_CONFIG", scene.dir().join("config"));
    let output = run(&mut command, LIMIT)?;
    ensure!(output.code == 0, "{}\n{}", output.out(), output.err());
    Ok(output.out())
}
