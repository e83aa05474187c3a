//! `waxseal identity rotate` and `rotate-jwt`.

use std::{path::PathBuf, time::Duration};

use serde_json::Value;
use waxseal_api_types::{
    Concealed,
    identity::{IdentityRotateRequest, IdentityStatus, JwtRotateRequest, KeyState, RotationStep},
};
use waxseal_ca::service::JwtKey;
use waxseal_client::Client;
use waxseal_cluster::{chain_text, counted};

use super::{decode_response, print_tasks};
use crate::{
    commands::swarm::warn_about_keys,
    dry_run,
    failure::Failure,
    input::{flag_file, signing_pair},
    output::{self, Format, shown},
    wait::{Wait, WaitFlags},
};

const FOLLOW: &str = "run `waxseal identity status` to follow its progress";
const REPUBLISH: &str = "if you publish the token keys, run `waxseal identity oidc DIR` again";

#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("2m")))]
pub(crate) struct RootArgs {
    /// Use your own self-signed root instead of a generated one
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key for the certificate in --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Read the passphrase for an encrypted --key from this file, or from standard input for -
    #[arg(long, value_name = "FILE", requires = "key")]
    key_passphrase_file: Option<PathBuf>,
    /// Treat the root and the token key as leaked, and replace both immediately. Handshakes fail
    /// until programs have reloaded their files
    #[arg(long)]
    compromised: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
First publish a new key, and update the verifiers with `waxseal identity oidc` or `bundle`. Then run
this command again with --activate.")]
pub(crate) struct JwtArgs {
    /// Use your own unencrypted P-256 or RSA private key instead of a generated P-256 key
    #[arg(long, value_name = "FILE", conflicts_with = "activate")]
    key: Option<PathBuf>,
    /// Sign with the key that was published earlier
    #[arg(long)]
    activate: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn root(client: &Client, args: &RootArgs) -> Result<(), Failure> {
    let mut body = IdentityRotateRequest {
        compromised: args.compromised,
        ..IdentityRotateRequest::default()
    };
    if let (Some(cert), Some(key)) = (&args.cert, &args.key) {
        let pair = signing_pair(
            ("--cert", cert),
            ("--key", key),
            args.key_passphrase_file.as_deref(),
        )?;
        (body.cert, body.key) = (pair.cert_pem, Concealed(pair.key_pem));
    }
    let before = client.identity_status().await?;
    let switch = algorithm_switch(&before).filter(|_| args.compromised);
    client.rotate_identity(&body).await?;
    if args.dry_run {
        warn_about_keys(client).await;
        let tasks = counted(before.tasks, "task");
        let root = format!("replace the root for services, and renew the certificates of {tasks}");
        let leaked = "stop trusting the current root and token key immediately";
        let actions = [
            Some(root.as_str()),
            args.compromised.then_some(leaked),
            switch,
        ];
        return dry_run::would(args.format, actions.into_iter().flatten());
    }
    if args.compromised {
        output::note(format!("the token key was replaced too; {REPUBLISH}"));
    }
    if let Some(switch) = switch {
        output::note(format!("the managers now {switch}"));
    }
    let mut latest = None;
    let outcome = args.format.aside(follow(client, args, &mut latest)).await;
    warn_about_keys(client).await;
    match (args.format, latest) {
        // After a timeout, the status lists the tasks that the rotation is waiting for.
        (Format::Json, Some(status)) => outcome.and(output::json(&status)),
        (Format::Json, None) if outcome.is_ok() => super::status(client, Format::Json).await,
        _ => outcome,
    }
}

/// Describes the change of algorithm that a compromised rotation causes, if any.
pub(crate) fn algorithm_switch(before: &IdentityStatus) -> Option<&'static str> {
    (before.jwt_keys.iter().any(|key| key.algorithm == "RS256")).then_some(
        "sign tokens with ES256; if a verifier needs RS256, run `waxseal identity rotate-jwt --key \
         FILE` with a new RSA key",
    )
}

/// Waits for the rotation, and keeps the last status that it read in `latest`.
async fn follow(
    client: &Client,
    args: &RootArgs,
    latest: &mut Option<Value>,
) -> Result<(), Failure> {
    if args.wait.detach {
        return output::line(format!(
            "the rotation has started; {FOLLOW}, and create a new backup when it has finished"
        ));
    }
    let status = wait(client, args.compromised, args.wait.timeout, latest).await?;
    let root = status.roots.first().map_or("", |root| &root.fingerprint);
    output::note("run `waxseal identity bundle` to update copies outside the cluster");
    output::line(format!("trusted root: {}", shown(root)))?;
    if !args.compromised || status.offline_tasks == 0 {
        return Ok(());
    }
    Err(Failure::refused(still_trusted(status.offline_tasks))
        .hint("find those nodes with `waxseal node ls`, and reconnect them or turn them off"))
}

/// Replaces the root as one step of a complete rotation, or waits for an earlier replacement.
pub(crate) async fn replace_root(
    client: &Client,
    starts: bool,
    compromised: bool,
) -> Result<(), Failure> {
    if starts {
        if !compromised {
            // A routine rotation can't start during another one.
            wait(client, false, None, &mut None).await?;
        }
        let body = IdentityRotateRequest {
            compromised,
            ..IdentityRotateRequest::default()
        };
        client.rotate_identity(&body).await?;
    }
    let offline = wait(client, compromised, None, &mut None)
        .await?
        .offline_tasks;
    if compromised && offline > 0 {
        output::note(format!("warning: {}", still_trusted(offline)));
    }
    Ok(())
}

fn still_trusted(tasks: usize) -> String {
    let tasks = counted(tasks, "task");
    format!("the old root may still be trusted by {tasks} on nodes that are down")
}

async fn wait(
    client: &Client,
    compromised: bool,
    timeout: Option<Duration>,
    latest: &mut Option<Value>,
) -> Result<IdentityStatus, Failure> {
    let hint = format!("the rotation continues; {FOLLOW}");
    let wait = Wait::new("the rotation", timeout).hint(&hint);
    let finished = wait.until(async |wait| {
        let raw = latest.insert(client.identity_status().raw().await?);
        let status: IdentityStatus = decode_response(raw.clone())?;
        let renewing = (compromised && status.pending_tasks > 0)
            .then(|| format!("waiting for {}", counted(status.pending_tasks, "task")));
        let Some(line) = progress(&status).or(renewing) else {
            return Ok(Some(status));
        };
        if wait.is_late() {
            if !status.waiting_for.is_empty() {
                print_tasks(&status.waiting_for)?;
            }
            let failure = Failure::refused(format!("the rotation didn't finish in time ({line})"));
            return Err(failure.hint(&hint));
        }
        wait.line(line).map(|()| None)
    });
    finished.await
}

/// Describes the rotation, if one is in progress.
pub(super) fn progress(status: &IdentityStatus) -> Option<String> {
    let step = match status.rotation.as_ref()? {
        RotationStep::Publishing => "step 1 of 2, publishing the new root".to_owned(),
        RotationStep::Renewing => "step 2 of 2, renewing certificates".to_owned(),
        RotationStep::Other(step) => shown(step),
    };
    Some(match status.blocking_tasks {
        0 => format!("{step}: giving programs time to reload"),
        tasks => format!("{step}: waiting for {}", counted(tasks, "task")),
    })
}

pub(super) async fn jwt(client: &Client, args: &JwtArgs) -> Result<(), Failure> {
    let mut body = JwtRotateRequest {
        activate: args.activate,
        ..JwtRotateRequest::default()
    };
    if let Some(path) = &args.key {
        let key = JwtKey::import(&flag_file(("--key", path))?).map_err(|error| {
            Failure::usage(format!("--key {}: {}", path.display(), chain_text(&error)))
        })?;
        body.key = Concealed(key.key_pem());
    }
    client.rotate_jwt_key(&body).await?;
    warn_about_keys(client).await;
    if args.dry_run {
        // This route shows the real state, not the dry run's.
        let status = client.identity_status().await?;
        let next = status
            .jwt_keys
            .iter()
            .find(|key| key.state == KeyState::Next);
        let action = match (next.map(|key| &key.key_id), args.activate) {
            (Some(id), true) => format!("sign tokens with key {id}, and retire the current key"),
            (Some(id), false) => format!("publish a new key in place of the unused key {id}"),
            (None, false) => "publish a new key".to_owned(),
            (None, true) => "sign tokens with the next key, and retire the current key".to_owned(),
        };
        return dry_run::would(args.format, [action]);
    }
    let status = client.identity_status().await?;
    let is = |state: KeyState, algorithm: &str| {
        (status.jwt_keys.iter()).any(|key| key.state == state && key.algorithm == algorithm)
    };
    if is(KeyState::Signing, "RS256") && is(KeyState::Next, "ES256") {
        output::note(
            "the new key uses ES256 instead of RS256; if a verifier needs RS256, run this command \
             again with --key and a new RSA key",
        );
    }
    let key_id = |state: KeyState| {
        let key = status.jwt_keys.iter().find(|key| key.state == state);
        shown(key.map_or("", |key| &key.key_id))
    };
    if args.format == Format::Json {
        return output::json(&status);
    }
    output::line(if args.activate {
        format!(
            "key {} now signs tokens; the previous key stays published until its tokens expire",
            key_id(KeyState::Signing)
        )
    } else {
        format!(
            "published key {}; {REPUBLISH}, and then run `waxseal identity rotate-jwt --activate`",
            key_id(KeyState::Next)
        )
    })
}
