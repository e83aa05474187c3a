//! Waits for a daemon's health findings to appear and to clear.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{Waxseal, eventually};

/// Timeout for a change to reach the findings, even on a busy machine.
const SOON: Duration = Duration::from_secs(90);

impl Waxseal {
    /// Waits until the daemon has a finding with this code, and returns it.
    ///
    /// # Errors
    /// Fails if the finding doesn't appear in time.
    pub fn finds(&self, code: &str) -> Result<Value> {
        self.finds_within(code, SOON)
    }

    /// Like [`Waxseal::finds`], for a problem that takes longer to notice.
    ///
    /// # Errors
    /// Fails if the finding doesn't appear in time.
    pub fn finds_within(&self, code: &str, timeout: Duration) -> Result<Value> {
        eventually(format!("{code} is found"), timeout, || {
            let findings = self.findings()?;
            let found = findings.iter().find(|finding| finding["code"] == code);
            found.cloned().with_context(|| format!("{findings:?}"))
        })
    }

    /// Waits until the daemon has no finding with this code.
    ///
    /// # Errors
    /// Fails if the finding doesn't clear in time.
    pub fn clears(&self, code: &str) -> Result<()> {
        // These findings mean that the check skipped some rules, so it proves nothing.
        let codes = [
            code,
            "check_incomplete",
            "no_quorum",
            "node_starting",
            "node_failed",
            "manager_locked",
            "not_in_cluster",
        ];
        eventually(format!("{code} clears"), SOON, || {
            for finding in self.findings()? {
                ensure!(
                    codes.iter().all(|code| finding["code"] != *code),
                    "{finding}"
                );
            }
            Ok(())
        })
    }

    fn findings(&self) -> Result<Vec<Value>> {
        let mut diagnosis = self.engine.get("/waxseal/v1/findings")?;
        Ok(serde_json::from_value(diagnosis["findings"].take())?)
    }
}
