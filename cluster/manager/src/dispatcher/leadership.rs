//! Records this leadership's random ID, so that a later leader can tell whether it has everything
//! that this one sent to the nodes.

use tokio::sync::OnceCell;
use tonic::Status;
use waxseal_cluster::{
    State,
    objects::{Leadership, StatePosition, command::Op},
    timestamp,
};

use crate::{context::Core, error::propose_status};

pub(crate) struct OwnLeadership {
    start: Leadership,
    recorded: OnceCell<()>,
}

impl OwnLeadership {
    /// Call this before the leader changes the state.
    pub(crate) fn begin(core: &Core) -> OwnLeadership {
        OwnLeadership {
            start: Leadership {
                id: 0,
                since: core.read(|state| state.version()),
                at: Some(timestamp(core.clock.now())),
            },
            recorded: OnceCell::new(),
        }
    }

    /// Returns the state's position once this leadership is recorded.
    pub(super) fn position(&self, state: &State) -> Option<StatePosition> {
        state.position().filter(|_| self.recorded.initialized())
    }

    /// Records the leadership unless it's already recorded.
    pub(super) async fn record(&self, core: &Core) -> Result<(), Status> {
        let propose = async || {
            let id =
                getrandom::u64().map_err(|_| Status::internal("failed to get random bytes"))?;
            let op = Op::RecordLeadership(Leadership { id, ..self.start });
            let proposed = core.propose_as("dispatcher", op).await;
            proposed.map(drop).map_err(|error| propose_status(&error))
        };
        self.recorded.get_or_try_init(propose).await.copied()
    }
}
