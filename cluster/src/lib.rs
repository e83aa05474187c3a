//! The replicated state of a cluster, the commands that change it, and the plans that decide which
//! commands come next.
//!
//! This crate doesn't use clocks, randomness, or I/O, so [`State::apply`] is deterministic. The
//! managers add the time, IDs, serial numbers, and random bytes to a [`Command`](objects::Command)
//! before it's replicated.
//!
//! Each group of modules below depends only on itself and the groups before it.

// The objects, and helpers.
mod backoff;
#[expect(missing_docs, reason = "the fields are documented in proto/")]
#[allow(clippy::all, reason = "generated code")]
pub mod objects;
pub mod problem;
mod refusal;

// The state.
mod state;

// The rules.
pub mod access;
pub mod audit;
pub mod backup;
pub mod data_limit;
pub mod events;
pub mod identity;
pub mod networks;
pub mod sources;
pub mod trust;
pub mod variables;
pub mod versions;

// The plans.
pub mod plan;

// The checks of specs.
mod validate;

// The commands.
mod apply;
#[cfg(test)]
mod testing;

pub use apply::{
    FirstManager, MAX_LIVE_CERTIFICATES, RestoredRoot, Successor, UNASKED_RENEWAL_SECS,
    bound_task_status,
};
pub use backoff::Backoff;
pub use objects::{
    PayloadId,
    cidr::{Cidr, CidrError},
    durations::exact_duration,
    error_text::{chain_text, connection_error_text},
    ids::{new_id, random_id},
    image::ImageReference,
    names::{config_name, hostname, network_name, node_name, secret_name, service_name, task_name},
    nodes::{EngineRelease, awaits_approval, awaits_own_engine},
    references::{config_ids, is_final, observed_state, secret_ids},
    timestamps::{date_time, timestamp},
};

pub use refusal::{Refusal, RefusalMessage};
pub use state::{
    State,
    activity::Watchlist,
    certificates::{
        CertificateStatus, Record, Revoked, SUPERSEDED_GRACE_SECS, SerialKey, serial_of,
    },
    change::{Applied, Change, ChangeRecord},
    credentials::MAX_REGISTRY_AUTH_BYTES,
    defaults::{NewCluster, default_cluster_spec, new_cluster},
    feature_level::{
        FEATURE_LEVEL, RELEASE_0_5_LEVEL, RELEASE_0_6_LEVEL, feature_level_plugin, is_waxseal_node,
        reported_feature_level, runs_containers,
    },
    format::{
        codec::{
            COMMAND_FORMAT, CodecError, MAX_BATCH_BYTES, MAX_COMMAND_BYTES, decode_batch,
            decode_command, encode_batch, encode_command, fits_in_batch,
        },
        snapshot::{FrozenState, Restorer, SNAPSHOT_FORMAT},
    },
    history::current_version,
    lookup::Lookup,
    meta::version_of,
    secrecy::{
        cipher::{PayloadCipher, PlainCipher},
        wiped::Wiped,
    },
    upgrade::{PREVIOUS_RELEASE, is_outdated, oldest_level, raise_level},
    usage::memory_limit_plugin,
};
pub use trust::{
    change_policy::RotationOptions,
    external_ca::{SignerProbe, signer_urls},
    join_tokens::{
        LimitedTokenStatus, MAX_LIMITED_TOKENS, MAX_TOKEN_CIDRS, MAX_TOKEN_TTL_SECS,
        MAX_TOKEN_USES, RESERVATION_SECS, TokenRefusal,
    },
    root::{
        MAX_PAST_ROOTS, TokenSecrets, abort_rotation, change_issuer, finish_rotation,
        is_closed_issuer, issuer_rules, node_certificate_expiry, requires_certificate_record,
        start_rotation, withdraw_expiring_roots,
    },
    signing_ca::{SigningCa, signing_certificate, signing_issuer},
};
pub use validate::{
    validate_annotations, validate_cluster_spec, validate_config_spec, validate_network_spec,
    validate_secret_spec, validate_service_spec,
};
pub use versions::{SentVersion, held_version, wanted_version};
pub use waxseal_text::{
    abridged, counted, escape_for_display, is_safe_to_display, rounded_duration, shell_word,
};
