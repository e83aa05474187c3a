//! The event hub, which buffers recent events and sends new ones to subscribers.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use time::OffsetDateTime;
use tokio::sync::broadcast::error::RecvError;
use tracing::warn;
use waxseal_cluster::{ChangeRecord, events::Event};

use crate::{
    cluster::Store,
    http::{
        bounded_stream::{self, ChunkReceiver, ChunkSender, TrySendError},
        filters::Filters,
    },
};

/// The number of events buffered for `since`, the same as in Docker Engine.
const MAX_RECENT_EVENTS: usize = 256;
/// The final line sent to a reader whose queue is full, in Docker Engine's stream error format.
const TOO_SLOW: &[u8] = b"{\"errorDetail\":{\"message\":\"events arrived faster than they were read; reconnect with the since parameter\"},\"error\":\"events arrived faster than they were read; reconnect with the since parameter\"}\n";
/// Delay before resubscribing after the cluster's change stream closes.
const FOLLOW_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Filter keys that match a prefix of an object's ID or name. As in Docker Engine, the object's
/// type is ignored.
const NAMES: &[&str] = &[
    "secret",
    "config",
    "node",
    "service",
    "network",
    "container",
    "volume",
    "plugin",
    "daemon",
];

/// Recent events and the current subscribers.
#[derive(Default)]
pub(crate) struct Hub {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    recent: VecDeque<Event>,
    readers: Vec<Reader>,
}

struct Reader {
    wanted: Arc<EventFilter>,
    lines: ChunkSender,
}

impl Hub {
    /// Converts cluster changes into events. Never returns.
    pub(crate) async fn follow(&self, store: &dyn Store) {
        loop {
            let mut changes = store.changes();
            loop {
                match changes.recv().await {
                    Ok(record) => self.publish(&record),
                    Err(RecvError::Lagged(records)) => {
                        warn!(
                            records,
                            "dropped events because changes arrived faster than they were read"
                        );
                        self.disconnect_readers();
                    }
                    Err(RecvError::Closed) => break,
                }
            }
            tokio::time::sleep(FOLLOW_RETRY_DELAY).await;
        }
    }

    /// Ends every stream with an error, so that no reader misses events without knowing it.
    fn disconnect_readers(&self) {
        for reader in self.inner.lock().readers.drain(..) {
            reader.lines.send_last(Bytes::from_static(TOO_SLOW));
        }
    }

    /// Clears the buffered events after the node leaves its cluster.
    pub(crate) fn forget(&self) {
        self.inner.lock().recent.clear();
    }

    pub(crate) fn listeners(&self) -> usize {
        let mut inner = self.inner.lock();
        inner.readers.retain(|reader| !reader.lines.is_closed());
        inner.readers.len()
    }

    /// Returns the buffered events that match a filter.
    pub(crate) fn recent(&self, wanted: &EventFilter) -> Vec<Bytes> {
        self.inner.lock().recent(wanted)
    }

    /// Returns the buffered events and a stream of new ones, with no gap in between. The stream
    /// ends if it is read too slowly.
    pub(crate) fn subscribe(&self, wanted: Arc<EventFilter>) -> (Vec<Bytes>, ChunkReceiver) {
        let mut inner = self.inner.lock();
        inner.readers.retain(|reader| !reader.lines.is_closed());
        let past = inner.recent(&wanted);
        let (lines, live) = bounded_stream::queue();
        inner.readers.push(Reader { wanted, lines });
        (past, live)
    }

    fn publish(&self, record: &ChangeRecord) {
        let mut inner = self.inner.lock();
        for event in Event::from_record(record) {
            inner.publish(event);
        }
    }
}

#[derive(Debug)]
pub(crate) struct EventFilter {
    pub(crate) since: Option<OffsetDateTime>,
    pub(crate) until: Option<OffsetDateTime>,
    pub(crate) filters: Filters,
}

impl EventFilter {
    /// Returns true if the client requested past events.
    fn past(&self) -> bool {
        self.since.is_some() || self.until.is_some()
    }

    fn is_in_time_range(&self, event: &Event) -> bool {
        let time = event.time;
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time <= until)
    }

    fn passes(&self, event: &Event) -> bool {
        let filters = &self.filters;
        if filters.is_empty() {
            return true;
        }
        let name = event.attributes.get("name").map_or("", String::as_str);
        let is_named = |key: &&str| filters.prefix(key, &event.id) || filters.prefix(key, name);
        filters.any("type", |kind| kind == event.kind)
            && filters.any("event", |action| action == event.action.as_str())
            && filters.any("scope", |scope| scope == "swarm")
            && filters.labels("label", &event.attributes)
            && filters.any("image", |image| image == event.id)
            && NAMES.iter().all(is_named)
    }
}

