//! Encodes commands, both individually and in batches that each become one log entry.
//!
//! The bytes are only ever sealed or sent over mTLS. Buffers are allocated once, at their final
//! size, and wiped on drop.

use std::ops::Range;

use prost::Message;
use prost_types::Timestamp;
use waxseal_ca::TOKEN_SECRET_BYTES;

use crate::{
    Wiped,
    objects::{Actor, Command, command::Op},
};

/// The newest command format that this binary writes and reads.
pub const COMMAND_FORMAT: u32 = 1;
/// Maximum command size in bytes. This is swarmkit's transaction limit of 1.5 MiB.
pub const MAX_COMMAND_BYTES: usize = 1_572_864;
/// Maximum batch size in bytes. A larger command gets a batch of its own. Each batch waits for one
/// sync, and this limit is below [`MAX_COMMAND_BYTES`], so every batch fits in a message.
pub const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// The newest batch format that this binary writes and reads.
const BATCH_FORMAT: u8 = 1;
/// Size of the batch header, which holds the format.
const BATCH_HEADER_BYTES: usize = 1;
/// Size of the little-endian length that precedes each command in a batch.
const LENGTH_BYTES: usize = 4;

/// An error while encoding or decoding commands.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The command is too large.
    #[error("the command is {bytes} bytes, which exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The command's size in bytes.
        bytes: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The bytes can't be decoded.
    #[error("malformed {what}")]
    Malformed {
        /// `command`, `batch of commands`, or `snapshot`.
        what: &'static str,
    },
    /// The data was written by a newer binary.
    #[error(
        "{what} uses format {found}, but this binary supports only up to format {supported}; \
         upgrade waxseal"
    )]
    TooNew {
        /// `the command` or `the batch of commands`.
        what: &'static str,
        /// The data's format.
        found: u32,
        /// The newest format that this binary can read.
        supported: u32,
    },
}

impl Command {
    /// Creates a command in the current format.
    pub fn new(actor: Actor, time: Timestamp, op: Op) -> Command {
        Command {
            format: COMMAND_FORMAT,
            actor: Some(actor),
            time: Some(time),
            manager_token_secret: Vec::new(),
            op: Some(op),
        }
    }

    /// Adds the secret random bytes that applying the command may need.
    ///
    /// # Errors
    /// Returns the error from `fill`.
    pub fn add_random_bytes<E>(
        &mut self,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if !self.op.as_ref().is_some_and(Op::may_replace_manager_token) {
            return Ok(());
        }
        self.manager_token_secret = vec![0; TOKEN_SECRET_BYTES];
        fill(&mut self.manager_token_secret)
    }
}

/// Encodes a command.
///
/// # Errors
/// Returns [`CodecError::TooLarge`] if the encoding exceeds [`MAX_COMMAND_BYTES`].
pub fn encode_command(command: &Command) -> Result<Wiped, CodecError> {
    check_size(command.encoded_len())?;
    Ok(Wiped::new(command.encode_to_vec()))
}

/// Decodes a command.
///
/// # Errors
/// Returns [`CodecError::TooLarge`] or [`CodecError::Malformed`] for bad input, and
/// [`CodecError::TooNew`] for a newer format or an unknown operation.
pub fn decode_command(bytes: &[u8]) -> Result<Command, CodecError> {
    check_size(bytes.len())?;
    let command = Command::decode(bytes).map_err(|_| CodecError::Malformed { what: "command" })?;
    let too_new = |found| CodecError::TooNew {
        what: "the command",
        found,
        supported: COMMAND_FORMAT,
    };
    match command.format {
        0 => Err(CodecError::Malformed { what: "command" }),
        found if found > COMMAND_FORMAT => Err(too_new(found)),
        // Decoding skips unknown fields, so a missing operation came from a newer binary.
        _ if command.op.is_none() => Err(too_new(COMMAND_FORMAT + 1)),
        _ => Ok(command),
    }
}

/// Returns true if a command of this size fits in a batch that already holds `batch_bytes`. An
/// empty batch accepts any command.
pub fn fits_in_batch(batch_bytes: usize, command_bytes: usize) -> bool {
    batch_bytes == 0 || batch_bytes.saturating_add(command_bytes) <= MAX_BATCH_BYTES
}

