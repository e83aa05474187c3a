//! The directories and sockets of this node's tasks.
//!
//! All files are on a ramfs, so file operations never wait for a disk. They run under one lock and
//! without an `await`, which means that a canceled caller can't leave a change in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::{info, warn};
use waxseal_ca::{
    Clock,
    service::{Bundle, Svid},
};
use waxseal_cluster::objects::Task;
use waxseal_mount::{ramfs, selinux};
use waxseal_wire::waxseal::HeldIdentity;
use waxseal_workload::{Endpoint, Held};

use super::{
    change::{Change, Delivery, Placement, WriteError},
    layout::{Layout, apply},
    reads::{CertificateWatch, after_gap},
    record::{Moment, Record},
    summary::{IdentitySummary, summarize},
    tokens::{Leader, TaskTokens},
    view::{View, parse_bundle},
};

/// How long a replaced revision stays readable, and the interval between checks for overdue
/// identities.
const PRUNE_DELAY: Duration = Duration::from_secs(5);
/// How often to repeat the log message about overdue identities.
const WARNING_INTERVAL: Duration = Duration::from_mins(15);

/// The identities of this node's tasks, in `<exec root>/identity`.
///
/// The ramfs is mounted while at least one task has an identity. Dropping the store closes the
/// sockets, but the tasks keep their files.
pub struct TaskIdentities {
    pub(super) root: PathBuf,
    clock: Arc<dyn Clock>,
    can_deliver: bool,
    pub(super) leader: Arc<Leader>,
    table: Mutex<Table>,
    /// Signals that a record or an error has changed.
    pub(super) changed: watch::Sender<()>,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<String, Entry>,
    /// Why the last attempt failed, by task ID. Includes tasks that have no files yet.
    errors: BTreeMap<String, String>,
    failures: u64,
}

/// A task that has files.
struct Entry {
    record: Record,
    /// `None` if the files couldn't be read after a restart.
    held: Option<watch::Sender<Held>>,
    endpoint: Option<Endpoint>,
    /// When the current revision was written, until the earlier revisions are pruned.
    switched_at: Option<Instant>,
    reads: CertificateWatch,
    /// True if the failure to watch the files has already been logged.
    has_warned: bool,
}

impl TaskIdentities {
    /// Opens the store and serves the sockets of the tasks that an earlier daemon left running.
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the exec root can't be made absolute, or an existing ramfs can't be listed.
    pub fn open(exec_root: &Path, clock: Arc<dyn Clock>) -> io::Result<Arc<TaskIdentities>> {
        let store = Arc::new(TaskIdentities {
            root: std::path::absolute(exec_root.join("identity"))?,
            clock,
            can_deliver: ramfs::is_available(),
            leader: Arc::default(),
            table: Mutex::default(),
            changed: watch::Sender::new(()),
        });
        if ramfs::is_mounted(&store.root) {
            store.load()?;
        }
        tokio::spawn(maintain(Arc::downgrade(&store)));
        Ok(store)
    }

    /// Returns true if this daemon is allowed to mount a ramfs and change the owners of files.
    pub fn can_deliver(&self) -> bool {
        self.can_deliver
    }

    /// Returns true if SELinux keeps confined containers from reading their identities. A mount
    /// without the label isn't replaced while tasks use it, because they would miss renewals.
    pub fn is_denied_to_containers(&self) -> bool {
        selinux::is_enforcing() && ramfs::is_mounted(&self.root) && selinux::lacks_label(&self.root)
    }

    /// Returns the values for metrics and warnings.
    pub fn summary(&self) -> IdentitySummary {
        let table = self.table.lock();
        let error = |id: &String| table.errors.get(id).map(String::as_str);
        let tasks = table.entries.iter();
        let tasks: Vec<_> = tasks.map(|(id, it)| (&it.record, error(id))).collect();
        IdentitySummary {
            failures: table.failures,
            ..summarize(&tasks, self.now())
        }
    }

    /// Closes all sockets and unmounts the ramfs, because this node is not in a cluster. A
    /// container that is still stopping keeps its files until it exits.
    pub fn clear(&self) {
        let mut table = self.table.lock();
        table.entries.clear();
        table.errors.clear();
        self.unmount_if_unused(&table);
        self.changed.send_replace(());
    }

