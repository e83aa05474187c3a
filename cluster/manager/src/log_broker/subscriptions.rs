//! Tracks log subscriptions and the nodes that serve them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use prost_types::Timestamp;
use tokio::sync::mpsc;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use tonic::Status;
use waxseal_cluster::{
    Change, State,
    objects::{Task, TaskState},
    random_id, timestamp,
};
use waxseal_wire::{
    limits::LOG_SUBSCRIPTIONS_PER_NODE,
    logs::LogPosition,
    swarmkit::{LogContext, LogMessage, LogSelector, LogSubscriptionOptions, SubscriptionMessage},
};

use crate::{
    context::Core,
    log_lines::{LinesSender, LogLines, MAX_SUBSCRIPTIONS, TooManyReaders},
};

/// Maximum number of messages queued for a node. Each subscription needs up to three.
const LISTENER_BACKLOG: usize = 3 * MAX_SUBSCRIPTIONS;
/// Delay before resubscribing to a node whose followed output was interrupted.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum size of one line. Docker Engine splits lines at 16 KiB.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// Maximum memory for the attributes of one line.
const MAX_ATTRIBUTE_BYTES: usize = 64 * 1024;
/// Number of tasks that a node's output can name before the deleted ones are forgotten.
const MAX_REMEMBERED_TASKS: usize = 1024;

// Boxed, because each node has a channel, and a channel allocates 32 slots at a time.
type ToNode = mpsc::Sender<Result<Box<SubscriptionMessage>, Status>>;
type FromBroker = mpsc::Receiver<Result<Box<SubscriptionMessage>, Status>>;

/// Open subscriptions, and the nodes that listen for them.
pub(crate) struct Subscriptions {
    core: Arc<Core>,
    tasks: TaskTracker,
    /// Cancels all subscriptions and listeners, including any that are created later.
    stopped: CancellationToken,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    active: BTreeMap<String, Subscription>,
    nodes: BTreeMap<String, ListeningNode>,
    next_listener: u64,
}

/// The stream on which a node receives subscriptions.
struct ListeningNode {
    number: u64,
    sender: ToNode,
    /// Closes the stream when another stream replaces it.
    _over: DropGuard,
}

impl ListeningNode {
    fn send(&self, message: SubscriptionMessage) -> bool {
        self.sender.try_send(Ok(Box::new(message))).is_ok()
    }
}

struct Subscription {
    selector: LogSelector,
    options: LogSubscriptionOptions,
    started: Timestamp,
    lines: LinesSender,
    /// Nodes with an unfinished request, each with its request number.
    open: BTreeMap<String, u64>,
    next_request: u64,
    asked: BTreeSet<String>,
    missing: BTreeSet<String>,
    /// In follow mode, the log position of every node that has received the subscription.
    positions: BTreeMap<String, LogPosition>,
    /// Stops the task that watches the reader when the subscription is removed.
    _ended: DropGuard,
}

impl Subscription {
    fn follow(&self) -> bool {
        self.options.follow
    }

    fn selects(&self, task: &Task) -> bool {
        self.selector.service_ids.contains(&task.service_id)
            || self.selector.task_ids.contains(&task.id)
            || self.selector.node_ids.contains(&task.node_id)
    }

    fn message(&self, id: &str, close: bool) -> SubscriptionMessage {
        SubscriptionMessage {
            id: id.to_owned(),
            selector: Some(self.selector.clone()),
            options: Some(self.options.clone()),
            close,
        }
    }

    /// Sends the subscription to a node if it is listening. A node that served it before resumes
    /// where it left off.
    fn send_to_node(&mut self, nodes: &BTreeMap<String, ListeningNode>, id: &str, node_id: &str) {
        let Some(node) = nodes.get(node_id) else {
            self.missing.insert(node_id.to_owned());
            return;
        };
        let mut message = self.message(id, false);
        if let Some(position) = self.positions.get_mut(node_id) {
            message.options = Some(position.resume());
        }
        // Send a close first, because Docker Engine ignores a subscription ID that it has already
        // seen, even in an earlier session.
        let is_reset = !self.positions.contains_key(node_id) || node.send(self.message(id, true));
        if !(is_reset && node.send(message)) {
            self.missing.insert(node_id.to_owned());
            return;
        }
        if self.follow() {
            let start = || LogPosition::new(self.options.clone(), self.started);
            let position = self.positions.entry(node_id.to_owned());
            position.or_insert_with(start);
        }
        self.asked.insert(node_id.to_owned());
        self.open.insert(node_id.to_owned(), self.next_request);
        self.next_request += 1;
        self.missing.remove(node_id);
    }