impl Inner {
    fn recent(&self, wanted: &EventFilter) -> Vec<Bytes> {
        if !wanted.past() {
            return Vec::new();
        }
        self.recent
            .iter()
            .filter(|event| wanted.is_in_time_range(event) && wanted.passes(event))
            .map(line)
            .collect()
    }

    fn publish(&mut self, event: Event) {
        let mut rendered: Option<Bytes> = None;
        self.readers.retain(|reader| {
            if !reader.wanted.passes(&event) {
                return !reader.lines.is_closed();
            }
            let line = rendered.get_or_insert_with(|| line(&event)).clone();
            let taken = reader.lines.try_send(line);
            if taken == Err(TrySendError::Full) {
                reader.lines.send_last(Bytes::from_static(TOO_SLOW));
            }
            taken.is_ok()
        });
        if self.recent.len() == MAX_RECENT_EVENTS {
            self.recent.pop_front();
        }
        self.recent.push_back(event);
    }
}

/// A change to an object in the cluster.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Event")]
pub(crate) struct Line<'a> {
    #[serde(rename = "Type")]
    kind: &'a str,
    #[serde(rename = "Action")]
    action: &'a str,
    #[serde(rename = "Actor")]
    actor: Actor<'a>,
    scope: &'a str,
    time: i64,
    #[serde(rename = "timeNano")]
    time_nano: i64,
}

/// The object that an event is about.
#[derive(Serialize, JsonSchema)]
struct Actor<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(rename = "Attributes")]
    attributes: &'a std::collections::BTreeMap<String, String>,
}

/// Serializes an event in the Engine API format, followed by a newline.
fn line(event: &Event) -> Bytes {
    let time = event.time;
    let shown = Line {
        kind: event.kind,
        action: event.action.as_str(),
        actor: Actor {
            id: &event.id,
            attributes: &event.attributes,
        },
        scope: "swarm",
        time: time.unix_timestamp(),
        time_nano: i64::try_from(time.unix_timestamp_nanos()).unwrap_or(i64::MAX),
    };
    let mut text = serde_json::to_vec(&shown).unwrap_or_default();
    text.push(b'\n');
    text.into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::StreamExt;
    use waxseal_cluster::{
        Change,
        objects::{Annotations, Secret, SecretSpec},
    };

    use super::*;
    use crate::http::bounded_stream::READER_BYTES;

    fn created(name: &str, second: i64) -> ChangeRecord {
        let secret = Secret {
            id: "id".to_owned(),
            spec: Some(SecretSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    ..Annotations::default()
                }),
                ..SecretSpec::default()
            }),
            ..Secret::default()
        };
        ChangeRecord {
            time: OffsetDateTime::from_unix_timestamp(second).unwrap(),
            changes: vec![Change::Secret {
                old: None,
                new: Some(Arc::new(secret)),
            }],
        }
    }

    fn all(since: Option<i64>) -> EventFilter {
        EventFilter {
            since: since.map(|since| OffsetDateTime::from_unix_timestamp(since).unwrap()),
            until: None,
            filters: Filters::default(),
        }
    }

    #[tokio::test]
    async fn only_a_slow_reader_is_disconnected() {
        let hub = Hub::default();
        let (_, slow) = hub.subscribe(Arc::new(all(None)));
        let (_, mut quick) = hub.subscribe(Arc::new(all(None)));
        let record = created(&"n".repeat(1000), 1);
        for _ in 0..2000 {
            hub.publish(&record);
            assert!(quick.next().await.is_some());
        }
        assert_eq!(hub.listeners(), 1);
        // Lines queued before the limit was hit still arrive, followed by the error.
        let mut lines: Vec<_> = slow.collect().await;
        assert_eq!(lines.pop().as_deref(), Some(TOO_SLOW));
        let why: serde_json::Value = serde_json::from_slice(TOO_SLOW).unwrap();
        assert_eq!(why["error"], why["errorDetail"]["message"]);
        let bytes: usize = lines.iter().map(Bytes::len).sum();
        assert!(bytes <= READER_BYTES && bytes > READER_BYTES - 2000);
    }

    #[test]
    fn the_last_events_are_kept() {
        let hub = Hub::default();
        for second in 0..300 {
            hub.publish(&created("n", second));
        }
        assert_eq!(hub.recent(&all(Some(0))).len(), MAX_RECENT_EVENTS);
        assert_eq!(hub.recent(&all(Some(299))).len(), 1);
        assert_eq!(hub.recent(&all(None)).len(), 0, "only with since or until");
        hub.forget();
        assert_eq!(hub.recent(&all(Some(0))).len(), 0);
    }
}
