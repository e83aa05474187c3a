//! Decides whether a node may get an identity for a task, and signs it.

use std::time::Duration;

use time::OffsetDateTime;
use waxseal_ca::{
    Csr,
    service::{
        CertificateInfo, Claims, JwtKey, ServiceCa, ServiceCertificate, ServiceProfile, SpiffeId,
        TOKEN_BACKDATE,
    },
};

use super::{authority::failed, check_audiences, uses_identity};
use crate::{
    Refusal, State,
    objects::{IdentityAuthority, Task, tasks::is_wanted},
};

/// Everything that a task's certificate and tokens say about it.
#[derive(Debug)]
pub struct Subject {
    /// The SPIFFE ID, which all tasks of a service share.
    pub id: SpiffeId,
    /// The ID of the task's service.
    pub service_id: String,
    service: String,
    stack: Option<String>,
    task_id: String,
    node_id: String,
    dns_names: Vec<String>,
    lifetime: Duration,
}

impl IdentityAuthority {
    /// Returns the SPIFFE ID of a task's service.
    ///
    /// # Errors
    /// Fails if the service's name can't be part of an ID.
    pub fn spiffe_id_of(&self, task: &Task) -> Result<SpiffeId, Refusal> {
        let service = &task.service_annotations().name;
        SpiffeId::for_service(&self.domain()?, service).map_err(failed)
    }
}

impl State {
    /// Returns the identity of a task, if the node `node_id` may have it now.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`]. The message doesn't reveal whether another node's task exists.
    pub fn identity_subject(&self, node_id: &str, task_id: &str) -> Result<Subject, Refusal> {
        let task = self.task(task_id).filter(|task| task.node_id == node_id);
        let task = task.ok_or_else(|| Refusal::denied("the task isn't assigned to this node"))?;
        if task.identity.is_none() {
            return Err(Refusal::denied("the task doesn't have an identity"));
        }
        if !is_wanted(task) || !uses_identity(task) {
            return Err(Refusal::denied("the task has ended or was told to stop"));
        }
        let authority = self.identity_authority();
        let authority = authority.ok_or(Refusal::missing("the root for services"))?;
        Ok(Subject {
            id: authority.spiffe_id_of(task)?,
            service_id: task.service_id.clone(),
            service: task.service_annotations().name.clone(),
            stack: self.identity_stack(task).map(str::to_owned),
            task_id: task.id.clone(),
            node_id: task.node_id.clone(),
            dns_names: self.identity_names(task),
            lifetime: Duration::from_secs(authority.lifetime_secs_of(task)),
        })
    }
}

/// An authority's keys, ready to sign.
pub struct Signer {
    ca: ServiceCa,
    cross_signed: Option<CertificateInfo>,
    /// The root that signed `cross_signed`.
    cross_signer: Option<CertificateInfo>,
    jwt_key: JwtKey,
    issuer: String,
    jwt_lifetime: Duration,
}

impl Signer {
    /// Loads the keys.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if the root isn't valid at `now`.
    pub fn new(authority: &IdentityAuthority, now: OffsetDateTime) -> Result<Signer, Refusal> {
        let jwt_key = authority.jwt_key.as_ref();
        let jwt_key = jwt_key.ok_or(Refusal::missing("the token key"))?;
        let root = authority.root.as_ref();
        Ok(Signer {
            ca: authority.signing_root(now)?,
            cross_signed: root.and_then(|root| CertificateInfo::from_pem(&root.cross_signed)),
            cross_signer: root.and_then(|root| CertificateInfo::from_pem(&root.cross_signer)),
            jwt_key: JwtKey::import(&jwt_key.key).map_err(failed)?,
            issuer: authority.token_issuer(),
            // Google Cloud rejects a token that spans more than a day, including its backdating.
            jwt_lifetime: Duration::from_secs(authority.jwt_lifetime_secs)
                .min(Duration::from_hours(24).saturating_sub(TOKEN_BACKDATE)),
        })
    }

    /// Signs a certificate for the key in `csr`. Also returns the cross-signed root, if it belongs
    /// in the chain.
    ///
    /// # Errors
    /// Fails if the request is invalid or the root has expired.
    pub fn certificate(
        &self,
        subject: &Subject,
        csr: &[u8],
        now: OffsetDateTime,
    ) -> Result<(ServiceCertificate, Option<&[u8]>), Refusal> {
        let profile = ServiceProfile {
            id: &subject.id,
            common_name: &subject.service,
            dns_names: &subject.dns_names,
            lifetime: subject.lifetime,
        };
        let csr = Csr::parse(csr).map_err(failed)?;
        let leaf = self.ca.issue(&profile, &csr, now).map_err(failed)?;
        // Some clients reject a chain with an expired certificate even if they don't need it.
        // Include the cross-signed root only if it stays valid until this certificate is renewed.
        let needed_until = now + (leaf.not_after - now) / 2;
        let has_valid_signer = self.cross_signer.iter().all(|cert| cert.not_after >= now);
        let cross_signed = self.cross_signed.as_ref().filter(|_| has_valid_signer);
        let cross_signed = cross_signed.filter(|cert| cert.not_after > needed_until);
        Ok((leaf, cross_signed.map(|cert| &*cert.der)))
    }

    /// Signs a token.
    ///
    /// # Errors
    /// Fails if the audiences are invalid.
    pub fn token(
        &self,
        subject: &Subject,
        audiences: &[String],
        now: OffsetDateTime,
    ) -> Result<String, Refusal> {
        check_audiences(audiences).map_err(Refusal::invalid)?;
        let claims = Claims {
            issuer: &self.issuer,
            subject: &subject.id,
            audiences,
            lifetime: self.jwt_lifetime,
            service: &subject.service,
            service_id: &subject.service_id,
            stack: subject.stack.as_deref(),
            task_id: &subject.task_id,
            node_id: &subject.node_id,
        };
        self.jwt_key.sign(&claims, now).map_err(failed)
    }
}
