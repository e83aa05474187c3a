//! Copy-on-write sharing of messages between objects.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::{Arc, OnceLock},
};

use prost::{
    DecodeError, Message,
    bytes::{Buf, BufMut},
    encoding::{DecodeContext, WireType},
};

use super::{NodeDescription, TaskSpec};

/// A message that is stored once and shared by many objects, such as a service's task spec.
///
/// Clones point to the same message. A mutation copies it first if it has other owners.
#[derive(Clone, Default)]
pub struct Shared<T: Summary>(Arc<Held<T>>);

/// A message type with a derived value that is cached to avoid recomputing it on each use.
pub trait Summary {
    /// The derived value, or `()` if there is none.
    type Summary: Clone + Default + Send + Sync;

    /// Computes the derived value.
    fn summarize(&self) -> Self::Summary {
        Self::Summary::default()
    }
}

impl Summary for TaskSpec {
    type Summary = ();
}

impl Summary for NodeDescription {
    type Summary = ();
}

#[derive(Clone, Default)]
struct Held<T: Summary> {
    message: T,
    /// The cached encoding of the message, if any.
    encoded: Option<Vec<u8>>,
    summary: OnceLock<T::Summary>,
}

impl<T: Summary> Held<T> {
    fn new(message: T, encoded: Option<Vec<u8>>) -> Held<T> {
        Held {
            message,
            encoded,
            summary: OnceLock::new(),
        }
    }
}

impl<T: Summary> From<T> for Shared<T> {
    fn from(message: T) -> Shared<T> {
        Shared(Arc::new(Held::new(message, None)))
    }
}

impl<T: Summary> Shared<T> {
    /// Returns the derived value, computing it on first use.
    pub(crate) fn summary(&self) -> &T::Summary {
        self.0.summary.get_or_init(|| self.0.message.summarize())
    }
}

impl<T: Message + Summary> Shared<T> {
    /// Wraps a message and caches its encoding, for messages that are sent thousands of times. The
    /// message must not contain secrets, because the cached bytes are not wiped.
    pub(crate) fn encoded(message: T) -> Shared<T> {
        let encoded = Some(message.encode_to_vec());
        Shared(Arc::new(Held::new(message, encoded)))
    }
}

impl<T: Summary> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.message
    }
}

impl<T: Clone + Summary> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let held = Arc::make_mut(&mut self.0);
        held.encoded = None;
        held.summary = OnceLock::new();
        &mut held.message
    }
}

impl<T: PartialEq + Summary> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: fmt::Debug + Summary> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.message.fmt(f)
    }
}

/// Uses the same encoding as the inner message.
impl<T: Message + Clone + Default + Summary> Message for Shared<T> {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        match &self.0.encoded {
            Some(encoded) => buf.put_slice(encoded),
            None => self.0.message.encode_raw(buf),
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        T::merge_field(&mut **self, tag, wire_type, buf, context)
    }

    fn encoded_len(&self) -> usize {
        match &self.0.encoded {
            Some(encoded) => encoded.len(),
            None => self.0.message.encoded_len(),
        }
    }

    fn clear(&mut self) {
        self.0 = Arc::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{ContainerSpec, Task};

    fn spec(image: &str) -> TaskSpec {
        TaskSpec {
            container: Some(ContainerSpec {
                image: image.to_owned(),
                ..ContainerSpec::default()
            }),
            ..TaskSpec::default()
        }
    }

    #[test]
    fn a_change_leaves_the_other_owners_alone() {
        let one = Shared::from(spec("a"));
        let mut other = one.clone();
        other.container.as_mut().unwrap().image = "b".to_owned();
        assert_eq!(*one, spec("a"));
        assert_ne!(one, other);
    }

    #[test]
    fn a_kept_encoding_is_that_of_the_present_message() {
        let mut kept = Shared::encoded(spec("a"));
        assert_eq!(kept.encode_to_vec(), spec("a").encode_to_vec());
        kept.container.as_mut().unwrap().image = "other".to_owned();
        assert_eq!(kept.encode_to_vec(), spec("other").encode_to_vec());
    }

    #[test]
    fn it_is_encoded_as_the_message_itself() {
        let task = Task {
            spec: Some(spec("a").into()),
            ..Task::default()
        };
        let bytes = task.encode_to_vec();
        let inner = spec("a").encode_to_vec();
        assert_eq!(bytes[..2], [0x1a, u8::try_from(inner.len()).unwrap()]);
        assert_eq!(bytes[2..], inner);
        assert_eq!(Task::decode(&bytes[..]).unwrap(), task);
    }
}
