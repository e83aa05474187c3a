//! The log broker for the engine, which forwards container output to the cluster's subscribers.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use waxseal_wire::swarmkit::{PublishLogsMessage, SubscriptionMessage};

/// Number of batches buffered between the engine and a reader before the engine has to wait.
const QUEUE: usize = 2;

#[derive(Clone, Default)]
pub(crate) struct Subscriptions(Arc<Mutex<OpenSubscriptions>>);

#[derive(Default)]
struct OpenSubscriptions {
    /// The engine's subscription stream.
    engine: Option<mpsc::UnboundedSender<SubscriptionMessage>>,
    /// The open subscriptions by ID. While the engine is disconnected, they wait for it to connect.
    readers: HashMap<String, Reader>,
    next_id: u64,
}

impl OpenSubscriptions {
    fn disconnect(&mut self) {
        if self.engine.take().is_some() {
            self.readers.clear();
        }
    }
}

struct Reader {
    message: SubscriptionMessage,
    sender: mpsc::Sender<PublishLogsMessage>,
}

/// A guard that detects when an engine's stream ends.
pub(crate) struct Disconnection {
    subscriptions: Subscriptions,
    /// Can be upgraded until the engine opens a newer stream.
    engine: mpsc::WeakUnboundedSender<SubscriptionMessage>,
}

impl Drop for Disconnection {
    fn drop(&mut self) {
        if self.engine.upgrade().is_some() {
            self.subscriptions.disconnect();
        }
    }
}

/// Container output for one subscription. Dropping it ends the subscription.
pub struct LogStream {
    id: String,
    subscriptions: Subscriptions,
    receiver: mpsc::Receiver<PublishLogsMessage>,
}

impl LogStream {
    /// Returns the next batch of lines. The output is complete once a batch has `close` set. If
    /// `None` comes first, the output was cut off.
    pub async fn next(&mut self) -> Option<PublishLogsMessage> {
        self.receiver.recv().await
    }
}

impl Drop for LogStream {
    fn drop(&mut self) {
        self.subscriptions.close(&self.id);
    }
}

impl Subscriptions {
    /// Requests output from the engine. Returns `None` if the engine is disconnected, unless the
    /// reader is following.
    pub(crate) fn open(&self, mut message: SubscriptionMessage) -> Option<LogStream> {
        // The engine crashes if the options are missing.
        message.options.get_or_insert_default();
        let follows = message
            .options
            .as_ref()
            .is_some_and(|options| options.follow);
        let (sender, receiver) = mpsc::channel(QUEUE);
        let mut open = self.0.lock();
        // The engine ignores IDs that it has already seen, even in an earlier session.
        message.id = format!("{}-{}", message.id, open.next_id);
        open.next_id += 1;
        let is_sent = open
            .engine
            .as_ref()
            .is_some_and(|engine| engine.send(message.clone()).is_ok());
        if !is_sent && !follows {
            return None;
        }
        let id = message.id.clone();
        open.readers.insert(id.clone(), Reader { message, sender });
        Some(LogStream {
            id,
            subscriptions: self.clone(),
            receiver,
        })
    }

    pub(crate) fn close(&self, id: &str) {
        let mut open = self.0.lock();
        let Some(reader) = open.readers.remove(id) else {
            return;
        };
        if let Some(engine) = &open.engine {
            // Fails if the engine has disconnected.
            let _ = engine.send(SubscriptionMessage {
                close: true,
                ..reader.message
            });
        }
    }

    /// Connects the engine and sends it the open subscriptions.
    pub(crate) fn connect(&self) -> (mpsc::UnboundedReceiver<SubscriptionMessage>, Disconnection) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut open = self.0.lock();
        open.disconnect();
        for reader in open.readers.values() {
            let _ = sender.send(reader.message.clone());
        }
        let disconnection = Disconnection {
            subscriptions: self.clone(),
            engine: sender.downgrade(),
        };
        open.engine = Some(sender);
        (receiver, disconnection)
    }

    /// Closes the readers that the engine was serving.
    pub(crate) fn disconnect(&self) {
        self.0.lock().disconnect();
    }

    pub(crate) fn reader(&self, id: &str) -> Option<mpsc::Sender<PublishLogsMessage>> {
        let open = self.0.lock();
        open.readers.get(id).map(|reader| reader.sender.clone())
    }
}

#[cfg(test)]
mod tests {
    use waxseal_wire::swarmkit::LogSubscriptionOptions;

    use super::*;

    fn subscription(id: &str, follow: bool) -> SubscriptionMessage {
        SubscriptionMessage {
            id: id.into(),
            options: Some(LogSubscriptionOptions {
                follow,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn an_engine_never_gets_a_subscription_without_options() {
        let subscriptions = Subscriptions::default();
        let (mut engine, _connected) = subscriptions.connect();
        let message = SubscriptionMessage {
            id: "a".into(),
            ..Default::default()
        };
        let reader = subscriptions.open(message).unwrap();
        assert!(engine.try_recv().unwrap().options.is_some());
        drop(reader);
        let last = engine.try_recv().unwrap();
        assert!(last.close && last.options.is_some());
    }

    #[test]
    fn without_an_engine_only_those_who_follow_wait() {
        let subscriptions = Subscriptions::default();
        assert!(subscriptions.open(subscription("a", false)).is_none());
        let _reader = subscriptions.open(subscription("b", true)).unwrap();
        let (mut engine, _connected) = subscriptions.connect();
        let message = engine.try_recv().unwrap();
        assert_eq!(message.options, subscription("b", true).options);
    }

    #[tokio::test]
    async fn readers_end_without_a_closing_message_when_the_engine_disconnects() {
        let subscriptions = Subscriptions::default();
        let (mut engine, connected) = subscriptions.connect();
        let readers = [false, true].map(|follow| subscriptions.open(subscription("a", follow)));
        assert_ne!(engine.try_recv().unwrap().id, engine.try_recv().unwrap().id);
        drop(connected);
        for reader in readers {
            assert!(reader.unwrap().next().await.is_none());
        }
    }
}