/// Joins encoded commands into one batch:
///
/// | Offset | Length | Meaning |
/// |---|---|---|
/// | 0 | 1 | Format (1) |
/// | 1 | 4 | Length *n* of the first command, little-endian |
/// | 5 | *n* | The first command, as encoded by [`encode_command`] |
/// | … | | Each remaining command, in the same layout |
///
/// # Errors
/// Returns [`CodecError::TooLarge`] if a command is too large, or [`CodecError::Malformed`] if
/// there are no commands.
pub fn encode_batch<C: AsRef<[u8]>>(commands: &[C]) -> Result<Wiped, CodecError> {
    if commands.is_empty() {
        return Err(MALFORMED_BATCH);
    }
    let size = commands
        .iter()
        .map(|command| LENGTH_BYTES + command.as_ref().len())
        .sum::<usize>();
    let mut batch = Wiped::new(Vec::with_capacity(BATCH_HEADER_BYTES + size));
    batch.push(BATCH_FORMAT);
    for command in commands {
        let command = command.as_ref();
        check_size(command.len())?;
        let length = u32::try_from(command.len()).map_err(|_| MALFORMED_BATCH)?;
        batch.extend_from_slice(&length.to_le_bytes());
        batch.extend_from_slice(command);
    }
    Ok(batch)
}

/// Decodes the commands in a batch, in order. All lengths are checked before the first command is
/// decoded, and no allocation depends on a length read from the input.
///
/// # Errors
/// Returns a [`CodecError`] if the lengths don't match the input. Each command has its own result.
pub fn decode_batch(
    bytes: &[u8],
) -> Result<impl ExactSizeIterator<Item = Result<Command, CodecError>>, CodecError> {
    let ranges = split_batch(bytes)?;
    Ok(ranges
        .into_iter()
        .map(move |range| decode_command(bytes.get(range).unwrap_or_default())))
}

const MALFORMED_BATCH: CodecError = CodecError::Malformed {
    what: "batch of commands",
};

fn split_batch(bytes: &[u8]) -> Result<Vec<Range<usize>>, CodecError> {
    match bytes.first() {
        Some(&BATCH_FORMAT) => {}
        Some(&found) if found > BATCH_FORMAT => {
            return Err(CodecError::TooNew {
                what: "the batch of commands",
                found: u32::from(found),
                supported: u32::from(BATCH_FORMAT),
            });
        }
        _ => return Err(MALFORMED_BATCH),
    }
    let mut ranges = Vec::new();
    let mut at = BATCH_HEADER_BYTES;
    while at < bytes.len() {
        let length = bytes
            .get(at..)
            .and_then(|rest| rest.first_chunk::<LENGTH_BYTES>())
            .ok_or(MALFORMED_BATCH)?;
        let length = u32::from_le_bytes(*length) as usize;
        check_size(length)?;
        let start = at + LENGTH_BYTES;
        at = start + length;
        if at > bytes.len() {
            return Err(MALFORMED_BATCH);
        }
        ranges.push(start..at);
    }
    if ranges.is_empty() {
        return Err(MALFORMED_BATCH);
    }
    Ok(ranges)
}

