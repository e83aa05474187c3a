//! Searches for secret values and store credentials wherever there must be none.

use std::fs;

use anyhow::{Result, anyhow, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use waxseal_tests::{Markers, Scene, Waxseal};

use super::ok;
use crate::daemon::monitoring::scrape;

/// The responses that describe sources and secrets.
const PATHS: [&str; 6] = [
    "/info",
    "/secrets",
    "/tasks",
    "/waxseal/v1/sources",
    "/waxseal/v1/secrets/origins",
    "/waxseal/v1/secrets/keys",
];

/// Text that must not leak. Unlike the values of [`Markers::new`], these are valid in JSON and in
/// `.env` files.
pub(super) struct Leaks {
    mark: String,
    needles: Vec<(&'static str, Vec<u8>)>,
}

impl Leaks {
    pub(super) fn new() -> Result<Leaks> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| anyhow!("random bytes: {error}"))?;
        let mark = format!("{:032x}", u128::from_be_bytes(random));
        let mut leaks = Leaks {
            mark: mark.clone(),
            needles: Vec::new(),
        };
        leaks.add("a marker value", &mark);
        Ok(leaks)
    }

    /// Returns a value that the search recognizes.
    pub(super) fn value(&self, word: &str) -> String {
        format!("{}-{word}", self.mark)
    }

    /// Also searches for this text, both as it is and in base64.
    pub(super) fn add(&mut self, what: &'static str, text: &str) {
        self.needles.push((what, text.into()));
        // The encoding depends on the text's offset modulo three.
        for skipped in 0..3 {
            let rest = &text.as_bytes()[skipped..];
            let groups = &rest[..rest.len() / 3 * 3];
            self.needles
                .push((what, STANDARD_NO_PAD.encode(groups).into()));
        }
    }

    /// Searches the arguments and the environment of every process.
    pub(super) fn check_processes(&self) -> Result<()> {
        let markers = Markers::exactly(self.needles.clone());
        for entry in fs::read_dir("/proc")? {
            let process = entry?.path();
            for path in ["cmdline", "environ"].map(|file| process.join(file)) {
                let found = markers.in_bytes(&fs::read(&path).unwrap_or_default());
                ensure!(found.is_none(), "{} has {found:?}", path.display());
            }
        }
        Ok(())
    }

    /// Searches a manager's responses, metrics, audit log, files, and trace log, and the output of
    /// every command that the scenario has run.
    pub(super) fn check(&self, scene: &Scene, node: &Waxseal) -> Result<()> {
        let markers = Markers::exactly(self.needles.clone());
        let mut texts = vec![scrape(node.address, "/metrics")?];
        for path in PATHS {
            texts.push(node.engine.get(path)?.to_string());
        }
        for line in ["audit export", "status", "secret ls", "source ls"] {
            texts.push(ok(&node.cli, line)?);
        }
        for text in texts {
            let found = markers.in_bytes(text.as_bytes());
            ensure!(found.is_none(), "a response has {found:?}: {text}");
        }
        let log = fs::read_to_string(node.log())?;
        ensure!(log.contains("DEBUG"), "the log isn't verbose");
        let mut found = markers.below(node.dir())?;
        found.extend(markers.in_file(&scene.dir().join("commands.log"))?);
        ensure!(found.is_empty(), "files have markers: {found:?}");
        self.check_processes()
    }
}
