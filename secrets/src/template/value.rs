//! The values of template expressions: strings, numbers, booleans, and labels.

use std::{borrow::Cow, collections::BTreeMap};

use zeroize::Zeroizing;

/// Bytes that are either borrowed, or owned and wiped on drop.
#[derive(Clone)]
pub(super) enum Bytes<'v> {
    Lent(&'v [u8]),
    Made(Zeroizing<Vec<u8>>),
}

impl Bytes<'_> {
    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            Bytes::Lent(bytes) => bytes,
            Bytes::Made(bytes) => bytes,
        }
    }
}

/// The value of an operand, function call, or pipeline.
#[derive(Clone)]
pub(super) enum Value<'v> {
    Text(Bytes<'v>),
    Number(i64),
    Bool(bool),
    Labels(&'v BTreeMap<String, String>),
}

impl<'v> Value<'v> {
    pub(super) fn from_borrowed(text: &'v str) -> Value<'v> {
        Value::Text(Bytes::Lent(text.as_bytes()))
    }

    /// Returns the value's truthiness for `if`. The zero value of each type is false.
    pub(super) fn is_true(&self) -> bool {
        match self {
            Value::Text(text) => !text.as_slice().is_empty(),
            Value::Number(number) => *number != 0,
            Value::Bool(truth) => *truth,
            Value::Labels(labels) => !labels.is_empty(),
        }
    }

    /// Formats the value like Go's `%v`.
    pub(super) fn printed(&self) -> Cow<'_, [u8]> {
        match self {
            Value::Text(text) => Cow::Borrowed(text.as_slice()),
            Value::Number(number) => Cow::Owned(number.to_string().into_bytes()),
            Value::Bool(truth) => Cow::Owned(truth.to_string().into_bytes()),
            Value::Labels(labels) => {
                let pairs: Vec<_> = labels
                    .iter()
                    .map(|(key, value)| format!("{key}:{value}"))
                    .collect();
                Cow::Owned(format!("map[{}]", pairs.join(" ")).into_bytes())
            }
        }
    }

    /// Returns the value's size in bytes, for the work limit.
    pub(super) fn weight(&self) -> usize {
        match self {
            Value::Text(text) => text.as_slice().len(),
            Value::Number(_) | Value::Bool(_) => 1,
            Value::Labels(labels) => labels
                .iter()
                .map(|(key, value)| key.len() + value.len() + 2)
                .sum(),
        }
    }
}
