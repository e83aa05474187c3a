//! The record from which a restarted daemon resumes a task's identity. See
//! `docs/reference/formats.md`.

use std::time::Duration;

use prost::Message;
use time::OffsetDateTime;
use waxseal_cluster::timestamp;
use waxseal_wire::waxseal::{HeldIdentity, IdentityView};

/// The format version that this binary writes.
pub(super) const FORMAT: u32 = 1;

/// Describes one revision of a task's files. It contains no keys or tokens.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    /// Increases whenever the certificate or the roots change.
    #[prost(uint64, tag = "2")]
    pub(super) revision: u64,
    #[prost(string, tag = "3")]
    pub(super) service_id: String,
    /// The container's name. Empty for a native task.
    #[prost(string, tag = "4")]
    pub(super) container: String,
    #[prost(message, optional, tag = "5")]
    pub(super) access: Option<Access>,
    #[prost(bytes = "vec", tag = "6")]
    pub(super) serial: Vec<u8>,
    #[prost(message, optional, tag = "7")]
    pub(super) certificate: Option<Lease>,
    /// Applies to all of the task's token files, which are renewed together.
    #[prost(message, optional, tag = "8")]
    pub(super) tokens: Option<Lease>,
    /// Only the fields of the view that make up the trust bundle.
    /// These are the trust domain, roots, token keys, sequence number, and bundle generation.
    #[prost(message, optional, tag = "9")]
    pub(super) bundle: Option<IdentityView>,
    #[prost(message, optional, boxed, tag = "10")]
    pub(super) pending_signal: Option<Box<PendingSignal>>,
    /// Absent in a record from Waxseal 0.5 or earlier.
    #[prost(message, optional, tag = "11")]
    pub(super) reads: Option<Reads>,
}

/// What a task has done with the files that contain its certificates.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Reads {
    /// The last certificate that the task may have read.
    #[prost(message, optional, tag = "1")]
    pub(super) last: Option<Lease>,
    /// True once the task has run long enough to have read a certificate at startup.
    #[prost(bool, tag = "2")]
    pub(super) has_started: bool,
}

/// The owner and mode of a task's keys and tokens, with the host's IDs.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Access {
    #[prost(uint32, tag = "1")]
    pub(super) uid: u32,
    #[prost(uint32, tag = "2")]
    pub(super) gid: u32,
    #[prost(uint32, tag = "3")]
    pub(super) mode: u32,
}

/// When a certificate or token arrived, and for how long it's valid.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Lease {
    /// The time of receipt, since the host booted.
    #[prost(uint64, tag = "1")]
    pub(super) received_boot_ms: u64,
    /// The time of receipt by this node's clock, since the Unix epoch.
    #[prost(int64, tag = "2")]
    pub(super) received_unix_secs: i64,
    /// The lifetime, without the backdating.
    #[prost(uint64, tag = "3")]
    pub(super) lifetime_ms: u64,
    /// The age at which to renew.
    #[prost(uint64, tag = "4")]
    pub(super) renewal_age_ms: u64,
    /// The expiration time by the leader's clock, since the Unix epoch.
    #[prost(int64, tag = "5")]
    pub(super) expires_unix_secs: i64,
    /// The certificate or token generation of the view under which it was signed.
    #[prost(uint64, tag = "6")]
    pub(super) generation: u64,
    #[prost(uint64, tag = "7")]
    pub(super) service_generation: u64,
}

/// A reload signal that hasn't been sent yet.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PendingSignal {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The identity that the task had when it was last signaled. The node keeps reporting this
    /// identity to the leader until the pending signal is sent.
    #[prost(message, optional, tag = "2")]
    pub(super) confirmed: Option<HeldIdentity>,
}

/// A reading of both of this node's clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) since_boot: Duration,
    pub(super) wall: OffsetDateTime,
}

impl Record {
    /// Returns `None` if the bytes are damaged or have another format.
    pub(super) fn parse(bytes: &[u8]) -> Option<Record> {
        let record = Record::decode(bytes).ok()?;
        (record.format == FORMAT).then_some(record)
    }

