//! An isolated network for engines that create bridges and tunnels.

use std::{
    fs::{self, File},
    os::fd::AsFd,
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::{Running, Scene, eventually, require, run};

/// A network namespace with only a loopback interface. Unix sockets still work across it. After it
/// is dropped, it disappears when its last process exits.
#[derive(Debug)]
pub struct NetworkNamespace {
    holder: Running,
}

impl NetworkNamespace {
    /// Creates a namespace.
    ///
    /// # Errors
    /// Fails if the kernel doesn't allow it, or `ip` is missing.
    pub fn new(scene: &Scene) -> Result<NetworkNamespace> {
        let ip = require("ip", "iproute2")?;
        let log = scene.dir().join("namespace.log");
        let mut command = Command::new("setpriv");
        command.args([
            "--pdeathsig",
            "KILL",
            "--",
            "unshare",
            "--net",
            "--",
            "sh",
            "-c",
        ]);
        command.arg(format!(
            "{} link set lo up && exec sleep infinity",
            ip.display()
        ));
        let holder = Running::start_command(&mut command, &log)?;
        let namespace = NetworkNamespace { holder };
        eventually("the namespace is there", Duration::from_secs(5), || {
            let words = fs::read(format!("/proc/{}/cmdline", namespace.holder.pid()))?;
            ensure!(words.starts_with(b"sleep"), "{}", namespace.holder.tail());
            Ok(())
        })?;
        Ok(namespace)
    }

    /// Returns the PID of the process that keeps the namespace alive.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.holder.pid()
    }

    /// Calls `work` on a thread in this namespace, which is much cheaper than starting a program.
    ///
    /// # Errors
    /// Returns the error from `work`, or fails if the thread can't enter the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let namespace = File::open(format!("/proc/{}/ns/net", self.pid()))?;
        let inside = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        };
        thread::scope(|scope| scope.spawn(inside).join())
            .map_err(|_| anyhow!("a thread in a network namespace panicked"))?
    }

    /// Runs a shell script in this namespace, and returns its output.
    ///
    /// # Errors
    /// Fails as soon as one of the script's commands does.
    pub fn shell(&self, script: &str) -> Result<String> {
        let enter = self.enter();
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(["sh", "-ec", script]);
        let output = run(&mut command, Duration::from_secs(10))?;
        ensure!(output.code == 0, "`{script}`: {}", output.err());
        Ok(output.out())
    }

    /// Returns the command prefix that runs a program in this namespace.
    #[must_use]
    pub fn enter(&self) -> Vec<String> {
        let path = format!("--net=/proc/{}/ns/net", self.holder.pid());
        ["nsenter", &path, "--"].map(str::to_owned).to_vec()
    }
}