    /// Records that a node has finished sending output or has failed to. In follow mode, the
    /// subscription can then be sent to the node again.
    fn end_part(&mut self, node_id: &str, complete: bool) {
        if self.open.remove(node_id).is_some() && (!complete || self.follow()) {
            self.missing.insert(node_id.to_owned());
            self.asked.remove(node_id);
        }
    }

    fn is_done(&self) -> bool {
        !self.follow() && self.open.is_empty()
    }
}

impl Table {
    /// Removes subscriptions that aren't waiting for any node. Subscriptions in follow mode stay
    /// until the reader disconnects.
    fn take_done(&mut self) -> Vec<Subscription> {
        self.active
            .extract_if(.., |_, subscription| subscription.is_done())
            .map(|(_, subscription)| subscription)
            .collect()
    }

    /// Returns true if the node can't serve another subscription.
    fn is_busy(&self, node_id: &str) -> bool {
        let served = self.active.values();
        let served = served.filter(|subscription| subscription.open.contains_key(node_id));
        served.count() >= LOG_SUBSCRIPTIONS_PER_NODE
    }

    /// Marks a node's unfinished output as missing after its stream closes.
    fn end_node_parts(&mut self, node_id: &str) {
        for subscription in self.active.values_mut() {
            subscription.end_part(node_id, false);
        }
    }
}

impl Subscriptions {
    pub(crate) fn new(
        core: Arc<Core>,
        tasks: TaskTracker,
        stopped: CancellationToken,
    ) -> Arc<Subscriptions> {
        Arc::new(Subscriptions {
            core,
            tasks,
            stopped,
            table: Mutex::default(),
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Requests output from the nodes that have matching tasks. The stream ends when all nodes have
    /// finished, or never with `follow`. Dropping the receiver stops the nodes.
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        selector: LogSelector,
        options: LogSubscriptionOptions,
    ) -> Result<LogLines, TooManyReaders> {
        let (lines, receiver) = LinesSender::channel();
        let batches = lines.batches.clone();
        let ended = self.stopped.child_token();
        let mut subscription = Subscription {
            selector,
            options,
            started: timestamp(self.core.clock.now()),
            lines,
            open: BTreeMap::new(),
            next_request: 0,
            asked: BTreeSet::new(),
            missing: BTreeSet::new(),
            positions: BTreeMap::new(),
            _ended: ended.clone().drop_guard(),
        };
        let Ok(id) = random_id(getrandom::fill) else {
            return Err(TooManyReaders);
        };
        {
            let mut table = self.table();
            // Read the state under the lock, so that later changes find the subscription.
            let nodes = self.core.read(|state| matching_nodes(state, &subscription));
            let is_full = table.active.len() >= MAX_SUBSCRIPTIONS;
            if is_full || nodes.iter().any(|node| table.is_busy(node)) {
                return Err(TooManyReaders);
            }
            for node in nodes {
                subscription.send_to_node(&table.nodes, &id, &node);
            }
            table.active.insert(id.clone(), subscription);
        }
        self.end_done();
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            tokio::select! {
                () = batches.closed() => {}
                () = ended.cancelled() => {}
            }
            this.close(&id);
        });
        Ok(receiver)
    }

    /// Sends subscriptions in follow mode to a node that was assigned a matching task.
    pub(crate) fn task_changed(&self, change: &Change) {
        let Change::Task {
            new: Some(task), ..
        } = change
        else {
            return;
        };
        if task.node_id.is_empty() {
            return;
        }
        let mut table = self.table();
        let Table { active, nodes, .. } = &mut *table;
        for (id, subscription) in active.iter_mut() {
            if subscription.follow()
                && subscription.selects(task)
                && !subscription.asked.contains(&task.node_id)
            {
                subscription.send_to_node(nodes, id, &task.node_id);
            }
        }
    }