    /// Waits until a task has its files and its socket.
    pub(crate) async fn wait_for_files(&self, task_id: &str) {
        let mut changed = self.changed.subscribe();
        // This can't fail because the store holds the sender.
        while !self.has_files(task_id) && changed.changed().await.is_ok() {}
    }

    /// Returns the path of another file in the exec root.
    pub(crate) fn exec_root_file(&self, name: &str) -> PathBuf {
        self.root.with_file_name(name)
    }

    /// Returns the directory to mount in a task.
    pub(crate) fn directory(&self, task_id: &str) -> PathBuf {
        waxseal_engine::identity_directory(&self.root, task_id)
    }

    pub(super) fn now(&self) -> Moment {
        Moment {
            since_boot: waxseal_mount::time_since_boot(),
            wall: self.clock.now(),
        }
    }

    pub(super) fn has_files(&self, task_id: &str) -> bool {
        self.table.lock().entries.contains_key(task_id)
    }

    /// Returns the IDs of the tasks that have files.
    pub(super) fn task_ids(&self) -> BTreeSet<String> {
        self.table.lock().entries.keys().cloned().collect()
    }

    /// Calls `read` with a task's record, or with `None` if the task has no files.
    pub(super) fn read<T>(&self, task_id: &str, read: impl FnOnce(Option<&Record>) -> T) -> T {
        read(self.table.lock().entries.get(task_id).map(|it| &it.record))
    }

    pub(super) fn error(&self, task_id: &str) -> Option<String> {
        self.table.lock().errors.get(task_id).cloned()
    }

    /// Returns what to report to the leader about a task.
    pub(super) fn held(&self, task_id: &str) -> HeldIdentity {
        let confirmed = self.read(task_id, |record| record.map(Record::confirmed));
        HeldIdentity {
            task_id: task_id.to_owned(),
            error: self.error(task_id).unwrap_or_default(),
            ..confirmed.unwrap_or_default()
        }
    }

    /// Records a failed attempt to get or write a task's identity.
    pub(super) fn fail(&self, task_id: &str, error: String) {
        self.table.lock().failures += 1;
        self.set_error(task_id, Some(error));
    }

    pub(super) fn set_error(&self, task_id: &str, error: Option<String>) {
        let errors = &mut self.table.lock().errors;
        if errors.get(task_id) == error.as_ref() {
            return;
        }
        match error {
            Some(error) => {
                warn!(
                    task = task_id,
                    error, "could not update the task's identity"
                );
                errors.insert(task_id.to_owned(), error)
            }
            None => errors.remove(task_id),
        };
        self.changed.send_replace(());
    }

    /// Forgets the errors of tasks that are no longer assigned.
    pub(super) fn retain_errors(&self, is_assigned: impl Fn(&str) -> bool) {
        self.table.lock().errors.retain(|id, _| is_assigned(id));
    }

    /// Writes a task's files and updates its socket. Its first delivery must be complete.
    pub(super) fn deliver(
        &self,
        task: &Task,
        placement: Placement,
        delivery: Delivery,
        view: &View,
    ) -> Result<(), WriteError> {
        let layout = Layout::new(&self.root, &task.id).ok_or(WriteError::Settings)?;
        let mut table = self.table.lock();
        let existing = table.entries.get(&task.id);
        let old = existing.map(|entry| &entry.record);
        let old_svid = existing.and_then(|entry| entry.held.as_ref());
        let old_svid = old_svid.map(|held| Arc::clone(&held.borrow().svid));
        let change = Change::new(&layout, task, (old, old_svid), placement, delivery, view)?;
        let is_first = old.is_none();
        let is_switch = old.is_some_and(|old| old.revision != change.record.revision);
        if is_first {
            ramfs::mount(&self.root, ramfs::Contents::Identities).map_err(WriteError::Mount)?;
        }
        // The last step makes a new slot visible, so the watches can't miss a read.
        let (before, last) = change.steps.split_at(change.steps.len().saturating_sub(1));
        let delivered = apply(before).map_err(WriteError::Files);
        let delivered = delivered.and_then(|()| {
            let entry = table.entries.entry(task.id.clone());
            let entry = entry.or_insert_with(|| Entry::new(Record::default()));
            if is_first || is_switch {
                let files = layout.certificate_files(change.record.revision);
                entry.reads.add(&change.record, files, self.now());
            }
            apply(last)?;
            entry.record = change.record;
            if is_switch {
                entry.switched_at = Some(Instant::now());
            }
            let bundle = Arc::clone(&view.bundle);
            let served = self.serve(&task.id, &layout, entry, change.svid, bundle);
            served.map_err(WriteError::Socket)
        });
        if is_first && delivered.is_err() {
            // The task is still held back, so nothing uses the directory.
            self.delete(&mut table, &task.id);
        }
        self.changed.send_replace(());
        delivered
    }

