//! Common operator actions. They match the methods of `waxseal_tests::Waxseal`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waxseal_tests::eventually;

use super::Node;

/// Timeout for a node to reach a state.
const STATE_TIMEOUT: Duration = Duration::from_secs(20);

#[expect(
    clippy::missing_errors_doc,
    reason = "each method fails if its request fails"
)]
impl Node {
    /// Runs `swarm init` with the host's address and the extra arguments in `words`.
    pub fn init(&self, words: &[&str]) -> Result<String> {
        let (address, flags) = (self.address_flags(), words.join(" "));
        self.cli.ok_line(&format!("swarm init {address} {flags}"))
    }

    /// Runs `swarm join` with the host's address.
    pub fn join(&self, token: &str, remote: &str) -> Result<String> {
        self.cli.ok_line(&self.join_line(token, remote))
    }

    /// Like `join`, but expects a rejection that leaves the node inactive, and returns the message.
    pub fn join_fails(&self, token: &str, remote: &str) -> Result<String> {
        let line = self.join_line(token, remote);
        let message = self.cli.fails(&line.split(' ').collect::<Vec<_>>())?;
        self.reaches("inactive")?;
        Ok(message)
    }

    /// Returns the worker join token.
    pub fn worker_token(&self) -> Result<String> {
        self.cli.ok_line("swarm join-token -q worker")
    }

    /// Returns the manager join token.
    pub fn manager_token(&self) -> Result<String> {
        self.cli.ok_line("swarm join-token -q manager")
    }

    /// Returns the unlock key.
    pub fn unlock_key(&self) -> Result<String> {
        self.cli.ok_line("swarm unlock-key -q")
    }

    /// Runs `swarm unlock`.
    pub fn unlock(&self, key: &str) -> Result<String> {
        self.cli
            .ok_with_input(&["swarm", "unlock"], format!("{key}\n").as_bytes())
    }

    /// Returns the names of all secrets in the cluster.
    pub fn secret_names(&self) -> Result<Vec<String>> {
        let secrets = self.engine.get("/secrets")?;
        let secrets = secrets.as_array().context("the response is not a list")?;
        let names = secrets
            .iter()
            .filter_map(|secret| secret["Spec"]["Name"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Waits for a local node state, such as `active` or `locked`.
    pub fn reaches(&self, state: &str) -> Result<()> {
        eventually(format!("state {state}"), STATE_TIMEOUT, || {
            let swarm = &self.engine.get("/info")?["Swarm"];
            let (now, error) = (&swarm["LocalNodeState"], &swarm["Error"]);
            ensure!(now == state, "state is {now}, error {error}");
            Ok(())
        })
    }

    fn join_line(&self, token: &str, remote: &str) -> String {
        let address = self.address_flags();
        format!("swarm join {address} --token {token} {remote}")
    }

    fn address_flags(&self) -> String {
        format!("--listen-addr {0} --advertise-addr {0}", self.remote())
    }
}