    /// Recovers from missed changes by sending subscriptions to matching nodes that lack them.
    pub(crate) fn recheck_all(&self) {
        let mut table = self.table();
        let Table { active, nodes, .. } = &mut *table;
        for (id, subscription) in active.iter_mut().filter(|(_, sub)| sub.follow()) {
            let wanted = self.core.read(|state| matching_nodes(state, subscription));
            for node_id in wanted.difference(&subscription.asked.clone()) {
                subscription.send_to_node(nodes, id, node_id);
            }
        }
    }

    /// Registers a listening node, closes its previous stream, and sends it any subscriptions that
    /// it hasn't received yet.
    pub(super) fn listen(this: &Arc<Self>, node_id: &str) -> (FromBroker, Listener) {
        let (sender, receiver) = mpsc::channel(LISTENER_BACKLOG);
        let over = this.stopped.child_token();
        let number = {
            let mut table = this.table();
            let number = table.next_listener;
            table.next_listener += 1;
            if table.nodes.remove(node_id).is_some() {
                table.end_node_parts(node_id);
            }
            let listens = ListeningNode {
                number,
                sender,
                _over: over.clone().drop_guard(),
            };
            table.nodes.insert(node_id.to_owned(), listens);
            let Table { active, nodes, .. } = &mut *table;
            for (id, subscription) in active.iter_mut().filter(|(_, sub)| sub.follow()) {
                let concerned = this.core.read(|state| matching_nodes(state, subscription));
                if concerned.contains(node_id) {
                    subscription.send_to_node(nodes, id, node_id);
                }
            }
            number
        };
        this.end_done();
        let listener = Listener {
            subscriptions: Arc::clone(this),
            node_id: node_id.to_owned(),
            number,
            over,
        };
        (receiver, listener)
    }

    /// Unregisters a node that stopped listening and marks its unfinished output as missing.
    fn unlisten(&self, node_id: &str, number: u64) {
        {
            let mut table = self.table();
            // A newer stream of the same node may have replaced this one.
            let listens = table.nodes.get(node_id);
            if listens.is_none_or(|listens| listens.number != number) {
                return;
            }
            table.nodes.remove(node_id);
            table.end_node_parts(node_id);
        }
        self.end_done();
    }

    /// Starts accepting a node's output for a subscription. Returns `None` if it wasn't requested.
    pub(super) fn publish(this: &Arc<Self>, id: &str, node_id: &str) -> Option<Part> {
        let table = this.table();
        let subscription = table.active.get(id)?;
        Some(Part {
            subscriptions: Arc::clone(this),
            id: id.to_owned(),
            node_id: node_id.to_owned(),
            request: *subscription.open.get(node_id)?,
            batches: subscription.lines.batches.clone(),
            contexts: HashMap::new(),
            complete: false,
        })
    }

    fn part_ended(self: &Arc<Self>, part: &Part) {
        let mut table = self.table();
        let Some(subscription) = part.subscription(&mut table) else {
            return;
        };
        subscription.end_part(&part.node_id, part.complete);
        let follow = subscription.follow();
        drop(table);
        if follow {
            let this = Arc::clone(self);
            let retry = async move {
                tokio::time::sleep(RETRY_DELAY).await;
                this.recheck_all();
            };
            self.tasks
                .spawn(self.stopped.clone().run_until_cancelled_owned(retry));
        }
        self.end_done();
    }

    fn end_done(&self) {
        let done = self.table().take_done();
        for Subscription { missing, lines, .. } in done {
            lines.finish(missing.into_iter().collect());
        }
    }

    /// Removes a disconnected reader's subscription and tells the nodes to stop sending.
    fn close(&self, id: &str) {
        let mut table = self.table();
        let Some(subscription) = table.active.remove(id) else {
            return;
        };
        // Docker Engine also remembers subscriptions whose calls have ended.
        let known = subscription
            .open
            .keys()
            .chain(subscription.positions.keys());
        for node_id in known.collect::<BTreeSet<_>>() {
            if let Some(node) = table.nodes.get(node_id) {
                node.send(subscription.message(id, true));
            }
        }
    }
}

/// A listening node's registration. Dropping it unregisters the node.
pub(super) struct Listener {
    subscriptions: Arc<Subscriptions>,
    node_id: String,
    number: u64,
    /// Canceled when the stream must be closed.
    pub(super) over: CancellationToken,
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.subscriptions.unlisten(&self.node_id, self.number);
    }
}

