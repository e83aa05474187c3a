//! Predicts the findings about a former manager's keys and about an outdated backup. The operator
//! acts on neither.

use waxseal_api_types::WarningCode as Code;

use super::{
    cluster::{Cluster, Vote},
    step::{Key, Step},
};

/// Whether the managers report a finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expected {
    #[default]
    Never,
    /// A command with an unknown outcome may have caused it, or a recovery may have undone it.
    Maybe,
    Always,
}

#[derive(Default)]
pub(super) struct KeyFindings {
    pub(super) exposure: Expected,
    /// True if a key that a restore keeps was rotated. The rotation can end after a later backup.
    has_rotated: bool,
    has_reported_leak: bool,
}

impl KeyFindings {
    /// Call this before a node that may have been a manager is revoked or removed by force.
    pub(super) fn allow_exposure(&mut self) {
        self.exposure = self.exposure.max(Expected::Maybe);
    }

    pub(super) fn record_recovery(&mut self) {
        self.exposure = self.exposure.min(Expected::Maybe);
    }
}

impl Cluster {
    /// Call this before each step.
    pub(super) fn predict_key_findings(&mut self, step: Step) {
        for member in self.members.values_mut() {
            member.has_had_vote |= member.vote != Vote::None;
        }
        match step {
            Step::Remove(name)
                if self
                    .members
                    .get(&name)
                    .is_some_and(|member| member.has_had_vote) =>
            {
                self.key_findings.allow_exposure();
            }
            Step::Rotate(Key::ServiceCa | Key::Jwt | Key::Network | Key::Sealing | Key::Login) => {
                self.key_findings.has_rotated = true;
            }
            Step::Rotate(Key::CompromisedNodeCa) => self.key_findings.has_reported_leak = true,
            _ => {}
        }
    }

    pub(super) fn expectation(&self, code: Code) -> Expected {
        let keys = &self.key_findings;
        // Keys are also rotated automatically as the date advances.
        let may_be_outdated = keys.has_rotated
            || self.skipped_days > 0
            || self.clock_set_at.is_some()
            || self.leader().and_then(|member| member.node.floor()) != self.backup_floor;
        match code {
            Code::KeysExposed => keys.exposure,
            // The clients also record backups, so this finding can clear at any time.
            Code::BackupOutdated if may_be_outdated => Expected::Maybe,
            // The operator may have canceled the rotation.
            Code::NodeCaCompromised if keys.has_reported_leak => Expected::Maybe,
            _ => Expected::Never,
        }
    }
}
