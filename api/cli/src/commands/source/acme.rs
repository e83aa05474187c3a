//! The flags of an ACME source, and the rule that lets a proxy respond to its challenges.

use std::time::Duration;

use waxseal_api_types::{
    Concealed,
    sources::{AcmeRequest, AcmeSource, SourceRequest},
};
use waxseal_client::Client;
use waxseal_cluster::{exact_duration, shell_word};

use super::settings::whole_seconds;
use crate::{
    failure::Failure,
    input,
    output::{self, Pairs, shown},
};

/// IDs of the flags in [`AcmeFlags`].
pub(super) const FLAGS: [&str; 6] = [
    "email",
    "eab_id",
    "eab_key_file",
    "dns_program",
    "dns_wait",
    "weekly_limit",
];

#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct AcmeFlags {
    /// Email address for a new ACME account
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Bind a new ACME account to the external account that has this key ID
    #[arg(long, value_name = "ID", requires = "eab_key_file")]
    eab_id: Option<String>,
    /// File that contains the external account's HMAC key, or - for standard input
    #[arg(long, value_name = "FILE", requires = "eab_id")]
    eab_key_file: Option<String>,
    /// Use DNS challenges, with the program that secret-commands lists under this name
    #[arg(long, value_name = "NAME")]
    dns_program: Option<String>,
    /// How long new DNS records take to reach all of the zone's servers [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = whole_seconds)]
    dns_wait: Option<u64>,
    /// Maximum number of certificates for the same names in a week; raise it only for a CA that
    /// allows more, such as a private one [default: 4]
    #[arg(long, value_name = "COUNT")]
    weekly_limit: Option<u32>,
}

impl AcmeFlags {
    /// Returns `None` if no flag is set.
    pub(super) fn into_request(self) -> Result<Option<AcmeRequest>, Failure> {
        if self == AcmeFlags::default() {
            return Ok(None);
        }
        let key = self
            .eab_key_file
            .map(|file| input::single_line(&file, "HMAC key"));
        Ok(Some(AcmeRequest {
            email: self.email,
            eab_id: self.eab_id,
            eab_key: key.transpose()?.map(Concealed),
            dns_program: self.dns_program,
            dns_wait_secs: self.dns_wait,
            weekly_limit: self.weekly_limit,
            ..AcmeRequest::default()
        }))
    }
}

/// Generates the next account key of every ACME source.
pub(crate) async fn stage_account_keys(client: &Client) -> Result<(), Failure> {
    let mut request = SourceRequest::default();
    request.acme.get_or_insert_default().stage_key = true;
    for source in client
        .sources()
        .await?
        .iter()
        .filter(|source| source.acme.is_some())
    {
        client.update_source(&source.name, &request).await?;
    }
    Ok(())
}

pub(super) fn explain_setup(name: &str, acme: &AcmeSource) {
    explain_rule(acme);
    let name = shell_word(name);
    output::note(format!(
        "\nTo get a certificate, declare a secret with this driver in your stack, or run:\n\n    \
         waxseal secret create NAME --driver {name} --opt ref=DNS_NAME,DNS_NAME\n\n\
         A confined stack also needs a grant:\n\n    \
         waxseal source allow {name} --stack STACK --domain DOMAIN"
    ));
}

/// Prints the proxy's rule, if the source uses HTTP challenges.
pub(super) fn explain_rule(acme: &AcmeSource) {
    if acme.dns_program.is_empty() {
        output::note(format!(
            r#"
The CA checks each name on port 80. Give your proxy this nginx rule, or an equivalent one:

    location ~ "^/\.well-known/acme-challenge/([-_a-zA-Z0-9]+)$" {{
        default_type text/plain;
        return 200 "$1.{}";
    }}"#,
            shown(&acme.thumbprint)
        ));
    }
}

pub(super) fn describe(pairs: &mut Pairs, acme: &AcmeSource) {
    let trust = if acme.ca_cert.is_empty() {
        "the host's"
    } else {
        "custom"
    };
    let wait = exact_duration(Duration::from_secs(acme.dns_wait_secs));
    let challenge = match acme.dns_program.as_str() {
        "" => "HTTP".to_owned(),
        program => format!("DNS, with the program {program} and a wait of {wait}"),
    };
    pairs
        .add("Directory", &acme.directory)
        .add("CA certificates", trust)
        .add("Challenge", challenge)
        .add("Weekly limit", acme.weekly_limit.to_string())
        .add("Account", &acme.account)
        .add("Email", &acme.email)
        .add("External account", &acme.eab_id)
        .add("Thumbprint", &acme.thumbprint)
        .add("Next thumbprint", &acme.next_thumbprint);
}
