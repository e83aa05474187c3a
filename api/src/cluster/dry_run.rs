//! Runs request handlers against a copy of the state.
//!
//! During a dry run, the first command copies the state. That command and all later ones are applied
//! to the copy, and all later reads see it. A handler with any other effect must check
//! [`is_active`].

use std::cell::RefCell;

use waxseal_cluster::{
    Applied, State,
    objects::{Actor, command::Op},
};

use super::{ClusterError, StateReader, Store};

tokio::task_local! {
    static COPY: RefCell<Option<Box<State>>>;
}

/// Runs `work` as a dry run. Inside another dry run, it starts from that run's copy.
pub(crate) fn run<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let copy = COPY.try_with(RefCell::clone).unwrap_or_default();
    COPY.scope(copy, Box::pin(work))
}

pub(crate) fn is_active() -> bool {
    COPY.try_with(|_| ()).is_ok()
}

/// Returns true if a dry run has already made a change.
pub(crate) fn has_changes() -> bool {
    COPY.try_with(|copy| copy.borrow().is_some()) == Ok(true)
}

/// Reads the copy. Returns false without calling `read` if there is none.
pub(crate) fn read(read: StateReader<'_>) -> bool {
    let outcome = COPY.try_with(|copy| copy.borrow().as_deref().map(read));
    matches!(outcome, Ok(Some(())))
}

/// Starts from this manager's own state, as a recovery without a leader does.
pub(crate) fn copy_own_state(store: &dyn Store) {
    store.with_applied_state(0, &mut keep);
}

/// Applies a command to the copy, after the checks that precede a real proposal.
pub(crate) async fn propose(
    store: &dyn Store,
    actor: Actor,
    op: Op,
) -> Result<Applied, ClusterError> {
    if COPY.with(|copy| copy.borrow().is_none()) {
        store.with_state(&mut keep).await?;
    }
    (store.read(|state| state.check_data_limit([&op], 0))).await??;
    store.wait_until_ready_for(&op).await?;
    COPY.with(|copy| {
        let mut copy = copy.borrow_mut();
        let copy = copy.as_mut().expect("the state was copied above");
        store.rehearse(copy, actor, op)
    })
}

fn keep(state: &State) {
    COPY.with(|copy| copy.replace(Some(Box::new(state.clone()))));
}
