//! The ports that a task publishes on its node.

use prost::{
    DecodeError, Message,
    bytes::{Buf, BufMut},
    encoding::{self, DecodeContext, WireType},
};

use crate::objects::PortConfig;

/// Maximum number of ports kept from a task's status.
///
/// An empty port takes two bytes on the wire but about fifty in memory, so ports beyond the limit
/// are skipped without being decoded.
pub(crate) const MAX_STATUS_PORTS: usize = 256;

/// The ports in a task's status (`repeated PortConfig ports = 1`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PortStatus {
    /// The reported ports. At most 256 are decoded.
    pub ports: Vec<PortConfig>,
}

impl PortStatus {
    const PORTS: u32 = 1;
}

impl Message for PortStatus {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        encoding::message::encode_repeated(Self::PORTS, &self.ports, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            Self::PORTS if self.ports.len() < MAX_STATUS_PORTS => {
                encoding::message::merge_repeated(wire_type, &mut self.ports, buf, context)
            }
            _ => encoding::skip_field(wire_type, tag, buf, context),
        }
    }

    fn encoded_len(&self) -> usize {
        encoding::message::encoded_len_repeated(Self::PORTS, &self.ports)
    }

    fn clear(&mut self) {
        self.ports.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::TaskStatus;

    #[test]
    fn ports_beyond_the_limit_are_not_decoded() {
        let empty = [0x0a, 0x00].repeat(MAX_STATUS_PORTS + 1);
        let read = PortStatus::decode(&empty[..]).unwrap();
        assert_eq!(read.ports.len(), MAX_STATUS_PORTS);
        assert!(read.ports.capacity() <= 2 * MAX_STATUS_PORTS);
        // A length past the end of the input is rejected, even in an entry that is discarded.
        let mut cut = empty;
        cut.extend([0x0a, 0x05]);
        assert!(PortStatus::decode(&cut[..]).is_err());
    }

    #[test]
    fn ports_round_trip_as_part_of_a_status() {
        let port = |published_port| PortConfig {
            published_port,
            ..PortConfig::default()
        };
        let status = TaskStatus {
            port_status: Some(PortStatus {
                ports: vec![port(80), port(443)],
            }),
            ..TaskStatus::default()
        };
        let bytes = status.encode_to_vec();
        // Field 6 contains field 1 twice, and each of those contains field 4.
        assert_eq!(bytes, [0x32, 9, 0x0a, 2, 0x20, 80, 0x0a, 3, 0x20, 0xbb, 3]);
        assert_eq!(TaskStatus::decode(&bytes[..]).unwrap(), status);
    }
}