/// One node's output for one reader. If this is dropped before it is complete, the node's output is
/// reported as missing.
pub(super) struct Part {
    subscriptions: Arc<Subscriptions>,
    id: String,
    node_id: String,
    /// Distinguishes this call from the node's responses to later requests.
    request: u64,
    batches: mpsc::Sender<Vec<LogMessage>>,
    /// Tasks verified to belong to the node, by ID. Their lines are still accepted if the task is
    /// deleted while a slow reader catches up.
    contexts: HashMap<String, LogContext>,
    complete: bool,
}

impl Part {
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn complete(&mut self) {
        self.complete = true;
    }

    /// Sends lines to the reader. While the reader is behind, this waits, and flow control stops
    /// the node. Returns false if the output is no longer needed.
    pub(super) async fn send(&mut self, mut lines: Vec<LogMessage>) -> bool {
        // Reserving first ensures that lines recorded as delivered can't be lost to cancellation.
        let Ok(permit) = self.batches.clone().reserve_owned().await else {
            return false;
        };
        let subscriptions = Arc::clone(&self.subscriptions);
        let mut table = subscriptions.table();
        let Some(subscription) = self.subscription(&mut table) else {
            return false;
        };
        lines.retain_mut(|line| self.verify(subscription, line));
        lines.iter_mut().for_each(truncate_line);
        if let Some(position) = subscription.positions.get_mut(&self.node_id) {
            position.retain_new(&mut lines);
        }
        if !lines.is_empty() {
            permit.send(lines);
        }
        true
    }

    /// Returns the subscription if it is still waiting for this part.
    fn subscription<'t>(&self, table: &'t mut Table) -> Option<&'t mut Subscription> {
        let subscription = table.active.get_mut(&self.id)?;
        (subscription.open.get(&self.node_id) == Some(&self.request)).then_some(subscription)
    }

    /// Returns true if the line's task runs on this node and matches the subscription.
    fn verify(&mut self, subscription: &Subscription, line: &mut LogMessage) -> bool {
        let Some(claimed) = &mut line.context else {
            return false;
        };
        if !self.contexts.contains_key(&claimed.task_id) {
            let context = self.subscriptions.core.read(|state| {
                let task = state.task(&claimed.task_id)?;
                if self.contexts.len() >= MAX_REMEMBERED_TASKS {
                    self.contexts.retain(|id, _| state.task(id).is_some());
                }
                (task.node_id == self.node_id && subscription.selects(task)).then(|| LogContext {
                    service_id: task.service_id.clone(),
                    node_id: task.node_id.clone(),
                    task_id: task.id.clone(),
                })
            });
            self.contexts
                .extend(context.map(|context| (claimed.task_id.clone(), context)));
        }
        let Some(context) = self.contexts.get(&claimed.task_id) else {
            return false;
        };
        // The node chooses a line's time and text, but not its service or node.
        if claimed != context {
            claimed.clone_from(context);
        }
        true
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.subscriptions.part_ended(self);
    }
}

/// Truncates fields that a node could make arbitrarily large.
fn truncate_line(line: &mut LogMessage) {
    line.data.truncate(MAX_LINE_BYTES);
    let mut bytes = 0;
    line.attrs.retain(|attr| {
        bytes += size_of_val(attr) + attr.key.len() + attr.value.len();
        bytes <= MAX_ATTRIBUTE_BYTES
    });
    line.attrs.shrink_to_fit();
}

/// Returns the nodes that have a matching task that has started, or any matching task in follow
/// mode.
fn matching_nodes(state: &State, subscription: &Subscription) -> BTreeSet<String> {
    let LogSelector {
        service_ids,
        task_ids,
        ..
    } = &subscription.selector;
    let of_services = service_ids.iter().flat_map(|id| state.tasks_of_service(id));
    let of_tasks = task_ids.iter().filter_map(|id| state.task(id));
    of_services
        .chain(of_tasks)
        .filter(|task| !task.node_id.is_empty())
        .filter(|task| task.status().state() >= TaskState::Starting || subscription.follow())
        .map(|task| task.node_id.clone())
        .collect()
}

#[cfg(test)]
mod tests;
