//! `waxseal swarm rotate-keys`, which runs every rotation in the order of the table of credentials.
//!
//! The managers know which keys are still due, so this command keeps no progress of its own.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use serde_json::{Value, json};
use waxseal_api_types::{
    identity::JwtRotateRequest,
    keys::{
        ClusterKey,
        ClusterKeyState::{self, Due, Manual, Replaced, Staged},
        ClusterKeys, ClusterKeysRequest,
    },
    sources::KeyChange,
};
use waxseal_client::Client;
use waxseal_cluster::trust::keys::{CREDENTIALS, Credential, Method};

use super::{Rotate, delivery, keys, replace};
use crate::{
    commands::{ca, identity, join_token, lost_tokens, network, source::stage_account_keys},
    dry_run,
    failure::Failure,
    input::confirm,
    output::{self, Format, shown},
    wait::{Wait, WaitFlags},
};

/// Follows a demotion or a removal, because the manager's disk and memory may have been copied.
pub(crate) const SUGGESTION: &str = "
a former manager has had every key and secret in the cluster. If you no longer trust it, remove it,
and then replace the keys:

    waxseal swarm rotate-keys --compromised
";

/// Replace all cluster keys and tokens, and list what you must change yourself
///
/// With autolock, this prints the new unlock key. If the command is interrupted, run it again to
/// continue. Demote and remove any manager that you no longer trust first.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Treat the keys as leaked: wait at most 10 minutes for offline nodes, and stop trusting the
    /// root and the token key for services immediately, unless you imported that root. If you have
    /// users, run this on a manager
    #[arg(long)]
    compromised: bool,
    /// Don't ask for confirmation on a terminal
    #[arg(short, long)]
    yes: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let query = format!("compromised={}", args.compromised);
    let before = client.cluster_keys().query(&query).await?;
    if let Some(blocker) = &before.blocker {
        return Err(Failure::refused(blocker));
    }
    must_replace_user_ca(&before, client.is_local())?;
    let mut actions = preview(&before);
    if leaked_key(&before, "service_root").is_some_and(|key| !key.imported) {
        let status = client.identity_status().await?;
        actions.extend(identity::rotate::algorithm_switch(&status).map(str::to_owned));
    }
    let compromised = before.compromised;
    if args.dry_run {
        let tokens = lost_tokens::preview_new_root(client).await?;
        client
            .retire_keys(&ClusterKeysRequest { compromised })
            .await?;
        // The other steps start only after the nodes have renewed, so they can't be tried yet.
        let keys = client.cluster_keys().await?.keys;
        if keys
            .iter()
            .any(|it| it.name == "node_ca" && it.state == Due)
        {
            ca::start_replacement(client, true, compromised).await?;
            actions.extend(tokens);
        }
        return dry_run::would(args.format, actions);
    }
    for action in actions {
        output::note(format!("will {}", shown(&action)));
    }
    confirm("Continue?", args.yes || !io::stdin().is_terminal())?;
    client
        .retire_keys(&ClusterKeysRequest { compromised })
        .await?;
    let outcome = delivery::report(client, args.format, async |result: &mut Value| {
        result["finished"] = json!(false);
        // New certificates can trigger an election, so retry requests that fail temporarily.
        let mut wait = Wait::new("the managers", None);
        wait.check_timeout = Duration::MAX;
        let mut finished_steps = 0;
        let rotating = wait.until(async |_| {
            let before = finished_steps;
            match rotate(client, compromised, result, &mut finished_steps).await {
                // After any progress, a failure starts a new outage with its own timeout.
                Err(failure) if failure.is_transient && finished_steps > before => Ok(None),
                outcome => outcome.map(Some),
            }
        });
        rotating.await
    });
    let resume = "repeat the `waxseal swarm rotate-keys` command with its flags to continue";
    outcome.await.map_err(|failure| match &failure.hint {
        Some(hint) => Failure {
            hint: Some(format!("{hint}; then {resume}")),
            ..failure
        },
        None => failure.hint(resume),
    })
}