    /// Returns what the task is known to use, without its ID.
    pub(super) fn confirmed(&self) -> HeldIdentity {
        if let Some(pending) = &self.pending_signal {
            return pending.confirmed.clone().unwrap_or_default();
        }
        let lease = self.certificate.unwrap_or_default();
        let bundle = self.bundle.as_ref();
        HeldIdentity {
            serial: self.serial.clone(),
            not_after: self.certificate.and_then(Lease::expiration).map(timestamp),
            bundle_generation: bundle.map_or(0, |bundle| bundle.bundle_generation),
            certificate_generation: lease.generation,
            service_generation: lease.service_generation,
            ..HeldIdentity::default()
        }
    }
}

impl Lease {
    /// Returns the time since receipt.
    ///
    /// The leader's timestamps aren't compared with this node's clock, which may be wrong. The boot
    /// clock keeps counting if the wall clock is set back, and the wall clock catches up after a
    /// virtual machine was paused, so the larger of the two results applies.
    pub(super) fn age(&self, now: Moment) -> Duration {
        let received = Duration::from_millis(self.received_boot_ms);
        let by_wall = now.wall.unix_timestamp();
        // Both wall times are rounded down, so their difference can be up to a second too large.
        let by_wall = by_wall.saturating_sub(self.received_unix_secs.saturating_add(1));
        let by_wall = Duration::from_secs(u64::try_from(by_wall).unwrap_or(0));
        now.since_boot.saturating_sub(received).max(by_wall)
    }

    /// Returns true if more than half of the lifetime has passed.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        self.age(now) > Duration::from_millis(self.lifetime_ms / 2)
    }

    pub(super) fn lifetime(self) -> time::Duration {
        time::Duration::milliseconds(self.lifetime_ms.try_into().unwrap_or(i64::MAX))
    }

    pub(super) fn expiration(self) -> Option<OffsetDateTime> {
        OffsetDateTime::from_unix_timestamp(self.expires_unix_secs).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tasks keep running across upgrades, so these bytes must always be readable.
    const FORMAT_1: &[u8] = b"\x08\x01\x10\x09\x1a\x01s\x22\x01c\x2a\x06\x08\x01\x10\x02\x18\x03\
        \x32\x01\x07\x3a\x0e\x08\x01\x10\x02\x18\x03\x20\x04\x28\x05\x30\x06\x38\x07\x42\x00\
        \x4a\x02\x28\x04\x52\x07\x0a\x03HUP\x12\x00";

    #[test]
    fn format_1_is_pinned_and_newer_formats_are_rejected() {
        assert_eq!(Record::parse(&[FORMAT_1, b"\x08\x02"].concat()), None);
        let expected = Record {
            format: 1,
            revision: 9,
            service_id: "s".to_owned(),
            container: "c".to_owned(),
            access: Some(Access {
                uid: 1,
                gid: 2,
                mode: 3,
            }),
            serial: vec![7],
            certificate: Some(Lease {
                received_boot_ms: 1,
                received_unix_secs: 2,
                lifetime_ms: 3,
                renewal_age_ms: 4,
                expires_unix_secs: 5,
                generation: 6,
                service_generation: 7,
            }),
            tokens: Some(Lease::default()),
            bundle: Some(IdentityView {
                sequence: 4,
                ..IdentityView::default()
            }),
            pending_signal: Some(Box::new(PendingSignal {
                name: "HUP".to_owned(),
                confirmed: Some(HeldIdentity::default()),
            })),
            reads: None,
        };
        assert_eq!(Record::parse(FORMAT_1), Some(expected));

        let with_reads = [FORMAT_1, b"\x5a\x04\x0a\x00\x10\x01"].concat();
        let reads = Reads {
            last: Some(Lease::default()),
            has_started: true,
        };
        assert_eq!(Record::parse(&with_reads).unwrap().reads, Some(reads));
    }
}
