//! Keeps accepting every API version that was announced to a client.
//!
//! Long-lived clients negotiate a version once, possibly before the engine starts or before it is
//! upgraded or downgraded. If the engine doesn't support that version, requests are forwarded with
//! the closest version that it does support.

use std::path::PathBuf;

use http::Uri;
use parking_lot::Mutex;
use tracing::warn;

use crate::http::version::{self, ApiVersion, ServedVersions, VersionRange, Versions};

/// The version to announce until an engine first responds. Docker 25 through 29 support it, and
/// some Docker 29 engines and clients reject anything older.
const FIRST_GUESS: ApiVersion = ApiVersion::new(44);
/// Before this version, pruning volumes also deletes named volumes.
const PRUNE_KEEPS_NAMED_VOLUMES: ApiVersion = ApiVersion::new(42);

/// Decides which versions are announced and accepted.
pub(super) struct Negotiation {
    served: ServedVersions,
    /// File that stores the engine's maximum API version across restarts.
    file: PathBuf,
    known: Mutex<Known>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The versions of the last engine that responded to this process.
    engine: Option<VersionRange>,
    /// The version in the file.
    saved: Option<ApiVersion>,
    /// The versions that clients may have negotiated.
    promised: Option<VersionRange>,
}

impl Negotiation {
    pub(super) fn new(served: ServedVersions, file: PathBuf) -> Negotiation {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let saved = Some(ApiVersion::parse(text.trim()));
        let saved = saved.filter(|saved| text == format!("{saved}\n"));
        let known = Known {
            saved,
            ..Known::default()
        };
        served.set(known.versions());
        let negotiation = Negotiation {
            served,
            file,
            known: Mutex::new(known),
        };
        // Clients that negotiated this version before the daemon restarted may still be running.
        if let Some(saved) = saved {
            negotiation.promise(saved);
        }
        negotiation
    }

    /// Returns the range to announce to a client, and keeps accepting its newest version.
    pub(super) fn announce(&self) -> VersionRange {
        let announced = self.served.get().announced;
        self.promise(announced.newest);
        announced
    }

    /// Keeps accepting a version that was announced to a client.
    pub(super) fn promise(&self, version: ApiVersion) {
        let only = VersionRange {
            oldest: version,
            newest: version,
        };
        let mut known = self.known.lock();
        known.promised = Some(known.promised.map_or(only, |promised| promised.join(only)));
        self.served.set(known.versions());
    }

    pub(super) async fn set_engine(&self, engine: VersionRange) {
        let saved = {
            let mut known = self.known.lock();
            known.engine = Some(engine);
            self.served.set(known.versions());
            known.saved.replace(engine.newest)
        };
        if saved != Some(engine.newest)
            && let Err(error) = tokio::fs::write(&self.file, format!("{}\n", engine.newest)).await
        {
            warn!(%error, path = %self.file.display(), "failed to save the Docker Engine's API version");
        }
    }

    /// Returns the URI to send to the engine instead of `uri`, if the version has to change.
    pub(super) fn translate(&self, uri: &Uri) -> Option<Uri> {
        let (text, path) = version::split(uri.path())?;
        let requested = ApiVersion::parse(text);
        let Versions {
            announced: engine,
            accepted,
        } = self.served.get();
        if engine.contains(requested) || !accepted.contains(requested) {
            return None;
        }
        let closest = requested.max(engine.oldest).min(engine.newest);
        let would_delete_more = path == "/volumes/prune"
            && closest < PRUNE_KEEPS_NAMED_VOLUMES
            && requested >= PRUNE_KEEPS_NAMED_VOLUMES;
        if would_delete_more {
            // Let the engine reject the version instead.
            return None;
        }
        version::with_path(uri, &format!("/v{closest}{path}"))
    }
}

impl Known {
    fn versions(&self) -> Versions {
        let announced = self.engine.unwrap_or(VersionRange {
            oldest: ApiVersion::MIN,
            newest: self.saved.unwrap_or(FIRST_GUESS),
        });
        // Until an engine responds, accept every version that the cluster's routes support.
        let accepted = self
            .engine
            .unwrap_or(announced.join(VersionRange::default()));
        Versions {
            announced,
            accepted: self.promised.map_or(accepted, |told| accepted.join(told)),
        }
    }
}
