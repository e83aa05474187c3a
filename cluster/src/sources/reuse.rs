//! Gives a new secret an existing certificate, so that a deploy doesn't need an order.

use zeroize::Zeroizing;

use crate::{
    PayloadId, State,
    objects::{AcmeCertificate, Secret},
    secret_name,
    state::{history::FIRST_VERSION, sources::Retained},
    versions::stack_of,
};

impl State {
    /// Returns a retained certificate with the requested CA and names: the one under the secret's
    /// name, or else the newest one from its stack.
    pub(crate) fn retained_certificate(&self, secret: &Secret) -> Option<&Retained> {
        let (name, request) = (
            secret_name(secret),
            self.certificate_request(secret.origin.as_ref()?)?,
        );
        let stack = stack_of(secret.spec().annotations.as_ref()).filter(|stack| !stack.is_empty());
        let candidates = self.sources.retained.values().filter_map(|retained| {
            let certificate = retained.certificate.as_ref()?;
            let is_own = retained.name.eq_ignore_ascii_case(name);
            // A deployer can set any label, so the confined stacks must match too.
            let is_in_stack = stack == Some(&retained.stack)
                && self.confined_owner(&retained.name) == self.confined_owner(name);
            let fits = (is_own || is_in_stack) && certificate.satisfies(&request);
            fits.then_some(((is_own, certificate.not_after), retained))
        });
        Some(candidates.max_by_key(|(rank, _)| *rank)?.1)
    }

    /// Gives a new secret its group's certificate, or else a retained one, and returns the data. The
    /// secret gets the use policy that its name had, or else the policy that protects that key.
    pub(crate) fn reuse_certificate(&mut self, secret: &mut Secret) -> Option<Zeroizing<Vec<u8>>> {
        let members = self.refresh_groups().remove(&self.group_of(secret)?);
        let shared = members.iter().flatten().filter_map(|other| {
            let issued = self.issued_certificate(other)?;
            let data = self.version_data(PayloadId::secret(&other.id), issued.version)?;
            Some((issued.clone(), data, other.policy.clone()))
        });
        let retained = self.retained_certificate(secret).cloned();
        let (certificate, data, policy) = shared
            .max_by_key(|(issued, ..)| issued.not_after)
            .or_else(|| {
                let retained = retained.as_ref()?;
                let data = self.cipher.open(&retained.data.sealed);
                Some((retained.certificate.clone()?, data, retained.policy.clone()))
            })?;
        let name = secret_name(secret).to_owned();
        secret.policy = policy;
        if let Some(own) = retained.filter(|retained| retained.name.eq_ignore_ascii_case(&name)) {
            self.sources.retained.remove(&own.key());
            secret.policy = own.policy;
        }
        let certificate = AcmeCertificate {
            version: FIRST_VERSION,
            ..certificate
        };
        secret.origin.as_mut()?.certificate = Some(Box::new(certificate));
        Some(data)
    }
}
