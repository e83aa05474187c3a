//! Turns what the leader signed into a task's next record and the steps that write its files.

use std::{io, sync::Arc};

use waxseal_ca::service::{Svid, SvidError};
use waxseal_cluster::objects::Task;
use zeroize::Zeroizing;

use super::{
    layout::{Contents, Layout, Step},
    plan,
    record::{Lease, Record},
    view::View,
};

/// New contents for a task. With neither a certificate nor tokens, only the bundle is updated.
#[derive(Default)]
pub(super) struct Delivery {
    pub(super) certificate: Option<(Svid, Lease)>,
    /// The tokens in the order of the task's settings.
    pub(super) tokens: Option<(Vec<Zeroizing<String>>, Lease)>,
}

/// Where a task runs.
pub(super) struct Placement {
    /// The container's name. Empty for a native task.
    pub(super) container: String,
    /// The host's UID and GID for the task's root user. `None` until the engine has reported them.
    pub(super) root: Option<(u32, u32)>,
}

/// The reason that a task's files weren't written.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("cannot mount a ramfs on `identity` in the daemon's --exec-root: {0}")]
    Mount(io::Error),
    #[error("cannot write the identity's files: {0}")]
    Files(#[from] io::Error),
    #[error("cannot create the Workload API socket: {0}")]
    Socket(io::Error),
    #[error("cannot create the PKCS#12 files: {0}")]
    Pkcs12(#[from] SvidError),
    #[error("the task's ID, a token name, or the owner of the identity's files is out of range")]
    Settings,
    #[error("the task has no certificate")]
    NoCertificate,
}

/// A task's next record and certificate, and the steps that write them.
pub(super) struct Change {
    pub(super) record: Record,
    pub(super) svid: Arc<Svid>,
    pub(super) steps: Vec<Step>,
}

impl Change {
    /// `old` and `old_svid` are the task's current record and certificate.
    pub(super) fn new(
        layout: &Layout,
        task: &Task,
        (old, old_svid): (Option<&Record>, Option<Arc<Svid>>),
        placement: Placement,
        delivery: Delivery,
        view: &View,
    ) -> Result<Change, WriteError> {
        let settings = task.identity.as_deref().ok_or(WriteError::Settings)?;
        let mut steps = old.map_or_else(|| layout.create(), |_| Vec::new());
        let first = Record::default();
        let old = old.unwrap_or(&first);
        let certificate = delivery.certificate.as_ref();
        let certificate = certificate.map(|(svid, lease)| (&*svid.leaf().serial, *lease));
        let mut record = plan::revise(task, old, certificate, view);
        let access = (old.access).or_else(|| plan::access(settings, placement.root?));
        record.access = Some(access.ok_or(WriteError::Settings)?);
        record.container = placement.container;
        let svid = delivery.certificate.map(|(svid, _)| Arc::new(svid));
        let svid = svid.or(old_svid).ok_or(WriteError::NoCertificate)?;
        // Tokens come first. If the daemon is killed before it saves their lease, they're renewed
        // again.
        if let Some((tokens, lease)) = delivery.tokens {
            record.tokens = Some(lease);
            for (name, token) in settings.tokens.keys().zip(&tokens) {
                let writing = layout.token(name, token, &record);
                steps.extend(writing.ok_or(WriteError::Settings)?);
            }
        }
        if record.revision == old.revision {
            steps.extend(layout.save(&record));
        } else {
            let contents = Contents {
                svid: &svid,
                bundle: &view.bundle,
                pkcs12: settings.pkcs12,
            };
            steps.extend(layout.switch(&record, &contents)?);
        }
        Ok(Change {
            record,
            svid,
            steps,
        })
    }
}