    /// Records that the signal for a revision was sent or isn't needed. A later revision keeps its
    /// own pending signal.
    pub(super) fn confirm_signal(&self, task_id: &str, revision: u64) {
        let mut table = self.table.lock();
        let entry = table.entries.get_mut(task_id);
        let entry = entry.filter(|entry| entry.record.revision == revision);
        let Some((entry, layout)) = entry.zip(Layout::new(&self.root, task_id)) else {
            return;
        };
        entry.record.pending_signal = None;
        if let Err(error) = apply(&layout.save(&entry.record)) {
            // At worst, the next daemon sends the signal again.
            warn!(task = task_id, %error, "failed to save the record of the task's identity");
        }
        self.changed.send_replace(());
    }

    /// Returns the expiration of the last certificate that a running task has read, if the task
    /// must be replaced to get a newer one.
    pub(super) fn stale_expiry(&self, task_id: &str) -> Option<OffsetDateTime> {
        let mut table = self.table.lock();
        let entry = table.entries.get_mut(task_id)?;
        self.record_reads(task_id, entry);
        entry.reads.stale(&entry.record, self.now())?.expiration()
    }

    /// Saves what the watches have seen, so that the next daemon knows it too.
    fn record_reads(&self, task_id: &str, entry: &mut Entry) {
        let error = entry.reads.error();
        if let Some(error) = error.as_ref().filter(|_| !entry.has_warned) {
            warn!(task = task_id, %error, "can't detect reads of the task's certificate, retrying");
        }
        entry.has_warned = error.is_some();
        let has_stream = entry.endpoint.as_ref().is_some_and(Endpoint::has_streams);
        let reads = entry.reads.poll(&entry.record, has_stream, self.now());
        if entry.record.reads.replace(reads) != Some(reads)
            && let Some(layout) = Layout::new(&self.root, task_id)
            && let Err(error) = apply(&layout.save(&entry.record))
        {
            warn!(task = task_id, %error, "failed to save the record of the task's identity");
        }
    }

    /// Deletes the files of a task that has ended.
    pub(super) fn remove(&self, task_id: &str) {
        self.delete(&mut self.table.lock(), task_id);
        self.changed.send_replace(());
    }

    fn delete(&self, table: &mut Table, task_id: &str) {
        table.entries.remove(task_id);
        if let Some(layout) = Layout::new(&self.root, task_id)
            && let Err(error) = apply(&layout.remove())
        {
            warn!(task = task_id, %error, "failed to delete the task's identity");
        }
        self.unmount_if_unused(table);
    }

    fn unmount_if_unused(&self, table: &Table) {
        if table.entries.is_empty()
            && let Err(error) = ramfs::unmount(&self.root)
        {
            warn!(directory = %self.root.display(), %error, "failed to unmount the identities");
        }
    }

