//! Verifies callers whose calls are relayed by another manager.

use std::sync::Arc;

use tonic::Status;
use waxseal_ca::{ChainError, LiveTls, NodeIdentity, Purpose};
use waxseal_cluster::trust::admission::Call;
use waxseal_wire::{CallerVerifier, Reason, RelayClaim};

use crate::{authorize, context::Core};

/// Verifies relayed callers against the current state and roots.
pub(crate) struct RelayedCallerVerifier {
    pub(crate) core: Arc<Core>,
    pub(crate) tls: Arc<LiveTls>,
}

impl CallerVerifier for RelayedCallerVerifier {
    fn verify(
        &self,
        relayer: &NodeIdentity,
        claim: &RelayClaim<'_>,
    ) -> Result<Option<NodeIdentity>, Status> {
        let RelayedCallerVerifier { core, tls } = self;
        let now = core.clock.now();
        // 1. The relaying node must be a manager according to its record, not just its certificate.
        core.read(|state| {
            let decided = authorize::decide(core, state, relayer.into(), Call::Manager);
            authorize::to_result(decided, relayer)?;
            authorize::check_incarnation(state, claim.incarnation)
        })
        // The original caller receives this error, and must not conclude that it was rejected.
        .map_err(|status| Reason::TryAgain.attach(status))?;
        // 2. Verify the caller's certificate as in a handshake. The server and the services check
        //    its role and any bans against the node table, as they do for any caller.
        if claim.chain.is_empty() {
            return Ok(None);
        }
        let verified = tls.verify_peer(claim.chain, Purpose::Client);
        let identity = verified
            .map_err(|error| chain_status(&error))?
            .accepted_at(now);
        if identity.cluster_id != core.cluster_id {
            return Err(Status::permission_denied(format!(
                "Permission denied: remote certificate not part of organization: {}",
                core.cluster_id
            )));
        }
        Ok(Some(identity))
    }
}

