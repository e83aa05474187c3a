//! `waxseal source key`, and the Vault commands that let the cluster log in with that key.

use std::collections::BTreeSet;

use serde_json::json;
use waxseal_api_types::sources::{KeyChange, SecretKeys, Source, VaultSource};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format, shown},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command prints the key in PEM format. During a rotation, it prints the current key and then the
next one. To rotate the key without failed logins:

1. Run `waxseal source key --rotate`, and configure Vault to trust both keys.
2. Run `waxseal source key --activate`, and remove the previous key from Vault.

Both commands print the Vault commands for their step.")]
#[command(group = clap::ArgGroup::new("change").args(["rotate", "activate"]))]
pub(crate) struct KeyArgs {
    /// Generate the next key, which isn't used until you activate it
    #[arg(long)]
    rotate: bool,
    /// Start signing logins with the next key, and erase the current one
    #[arg(long, conflicts_with = "rotate")]
    activate: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn keys(client: &Client, args: KeyArgs) -> Result<(), Failure> {
    let keys = if args.rotate || args.activate {
        let change = KeyChange {
            rotate_login_key: args.rotate,
            activate_login_key: args.activate,
            ..KeyChange::default()
        };
        if args.dry_run {
            client.change_secret_keys(&change).ignore().await?;
            let action = if args.activate {
                "sign logins with the next key, and erase the current key"
            } else {
                "generate the next key"
            };
            return dry_run::would(args.format, [action]);
        }
        client.change_secret_keys(&change).await?
    } else {
        client.secret_keys().await?
    };
    let (current, next) = (&keys.login_key, &keys.next_login_key);
    let result = json!({"login_key": current, "next_login_key": next});
    args.format.print(&result, || {
        output::public_keys(&format!("{current}\n{next}"))
    })?;
    if args.rotate {
        output::note("\nThe first key still signs logins, and the second key is the next one.");
        explain_trust(client, &keys, "Configure Vault to trust both keys").await;
        output::note("To start using the next key, run `waxseal source key --activate`.");
    } else if args.activate {
        output::note("\nThe new key now signs logins, and the previous key was erased.");
        explain_trust(client, &keys, "Remove the previous key from Vault").await;
        output::note(
            "Run `waxseal backup create`, because earlier backups contain the previous key.",
        );
    }
    Ok(())
}

/// Prints the Vault commands for a source that logs in with a JWT.
pub(super) async fn explain_setup(client: &Client, source: &Source) {
    let Some(vault) = jwt_settings(source) else {
        return;
    };
    // The source has already been saved, so a failure here must not fail the command.
    let keys = client.secret_keys().await;
    let sources = client.sources().await;
    let (Ok(keys), Ok(sources)) = (keys, sources) else {
        return output::note(format!(
            "warning: can't show the Vault commands; to try again, run `waxseal source update {} \
             --jwt-role {}`",
            shell_word(&source.name),
            shell_word(&vault.role)
        ));
    };
    // Two addresses can lead to the same Vault cluster, so addresses aren't compared.
    let audiences: BTreeSet<&str> = sources
        .iter()
        .filter_map(jwt_settings)
        .filter(|source| source.auth_mount == vault.auth_mount && source.role == vault.role)
        .map(|source| source.jwt_audience.as_str())
        .chain([vault.jwt_audience.as_str()])
        .collect();
    let is_shared = audiences.len() > 1;
    let audiences: Vec<String> = audiences.into_iter().map(shell_word).collect();
    let audiences = audiences.join(",");
    let namespace = namespace_flag(vault);
    let [path, role, mount] = [&vault.auth_mount, &vault.role, &vault.mount].map(shell_word);
    output::note(format!(
        "
To let the cluster log in, run these commands as a Vault administrator. They replace the auth
method's configuration, so if auth/{path} has another purpose, choose a new path with --auth-mount.

    vault auth enable{namespace} -path={path} jwt
    {}
    vault write{namespace} auth/{path}/role/{role} role_type=jwt user_claim=sub \\
        bound_audiences={audiences} token_policies={role} token_ttl=10m

Then create a Vault policy named {role} that can read your paths: {mount}/data/PATH for KV version 2,
{mount}/PATH for KV version 1, or {mount}/static-creds/ROLE for a database.",
        trust_command(vault, &keys)
    ));
    if is_shared {
        output::note(format!(
            "\nwarning: another source also uses the role {role}. The last command replaces an \
             existing role's\naudiences and policies, so add the role's current policies to \
             token_policies."
        ));
    }
}

/// Prints the commands that make Vault trust exactly the keys that `waxseal source key` prints.
async fn explain_trust(client: &Client, keys: &SecretKeys, purpose: &str) {
    // The key has already changed, so a failure here must not fail the command.
    let Ok(sources) = client.sources().await else {
        return output::note(format!("{purpose}."));
    };
    let vaults = sources.iter().filter_map(jwt_settings);
    let steps = vaults.map(|it| (shown(&it.addresses.join(", ")), trust_command(it, keys)));
    for (addresses, command) in steps.collect::<BTreeSet<_>>() {
        output::note(format!("{purpose} at {addresses}:\n\n    {command}\n"));
    }
}

/// Vault rejects concatenated PEM keys, so each key gets its own argument. The keys are
/// part of the command, because a nested `waxseal` command could reach a different cluster.
fn trust_command(vault: &VaultSource, keys: &SecretKeys) -> String {
    let mut command = format!(
        "vault write{} auth/{}/config bound_issuer={}",
        namespace_flag(vault),
        shell_word(&vault.auth_mount),
        shell_word(&vault.jwt_issuer)
    );
    for key in [&keys.login_key, &keys.next_login_key] {
        if !key.is_empty() {
            // PEM lines can't be indented.
            let lines: Vec<String> = key.lines().map(shown).collect();
            command.push_str(" \\\n        jwt_validation_pubkeys='");
            command.push_str(&lines.join("\n").replace('\'', "'\\''"));
            command.push('\'');
        }
    }
    command
}

fn jwt_settings(source: &Source) -> Option<&VaultSource> {
    source.vault.as_ref().filter(|vault| vault.auth == "jwt")
}

fn namespace_flag(vault: &VaultSource) -> String {
    match vault.namespace.as_str() {
        "" => String::new(),
        namespace => format!(" -namespace={}", shell_word(namespace)),
    }
}