fn check_size(bytes: usize) -> Result<(), CodecError> {
    if bytes > MAX_COMMAND_BYTES {
        return Err(CodecError::TooLarge {
            bytes,
            limit: MAX_COMMAND_BYTES,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{command, create_config, create_secret};

    fn encoded(name: &str, bytes: usize) -> Wiped {
        encode_command(&command(1, create_secret("id", name, &vec![7; bytes]))).unwrap()
    }

    #[test]
    fn broken_newer_and_oversized_commands_are_refused() {
        let malformed = CodecError::Malformed { what: "command" };
        assert_eq!(decode_command(b""), Err(malformed.clone()));
        assert_eq!(decode_command(b"\xff\xff\xff"), Err(malformed.clone()));
        let whole = encoded("a", 10);
        assert_eq!(decode_command(&whole[..whole.len() - 1]), Err(malformed));
        let mut newer = command(1, create_secret("id", "a", b"x"));
        newer.format = COMMAND_FORMAT + 1;
        assert_matches!(
            decode_command(&newer.encode_to_vec()),
            Err(CodecError::TooNew { found: 2, .. })
        );
        assert_matches!(
            decode_command(&vec![0; MAX_COMMAND_BYTES + 1]),
            Err(CodecError::TooLarge { .. })
        );
    }

    #[test]
    fn an_unknown_operation_is_reported_as_a_newer_format() {
        let mut unknown = command(1, create_secret("id", "a", b"x"));
        unknown.op = None;
        let mut bytes = unknown.encode_to_vec();
        // Append an empty, length-delimited field 1000, which is an operation that doesn't exist
        // yet.
        bytes.extend_from_slice(&[0xc2, 0x3e, 0x00]);
        assert_matches!(
            decode_command(&bytes),
            Err(CodecError::TooNew {
                found: 2,
                supported: 1,
                ..
            })
        );
    }

    #[test]
    fn the_largest_objects_fit_and_larger_commands_do_not() {
        let largest = command(1, create_config("c1", "app", &vec![7; 1_023_999]));
        assert!(encode_command(&largest).is_ok());
        let larger = command(1, create_config("c1", "app", &vec![7; MAX_COMMAND_BYTES]));
        assert_matches!(encode_command(&larger), Err(CodecError::TooLarge { .. }));
    }

    #[test]
    fn broken_and_newer_batches_are_refused() {
        let batch = encode_batch(&[encoded("a", 10), encoded("b", 10)]).unwrap();
        let mut cut_inside = batch.to_vec();
        cut_inside.pop();
        let mut newer = batch.to_vec();
        newer[0] = 2;
        let lying = [&[BATCH_FORMAT][..], &u32::MAX.to_le_bytes()].concat();
        let short = [&[BATCH_FORMAT][..], &100u32.to_le_bytes(), &[1, 2, 3]].concat();
        for bad in [
            &b""[..],
            b"\x01",
            b"\x00",
            b"\x01\x01\x00",
            &cut_inside,
            &lying,
            &short,
        ] {
            assert!(decode_batch(bad).is_err(), "{bad:?}");
        }
        assert_matches!(
            decode_batch(&newer).err(),
            Some(CodecError::TooNew { found: 2, .. })
        );
        assert!(encode_batch::<Vec<u8>>(&[]).is_err());
    }

    #[test]
    fn a_large_command_only_fits_into_an_empty_batch() {
        assert!(fits_in_batch(0, MAX_COMMAND_BYTES));
        assert!(fits_in_batch(1, MAX_BATCH_BYTES - 1));
        assert!(!fits_in_batch(1, MAX_BATCH_BYTES));
        assert!(!fits_in_batch(1, usize::MAX));
    }

    #[test]
    fn one_broken_command_leaves_the_others_readable() {
        let broken = Wiped::new(b"\xff".to_vec());
        let batch = encode_batch(&[encoded("a", 1), broken, encoded("b", 1)]).unwrap();
        let commands: Vec<_> = decode_batch(&batch).unwrap().collect();
        assert_eq!(commands.len(), 3);
        assert!(commands[0].is_ok() && commands[1].is_err() && commands[2].is_ok());
    }

    proptest! {
        #[test]
        fn batches_round_trip(sizes in proptest::collection::vec(1usize..200, 1..20)) {
            let commands: Vec<_> = sizes
                .iter()
                .map(|size| command(1, create_secret("id", "name", &vec![7; *size])))
                .collect();
            let encoded: Vec<_> = commands.iter().map(|c| encode_command(c).unwrap()).collect();
            let batch = encode_batch(&encoded).unwrap();
            prop_assert_eq!(batch.capacity(), batch.len());
            let decoded: Vec<_> = decode_batch(&batch).unwrap().map(Result::unwrap).collect();
            prop_assert_eq!(decoded, commands);
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_command(&bytes);
            if let Ok(commands) = decode_batch(&bytes) {
                commands.for_each(drop);
            }
        }
    }
}
