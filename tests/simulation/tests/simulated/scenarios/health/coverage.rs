//! Requires a test for every code.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};

use super::Code;

/// The codes that the simulator can't produce. They need tests with real processes or unit tests.
const NOT_SIMULATED: &[Code] = &[
    // These need a Docker Engine.
    Code::EngineUnavailable,
    Code::EngineLiveRestore,
    Code::EngineAuthorizationBypassed,
    Code::ContainerNotRunning,
    Code::ContainerUnmanaged,
    Code::VolumeLeftBehind,
    Code::OptionIgnored,
    Code::InstructionIgnored,
    Code::OverlayPortsClosed,
    Code::OverlaySourceDiffers,
    Code::IngressNetworkFull,
    Code::NetworkKeysWaiting,
    Code::NetworkEncryptionUnsupported,
    Code::NetworkEncryptionIncompatible,
    Code::TakeoverUnfinished,
    Code::NodeCaRejected,
    // These describe the real kernel and file system.
    Code::DiskFilling,
    Code::SubnetOverlap,
    Code::DataDirectoryOpen,
    Code::MemoryUnprotected,
    Code::ReadDetectionOff,
    Code::VersionUnread,
    // These need a task with a service identity, which is delivered through a real mount.
    Code::IdentityRenewalOverdue,
    Code::IdentityMountUnlabeled,
    Code::IdentityRotationWaiting,
    Code::IdentityUnread,
    Code::IdentitiesExpiring,
    Code::IdentitiesNotYetValid,
    Code::IdentitiesNeedUnlock,
    // These need Vault or a source's program.
    Code::SecretFieldsMismatched,
    Code::TaskHasInvalidValue,
    // This needs a service that Docker or an earlier release created.
    Code::VariablesMissing,
    // This needs a second interface, and files from an earlier release.
    Code::AddressNotRequested,
    // This needs an address that appears later.
    Code::UserApiOff,
    // This needs a gigabyte of audit records.
    Code::AuditLogShort,
    // Only earlier releases report this.
    Code::PeerUnlockNeedsUpgrade,
    // This needs a peer from a later release.
    Code::Unknown,
];

/// Returns the text of all files in a directory tree, without whitespace.
fn read_tree(path: &Path) -> Result<String> {
    if path.is_file() {
        return Ok(fs::read_to_string(path)?.split_whitespace().collect());
    }
    let entries = fs::read_dir(path)?;
    entries.map(|entry| read_tree(&entry?.path())).collect()
}

#[test]
fn every_code_is_triggered_or_listed() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        let document = node.engine.get("/waxseal/v1/openapi.json")?;
        let variants = document["components"]["schemas"]["WarningCode"]["oneOf"].as_array();
        let codes = variants.context("the schema has no codes")?.iter();
        let codes =
            codes.map(|code| Ok(Code::from_name(code["const"].as_str().context("no name")?)));
        let codes = codes.collect::<Result<Vec<_>>>()?;
        ensure!(NOT_SIMULATED.iter().all(|code| codes.contains(code)));
        let sources = read_tree(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests"))?;
        let is_triggered = |code: &Code| sources.contains(&format!(".finds(Code::{code:?},"));
        let wrong = codes.iter();
        let wrong = wrong.filter(|code| is_triggered(code) == NOT_SIMULATED.contains(code));
        let wrong: Vec<_> = wrong.collect();
        ensure!(
            wrong.is_empty(),
            "each of these codes needs either a call to `Doctor::finds` or an entry in \
             NOT_SIMULATED: {wrong:?}"
        );
        Ok(())
    })
}