fn chain_status(error: &ChainError) -> Status {
    Status::unauthenticated(format!(
        "the relayed caller's certificate is not accepted: {error}"
    ))
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use waxseal_ca::{
        CertificateExpiry, Csr, NodeCredentials, NodeKey, NodeProfile, Role, RootAuthority,
        test_util::ManualClock, x509::serial::Serial,
    };
    use waxseal_cluster::objects::{
        ManagerStatus, NodeObservation, NodeRole, NodeSpec, ObserveNodes, RemoveNode, UpdateNode,
        command::Op,
    };

    use super::*;
    use crate::testing::{CLUSTER, NOW, World};

    struct Desk {
        root: RootAuthority,
        clock: Arc<ManualClock>,
    }

    impl Desk {
        fn new() -> Desk {
            let now = time::OffsetDateTime::from_unix_timestamp(NOW).unwrap();
            Desk {
                root: RootAuthority::generate(now).unwrap(),
                clock: Arc::new(ManualClock::at(now)),
            }
        }

        fn credentials(&self, cluster: &str, node_id: &str, role: Role) -> Arc<NodeCredentials> {
            use waxseal_ca::Clock;
            let now = self.clock.now();
            let key = NodeKey::generate().unwrap();
            let csr = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
            let profile = NodeProfile {
                cluster_id: cluster.into(),
                node_id: node_id.into(),
                role,
                expiry: CertificateExpiry::DEFAULT,
            };
            let serial = Serial::from_random([7; 20]).unwrap();
            let issued = self.root.issue(&profile, &csr, serial, now).unwrap();
            NodeCredentials::new(issued.pem.as_bytes(), key, self.root.trust(), now).unwrap()
        }

        fn verifier(&self, world: World) -> RelayedCallerVerifier {
            let mut core = Arc::into_inner(world.core()).unwrap();
            core.clock = self.clock.clone();
            RelayedCallerVerifier {
                core: Arc::new(core),
                tls: LiveTls::new(
                    Arc::new(self.root.trust().clone()),
                    None,
                    self.clock.clone(),
                ),
            }
        }
    }

    fn verify(
        verifier: &RelayedCallerVerifier,
        relayer: &NodeCredentials,
        caller: Option<&NodeCredentials>,
    ) -> Result<Option<NodeIdentity>, Code> {
        let claim = RelayClaim {
            chain: caller.map_or(&[][..], NodeCredentials::chain),
            incarnation: 0,
        };
        verifier
            .verify(relayer.identity(), &claim)
            .map_err(|status| status.code())
    }

    #[test]
    fn only_recorded_managers_may_relay() {
        let desk = Desk::new();
        let mut world = World::new();
        let worker = desk.credentials(CLUSTER, "w1", Role::Worker);
        // Certificates whose role doesn't match the node record, or that have no record.
        let posing = desk.credentials(CLUSTER, "w1", Role::Manager);
        let nobody = desk.credentials(CLUSTER, "nobody", Role::Manager);
        let manager = desk.credentials(CLUSTER, "m1", Role::Manager);
        world.run(Op::CreateNode(Box::new(
            waxseal_cluster::objects::CreateNode {
                node: Some(crate::testing::node("m2", NodeRole::Manager)),
            },
        )));
        let verifier = desk.verifier(world);
        let refused = Err(Code::PermissionDenied);
        assert_eq!(verify(&verifier, &worker, None), refused);
        assert_eq!(verify(&verifier, &posing, None), refused);
        assert_eq!(verify(&verifier, &nobody, None), Err(Code::NotFound));
        assert_eq!(verify(&verifier, &manager, None), Ok(None));
        // Demoted and removed managers can't relay, regardless of their certificates.
        let demoted = desk.credentials(CLUSTER, "m2", Role::Manager);
        assert_eq!(verify(&verifier, &demoted, None), Ok(None));
        let run = |op| {
            let mut state = verifier.core.state.write();
            let now = time::OffsetDateTime::from_unix_timestamp(NOW).unwrap();
            let now = waxseal_cluster::timestamp(now);
            let test = crate::component("test");
            let mut command = waxseal_cluster::objects::Command::new(test, now, op);
            command.add_random_bytes(getrandom::fill).unwrap();
            state.apply(command).unwrap();
        };
        // Add a second manager, so that this one can be removed.
        run(Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: "m1".into(),
                manager_status: Some(ManagerStatus::default()),
                ..NodeObservation::default()
            }],
        }));
        let mut update = UpdateNode {
            node_id: "m2".into(),
            spec: Some(NodeSpec::default()),
            ..UpdateNode::default()
        };
        update.set_role(NodeRole::Worker);
        run(Op::UpdateNode(update));
        assert_eq!(verify(&verifier, &demoted, None), refused);
        run(Op::RemoveNode(RemoveNode {
            node_id: "m2".into(),
            force: true,
            ban_expires_at: Some(prost_types::Timestamp {
                seconds: NOW + 1_000_000,
                nanos: 0,
            }),
            is_failed_join: false,
        }));
        assert_eq!(verify(&verifier, &demoted, None), refused);
    }

    #[test]
    fn relayed_callers_are_verified_again() {
        let (desk, other) = (Desk::new(), Desk::new());
        let verifier = desk.verifier(World::new());
        let manager = desk.credentials(CLUSTER, "m1", Role::Manager);
        let own = desk.credentials(CLUSTER, "w1", Role::Worker);
        let accepted = verify(&verifier, &manager, Some(&own)).unwrap().unwrap();
        assert_eq!(
            (accepted.node_id.as_str(), accepted.role),
            ("w1", Role::Worker)
        );
        let foreign = other.credentials(CLUSTER, "w1", Role::Worker);
        assert_eq!(
            verify(&verifier, &manager, Some(&foreign)),
            Err(Code::Unauthenticated)
        );
        let elsewhere = desk.credentials("elsewhere", "w1", Role::Worker);
        assert_eq!(
            verify(&verifier, &manager, Some(&elsewhere)),
            Err(Code::PermissionDenied)
        );
        // Renew the relaying manager's certificate, so that only the caller's expires.
        desk.clock.advance(time::Duration::days(89));
        let manager = desk.credentials(CLUSTER, "m1", Role::Manager);
        assert!(verify(&verifier, &manager, Some(&own)).is_ok());
        desk.clock.advance(time::Duration::days(2));
        assert_eq!(
            verify(&verifier, &manager, Some(&own)),
            Err(Code::Unauthenticated)
        );
    }

    #[test]
    fn another_incarnation_is_refused() {
        let desk = Desk::new();
        let world = World::new();
        let own = world.state.cluster().unwrap().incarnation;
        let verifier = desk.verifier(world);
        let manager = desk.credentials(CLUSTER, "m1", Role::Manager);
        let respond = |incarnation| {
            let claim = RelayClaim {
                chain: &[],
                incarnation,
            };
            verifier.verify(manager.identity(), &claim).is_ok()
        };
        assert!(respond(0) && respond(own));
        assert!(!respond(own + 1));
    }
}