/// Returns what the rotation will do, and who is affected.
fn preview(status: &ClusterKeys) -> Vec<String> {
    let mut actions = Vec::new();
    let mut add = |applies: bool, action: String| actions.extend(applies.then_some(action));
    add(
        status.continues,
        "continue an unfinished rotation".to_owned(),
    );
    for row in CREDENTIALS
        .iter()
        .filter(|credential| credential.method != Method::Operator)
    {
        let key = status.keys.iter().find(|key| key.name == row.name);
        let Some(key) = key.filter(|key| !status.continues || key.state != Replaced) else {
            continue;
        };
        let action = match (key.imported, row.effect) {
            (true, _) => format!("keep {}, because only you can replace it", row.noun),
            (false, "") => format!("replace {}", row.noun),
            (false, effect) => format!("replace {}; {effect}", row.noun),
        };
        add(true, action);
    }
    let offline = if status.compromised || status.node_ca_compromised {
        "cut off these nodes unless they reconnect within 10 minutes"
    } else {
        "wait for these offline nodes"
    };
    // Only a new CA for nodes waits for offline nodes or cuts them off.
    let keeps_ca = (status.keys.iter()).any(|key| key.name == "node_ca" && key.imported);
    let offline_nodes = if keeps_ca {
        &Vec::new()
    } else {
        &status.offline_nodes
    };
    for (names, action) in [
        (&status.users, "invalidate the contexts of these users"),
        (offline_nodes, offline),
        (
            &status.former_managers,
            "give new certificates and network keys to these former managers, unless you remove \
             them first",
        ),
    ] {
        add(!names.is_empty(), format!("{action}: {}", names.join(", ")));
    }
    let has_leaked = status.exposure.is_some() && !status.compromised;
    add(has_leaked, "perform only a routine rotation, although a former manager had the keys; add --compromised if they leaked".to_owned());
    add(
        true,
        "list the secrets and passwords that you must change yourself".to_owned(),
    );
    actions
}

async fn rotate(
    client: &Client,
    compromised: bool,
    result: &mut Value,
    finished_steps: &mut usize,
) -> Result<(), Failure> {
    let mut status = read(client).await?;
    for (index, row) in CREDENTIALS.iter().enumerate() {
        *finished_steps = index.max(*finished_steps);
        // Check before every step, because another manager may have lost trust in the meantime.
        if must_replace_user_ca(&status, client.is_local())? {
            output::line("replacing the CA for users")?;
            step(client, Method::UserCa, &Due, compromised, result).await?;
            status = read(client).await?;
        }
        // This request may end the client's access, so everything else must be checked first.
        if row.method == Method::UserCa {
            check_others(&status, row)?;
        }
        let Some(state) = state_of(&status, row).filter(|state| **state != Manual) else {
            continue;
        };
        if *state == Due {
            output::line(format!("replacing {}", row.noun))?;
        }
        step(client, row.method, state, compromised, result).await?;
        if row.method != Method::UserCa {
            status = read(client).await?;
        }
    }
    let is_left = |row: &&Credential| matches!(state_of(&status, row), Some(Staged | Manual));
    let left = CREDENTIALS.iter().filter(is_left).map(|it| it.advice);
    let mut left: Vec<_> = left.map(str::to_owned).collect();
    if !status.users.is_empty() {
        let users = status.users.join(", ");
        left.push(format!(
            "run `waxseal user context` on a manager for these users: {users}"
        ));
    }
    left.push("save the output of `waxseal audit key` and `waxseal audit checkpoint`".to_owned());
    left.push(
        "run `waxseal backup create FILE`, because earlier backups are out of date".to_owned(),
    );
    (result["finished"], result["next_steps"]) = (json!(true), json!(left));
    output::line("\nThe rotation has finished. Only you can take the remaining steps:\n")?;
    (left.iter()).try_for_each(|line| output::line(format!("  - {}", shown(line))))
}