    fn load(&self) -> io::Result<()> {
        let mut table = self.table.lock();
        // Tasks almost always have the same bundle, so they share one copy.
        let mut bundles: Vec<Arc<Bundle>> = Vec::new();
        for found in fs::read_dir(&self.root)? {
            let task_id = found?.file_name().to_string_lossy().into_owned();
            let Some(layout) = Layout::new(&self.root, &task_id) else {
                continue;
            };
            let Some((mut record, svid)) = layout.load() else {
                // The task was still held back, or it had ended.
                if let Err(error) = apply(&layout.remove()) {
                    warn!(task = task_id, %error, "failed to delete an incomplete identity");
                }
                continue;
            };
            let bundle = record.bundle.as_ref().and_then(parse_bundle).map(Arc::new);
            let known = bundles.iter().find(|other| Some(*other) == bundle.as_ref());
            let bundle = known
                .cloned()
                .or_else(|| bundle.inspect(|bundle| bundles.push(Arc::clone(bundle))));
            record.reads = Some(after_gap(record.reads.unwrap_or_default(), &record));
            let files = layout.certificate_files(record.revision);
            let mut entry = Entry::new(record);
            entry.reads.add(&entry.record, files, self.now());
            entry.switched_at = Some(Instant::now());
            let served = match svid.zip(bundle) {
                Some((svid, bundle)) => {
                    self.serve(&task_id, &layout, &mut entry, Arc::new(svid), bundle)
                }
                None => Err(io::Error::other("its files or its record are unreadable")),
            };
            if let Err(error) = served {
                warn!(task = task_id, %error, "cannot serve the task's identity until it is renewed");
                entry.renew_now();
            }
            table.entries.insert(task_id, entry);
        }
        self.unmount_if_unused(&table);
        Ok(())
    }

    /// Publishes a task's identity on its socket, which is created if necessary.
    fn serve(
        &self,
        task_id: &str,
        layout: &Layout,
        entry: &mut Entry,
        svid: Arc<Svid>,
        bundle: Arc<Bundle>,
    ) -> io::Result<()> {
        let new = Held { svid, bundle };
        let held = entry
            .held
            .get_or_insert_with(|| watch::Sender::new(new.clone()));
        // New token files don't affect the socket's streams.
        held.send_if_modified(|held| {
            let is_new = !Arc::ptr_eq(&held.svid, &new.svid) || held.bundle != new.bundle;
            *held = new;
            is_new
        });
        if entry.endpoint.is_none() {
            let listen = || {
                let tokens = Arc::new(TaskTokens {
                    leader: Arc::clone(&self.leader),
                    task_id: task_id.to_owned(),
                    service_id: entry.record.service_id.clone(),
                });
                let clock = Arc::clone(&self.clock);
                Endpoint::serve(&layout.files, held.subscribe(), tokens, clock)
            };
            let unlabeled = |error| {
                warn!(
                    task = task_id,
                    %error,
                    "containers that SELinux confines can't use the Workload API; allow the daemon \
                     to create sockets of type container_t"
                );
            };
            entry.endpoint = Some(selinux::listen_for_containers(listen, unlabeled)?);
        }
        Ok(())
    }

    /// Records reads, and deletes the revisions that were replaced at least [`PRUNE_DELAY`] ago.
    fn prune(&self) {
        for (task_id, entry) in &mut self.table.lock().entries {
            self.record_reads(task_id, entry);
            let is_due = |since: &mut Instant| since.elapsed() >= PRUNE_DELAY;
            if entry.switched_at.take_if(is_due).is_none() {
                continue;
            }
            entry.reads.prune(entry.record.revision);
            if let Some(layout) = Layout::new(&self.root, task_id)
                && let Err(error) = apply(&layout.prune(entry.record.revision))
            {
                warn!(task = task_id, %error, "failed to delete the task's previous identity");
            }
        }
    }
}

impl Entry {
    fn new(record: Record) -> Entry {
        Entry {
            record,
            held: None,
            endpoint: None,
            switched_at: None,
            reads: CertificateWatch::default(),
            has_warned: false,
        }
    }

    fn renew_now(&mut self) {
        if let Some(lease) = &mut self.record.certificate {
            lease.renewal_age_ms = 0;
        }
    }
}

/// Prunes old revisions and logs overdue identities until the store is dropped.
async fn maintain(store: Weak<TaskIdentities>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        sleep(PRUNE_DELAY).await;
        let Some(store) = store.upgrade() else {
            return;
        };
        store.prune();
        match store.summary().problem {
            Some(warning) if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) => {
                warn!("{warning}");
                warned_at = Some(Instant::now());
            }
            None if warned_at.take().is_some() => info!("identity renewals are no longer overdue"),
            _ => {}
        }
    }
}
