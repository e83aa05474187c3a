//! The state, proposer, and clock that all parts of a manager share.

mod unknown_nodes;

use std::{
    sync::{Arc, Weak},
    time::Instant,
};

use parking_lot::RwLock;
use waxseal_ca::{Clock, LiveTls};
use waxseal_cluster::{
    Applied, Refusal, State, Wiped, decode_command, encode_command,
    objects::{Actor, Command, actor, command::Op},
    timestamp,
};

use self::unknown_nodes::UnknownNodes;
use crate::{error::ProposeError, leader_client::LeaderClient, replica::Timings};

/// A manager's identity, and its access to the state. A component keeps its own data elsewhere.
pub(crate) struct Core {
    pub(crate) node_id: String,
    pub(crate) cluster_id: String,
    /// Address and port advertised to other managers.
    pub(crate) advertise_addr: String,
    /// The local address that other nodes' traffic arrives at, if that isn't the advertised address.
    pub(crate) private_addr: Option<std::net::IpAddr>,
    /// Highest feature level that this manager supports.
    pub(crate) feature_level: u32,
    pub(crate) state: Arc<RwLock<State>>,
    /// Sends writes to the leader.
    pub(crate) leader_client: Arc<LeaderClient>,
    pub(crate) clock: Arc<dyn Clock>,
    /// This node's own credentials.
    pub(crate) tls: Weak<LiveTls>,
    pub(crate) timings: Arc<Timings>,
    pub(crate) unknown_nodes: UnknownNodes,
}

impl Core {
    /// Reads the state. `read` must not block.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        let asked = Instant::now();
        let state = self.state.read();
        let begun = Instant::now();
        let result = read(&state);
        drop(state);
        self.timings.lookups.record(begun.elapsed());
        self.timings.reads.record(asked.elapsed());
        result
    }

    /// Makes a command durable and applies it. The command is encoded before the future is created,
    /// because operations are large and every layer above would copy a future that holds one.
    pub(crate) fn propose(
        &self,
        actor: Actor,
        op: Op,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send + use<> {
        let encoded = self.encoded(actor, op);
        let (leader_client, timings) = (Arc::clone(&self.leader_client), Arc::clone(&self.timings));
        async move {
            let begun = Instant::now();
            let outcome = leader_client.propose(encoded?).await;
            timings.commands.record(begun.elapsed());
            outcome
        }
    }

    pub(crate) fn rehearse(
        &self,
        copy: &mut State,
        actor: Actor,
        op: Op,
    ) -> Result<Applied, ProposeError> {
        Ok(copy.apply(decode_command(&self.encoded(actor, op)?)?)?)
    }

    fn encoded(&self, actor: Actor, op: Op) -> Result<Wiped, ProposeError> {
        self.read(|state| state.check_level_is_supported(&op, self.feature_level))?;
        if let Some((level, what)) = op.required_level() {
            self.read(|state| state.require_level(level, what))?;
        }
        let time = timestamp(self.leader_client.stamp());
        let mut command = Command::new(actor, time, op);
        command.add_random_bytes(getrandom::fill).map_err(|error| {
            Refusal::precondition(format!(
                "failed to get random bytes from the system: {error}"
            ))
        })?;
        let encoded = encode_command(&command);
        drop(Wiped::new(command.manager_token_secret));
        Ok(encoded?)
    }

    /// Proposes a command on behalf of a component of the leader. The command is only valid while
    /// this manager is the leader, so it is never forwarded.
    pub(crate) fn propose_as(
        &self,
        component: &'static str,
        op: Op,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send + use<> {
        self.propose_as_leader(self::component(component), op)
    }

    /// Like [`Core::propose_as`], for work that the leader does on behalf of any actor.
    pub(crate) fn propose_as_leader(
        &self,
        actor: Actor,
        op: Op,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send + use<> {
        let encoded = self.encoded(actor, op);
        let (leader_client, timings) = (Arc::clone(&self.leader_client), Arc::clone(&self.timings));
        async move {
            let begun = Instant::now();
            let proposed = leader_client.propose_as_leader(encoded?).await;
            timings.commands.record(begun.elapsed());
            proposed.map_err(ProposeError::from)
        }
    }
}

/// Returns the actor for commands issued by a component of the daemon.
pub fn component(name: &str) -> Actor {
    Actor {
        who: Some(actor::Who::Component(name.to_owned())),
        client: None,
    }
}