/// Replaces a key if it is due, and waits for the effect even if an earlier run replaced it.
async fn step(
    client: &Client,
    method: Method,
    state: &ClusterKeyState,
    compromised: bool,
    result: &mut Value,
) -> Result<(), Failure> {
    let change = |change: KeyChange| client.change_secret_keys(&change).ignore();
    match (method, *state == Due) {
        (Method::NodeCa, is_due) => ca::replace_root(client, is_due, compromised).await?,
        (Method::ServiceRoot, _) => {
            let starts = *state == Due || (compromised && *state == Staged);
            identity::rotate::replace_root(client, starts, compromised).await?;
        }
        (Method::NetworkKeys, true) => {
            network::keys::rotate(client, false, WaitFlags::default()).await?;
        }
        (Method::NetworkKeys, false) => drop(network::keys::confirm(client, None).await?),
        (Method::UnlockKey, true) => keys::rotate_unlock_key(client, result).await?,
        (Method::UnlockKey, false) => {
            output::line("the unlock key was already replaced; store this key:\n")?;
            keys::show_unlock_key(client, result).await?;
            keys::warn_about_unlock(client).await;
        }
        (Method::JoinTokens, true) => {
            if compromised {
                join_token::revoke_all(client).await?;
            }
            for token in [Rotate::ManagerToken, Rotate::WorkerToken] {
                replace(client, &client.swarm().await?, token).await?;
            }
        }
        (Method::TokenKey, true) => client.rotate_jwt_key(&JwtRotateRequest::default()).await?,
        (Method::SealingKey, true) => {
            change(KeyChange {
                rotate_sealing_key: true,
                ..KeyChange::default()
            })
            .await?;
        }
        (Method::LoginKey, true) => {
            change(KeyChange {
                replace_next_login_key: true,
                ..KeyChange::default()
            })
            .await?;
        }
        (Method::AcmeKeys, true) => stage_account_keys(client).await?,
        (Method::AuditKeys, true) => client.rotate_audit_keys().await?,
        (Method::UserCa, true) => client.rotate_user_ca().await?,
        (Method::Automatic | Method::Operator, _) | (_, false) => {}
    }
    Ok(())
}

/// Returns true if a thief could use the CA for users to read the new keys as an administrator.
/// Fails if replacing that CA would end this client's own access.
fn must_replace_user_ca(status: &ClusterKeys, is_local: bool) -> Result<bool, Failure> {
    let has_leaked = leaked_key(status, "user_ca").is_some();
    if has_leaked && !is_local {
        let text = "the leaked CA for users must be replaced first, which would end your access";
        return Err(Failure::refused(text).hint("log in to a manager, and use its local socket"));
    }
    Ok(has_leaked)
}

/// Returns a key if the rotation treats it as leaked and hasn't replaced it yet.
fn leaked_key<'a>(status: &'a ClusterKeys, name: &str) -> Option<&'a ClusterKey> {
    let key = status.keys.iter().find(|key| key.name == name);
    key.filter(|key| status.compromised && (!status.continues || key.state != Replaced))
}

/// Fails if another key is still due, such as after a manager lost trust during the rotation.
fn check_others(status: &ClusterKeys, last: &Credential) -> Result<(), Failure> {
    let mut others = status.keys.iter().filter(|key| key.name != last.name);
    others.find(|key| key.state == Due).map_or(Ok(()), |key| {
        let text = format!(
            "the rotation is incomplete, because {} must still be replaced",
            key.name
        );
        Err(Failure::refused(text))
    })
}

fn state_of<'a>(status: &'a ClusterKeys, row: &Credential) -> Option<&'a ClusterKeyState> {
    let key = status.keys.iter().find(|key| key.name == row.name);
    key.map(|key| &key.state)
}

/// Reads the progress. The managers may briefly reject each other while their keys change.
async fn read(client: &Client) -> Result<ClusterKeys, Failure> {
    let wait = Wait::new("the managers", None);
    wait.until(async |_| Ok(Some(client.cluster_keys().await?)))
        .await
}

/// Warns if a former manager had keys that are still in use, or if the last backup is out of date.
/// The change has already succeeded, so failing to check is not an error.
pub(crate) async fn warn_about_keys(client: &Client) {
    let status = client.cluster_keys().await.unwrap_or_default();
    let exposure = "once that node is removed, run `waxseal swarm rotate-keys --compromised`";
    let when = if client.is_dry_run() {
        "after this change, "
    } else {
        ""
    };
    for (problem, fix) in [
        (status.exposure, exposure),
        (status.outdated_backup, "run `waxseal backup create FILE`"),
    ] {
        if let Some(problem) = problem {
            output::note(format!("warning: {when}{}; {fix}", shown(&problem)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leaked_ca_for_users_is_replaced_first_and_only_on_a_local_socket() {
        for (name, state, continues, compromised, is_first) in [
            ("user_ca", "replaced", false, true, true),
            ("user_ca", "due", true, true, true),
            ("user_ca", "replaced", true, true, false),
            ("user_ca", "due", true, false, false),
            ("node_ca", "due", true, true, false),
        ] {
            let keys = json!([{"name": name, "state": state}]);
            let status = json!({"keys": keys, "continues": continues, "compromised": compromised});
            let status: ClusterKeys = serde_json::from_value(status).unwrap();
            assert_eq!(must_replace_user_ca(&status, true).unwrap(), is_first);
            assert_eq!(must_replace_user_ca(&status, false).is_err(), is_first);
        }
    }
}
