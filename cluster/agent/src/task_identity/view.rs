//! The leader's view of identities, checked once when it arrives.

use std::sync::Arc;

use waxseal_ca::service::{Bundle, JwtPublicKey, TrustDomain};
use waxseal_cluster::objects::Task;
use waxseal_secrets::RolloutPolicy;
use waxseal_wire::waxseal::IdentityView;

/// An [`IdentityView`] with a usable trust bundle.
pub(super) struct View {
    pub(super) message: IdentityView,
    /// The part of `message` that is stored in each task's record.
    pub(super) stored: IdentityView,
    pub(super) bundle: Arc<Bundle>,
}

impl View {
    /// Returns `None` if the bundle is invalid, or empty because the cluster has no root yet.
    pub(super) fn parse(message: IdentityView) -> Option<View> {
        let stored = IdentityView {
            trust_domain: message.trust_domain.clone(),
            roots: message.roots.clone(),
            jwt_keys: message.jwt_keys.clone(),
            sequence: message.sequence,
            bundle_generation: message.bundle_generation,
            ..IdentityView::default()
        };
        Some(View {
            bundle: Arc::new(parse_bundle(&stored)?),
            stored,
            message,
        })
    }

    pub(super) fn service_generation(&self, service_id: &str) -> u64 {
        let generation = self.message.service_generations.get(service_id);
        generation.copied().unwrap_or(0)
    }

    /// Returns the name of a task's reload signal, or an empty string if it has none. The service's
    /// current label applies. The task's copy of the label is only a fallback.
    pub(super) fn signal(&self, task: &Task) -> String {
        if let Some(signal) = self.message.service_signals.get(&task.service_id) {
            return signal.clone();
        }
        let labels = task.service_annotations().labels.iter();
        let rules = RolloutPolicy::of_labels(labels.map(|(key, value)| (&**key, &**value)));
        let signal = rules.ok().and_then(|rules| rules.signal);
        signal.unwrap_or_default().to_owned()
    }
}

pub(super) fn parse_bundle(view: &IdentityView) -> Option<Bundle> {
    if view.roots.is_empty() {
        return None;
    }
    let jwt_keys = view.jwt_keys.iter().map(|der| JwtPublicKey::from_der(der));
    Some(Bundle {
        trust_domain: TrustDomain::parse(&view.trust_domain).ok()?,
        roots: view.roots.clone(),
        jwt_keys: jwt_keys.collect::<Option<_>>()?,
        sequence: view.sequence,
    })
}
