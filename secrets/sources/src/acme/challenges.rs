//! Proves control of an order's names, one at a time.

use std::{collections::BTreeMap, time::Duration};

use instant_acme::{AuthorizationStatus, ChallengeType, Error, Order, Problem};
use tokio::time::sleep;

use super::{classify, failure, kind, reason, transport::Transport};
use crate::{Cause, Programs, error::quoted};

/// The operator's program for DNS challenges.
#[derive(Clone, Copy)]
pub struct DnsProgram<'a> {
    /// This manager's programs.
    pub programs: &'a Programs,
    /// The name of the program to run.
    pub name: &'a str,
    /// How long new records take to reach all of a zone's servers.
    pub wait: Duration,
}

/// The progress of one order's challenges.
#[derive(Default)]
pub(super) struct Challenges<'a> {
    /// `None` for HTTP challenges.
    dns: Option<DnsProgram<'a>>,
    /// The names and values of the TXT records that may exist.
    records: Vec<(String, String)>,
    /// The URL of each authorization that was started, and whether the CA has confirmed that.
    started: BTreeMap<String, bool>,
    /// The name that is being validated.
    name: String,
    last_started: String,
}

impl<'a> Challenges<'a> {
    pub(super) fn new(dns: Option<DnsProgram<'a>>) -> Challenges<'a> {
        Challenges {
            dns,
            ..Challenges::default()
        }
    }

    /// Returns the name whose challenge was started last, or an empty string.
    pub(super) fn last_started(&self) -> String {
        self.last_started.clone()
    }

    /// Publishes a DNS record for every name that needs one, and waits for them. After an error,
    /// another call continues with the records that are missing.
    pub(super) async fn prepare(
        &mut self,
        order: &mut Order,
        names: &[String],
    ) -> Result<(), Error> {
        let Some(dns) = self.dns else {
            return Ok(());
        };
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let name = authorization.identifier().to_string();
            if !names.contains(&name) {
                return Err(failure(
                    Cause::UnexpectedResponse,
                    format!(
                        "the CA asked to validate {}, which wasn't requested",
                        quoted(&name)
                    ),
                ));
            }
            if authorization.status == AuthorizationStatus::Pending
                && let Some(challenge) = authorization.challenge(ChallengeType::Dns01)
                && let record = format!("_acme-challenge.{}", name.trim_start_matches("*."))
                && let record = (record, challenge.key_authorization().dns_value())
                && !self.records.contains(&record)
            {
                // A program that fails may still have added the record.
                self.records.push(record.clone());
                let adding = dns
                    .programs
                    .change_record(dns.name, "add", &record.0, &record.1);
                adding.await.map_err(|error| Error::Other(error.into()))?;
            }
        }
        if !self.records.is_empty() {
            sleep(dns.wait).await;
        }
        Ok(())
    }

    /// Starts or checks the challenge for the first name that isn't valid yet. Returns true if all
    /// names are valid.
    pub(super) async fn advance(
        &mut self,
        order: &mut Order,
        transport: &Transport,
    ) -> Result<bool, Error> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let url = authorization.url().to_owned();
            if self.started.contains_key(&url)
                && authorization.status == AuthorizationStatus::Pending
            {
                authorization.refresh().await?;
            }
            self.name = authorization.identifier().to_string();
            match authorization.status {
                AuthorizationStatus::Valid => continue,
                AuthorizationStatus::Pending if self.started.get(&url) == Some(&true) => {}
                AuthorizationStatus::Pending => {
                    let kind = self
                        .dns
                        .map_or(ChallengeType::Http01, |_| ChallengeType::Dns01);
                    let Some(mut challenge) = authorization.challenge(kind) else {
                        return Err(self.failure(
                            Cause::ChallengeUnsupported,
                            "the CA doesn't support this challenge type",
                        ));
                    };
                    self.started.insert(url.clone(), false);
                    self.last_started.clone_from(&self.name);
                    match challenge.set_ready().await {
                        // An earlier request arrived, although its response didn't.
                        Err(Error::Api(problem)) if problem.status == Some(409) => {}
                        // Some CAs validate the name before they respond.
                        Err(Error::Api(problem))
                            if transport.last_response().status.is_success() =>
                        {
                            return Err(self.rejection(&problem));
                        }
                        result => result?,
                    }
                    self.started.insert(url, true);
                }
                _ => {
                    let mut challenges = authorization.challenges.iter();
                    let problem = challenges.find_map(|challenge| challenge.error.as_ref());
                    return Err(match problem {
                        Some(problem) => self.rejection(problem),
                        None => self.failure(Cause::UnknownRefusal, "it gave no reason"),
                    });
                }
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the error for a challenge that the CA has rejected.
    fn rejection(&self, problem: &Problem) -> Error {
        let cause = match (kind(problem), self.dns) {
            ("dns" | "unauthorized" | "incorrectResponse", Some(_)) => Cause::DnsChallengeFailed,
            ("connection" | "tls" | "unauthorized" | "incorrectResponse", None) => {
                Cause::HttpChallengeFailed
            }
            _ => classify(problem),
        };
        self.failure(cause, &reason(problem))
    }

    /// Returns the error for the name that is being validated.
    pub(super) fn failure(&self, cause: Cause, reason: &str) -> Error {
        let name = match self.name.as_str() {
            "" => "the names".to_owned(),
            name => quoted(name),
        };
        failure(cause, format!("the CA couldn't validate {name}: {reason}"))
    }

    /// Removes the DNS records. A leftover record is harmless, so a failure doesn't fail the order.
    pub(super) async fn clean_up(&self) {
        let Some(dns) = self.dns else { return };
        for (record, value) in &self.records {
            if let Err(error) = dns
                .programs
                .change_record(dns.name, "remove", record, value)
                .await
            {
                tracing::warn!(%error, "failed to remove the DNS record for a finished challenge");
            }
        }
    }
}
