//! `waxseal secret rm` and `waxseal config rm`.

use waxseal_api_types::sources::PurgeRequest;
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use super::{CONFIG, Kind, RemoveArgs, origin::retained};
use crate::{
    commands::batch::Removal,
    failure::Failure,
    output::{self, shown, until},
};

/// Removes secrets or configs, and points out the ones whose values are retained.
pub(super) async fn run(client: &Client, kind: Kind, args: &RemoveArgs) -> Result<(), Failure> {
    if args.retained {
        return purge(client, kind, args).await;
    }
    let action = if kind == CONFIG {
        ["remove config", "removed config"]
    } else {
        ["remove secret", "removed secret"]
    };
    let dry_run = args.dry_run;
    // The arguments can be IDs, which can't be resolved after the removal.
    let before = retained(client, kind).await.unwrap_or_default();
    let outcome = Removal { action, dry_run }
        .each(&args.names, |name| client.remove_payload(kind.api, name))
        .await;
    let is = if dry_run { "would be" } else { "is" };
    let is_given = |name: &str| args.names.iter().any(|it| it.eq_ignore_ascii_case(name));
    for value in retained(client, kind).await.unwrap_or_default() {
        if is_given(&value.name) || before.iter().all(|it| it.name != value.name) {
            let name = shell_word(&value.name);
            output::note(format!(
                "{name}: the value {is} retained until {}; to erase it now, run `waxseal \
                 {} rm --retained {name}`",
                shown(&until(&value.retained_until)),
                kind.noun
            ));
        }
    }
    outcome
}

/// Erases retained values and, without `--retained`, removes the secrets.
pub(super) async fn purge(client: &Client, kind: Kind, args: &RemoveArgs) -> Result<(), Failure> {
    let retained_only = args.retained;
    let purge = |name: &str| {
        client.purge(&PurgeRequest {
            name: name.to_owned(),
            retained_only,
            is_config: kind == CONFIG,
        })
    };
    let action = if retained_only {
        [
            "erase the retained values of",
            "erased the retained values of",
        ]
    } else {
        [
            "remove and erase all values of secret",
            "removed and erased all values of secret",
        ]
    };
    let dry_run = args.dry_run;
    Removal { action, dry_run }.each(&args.names, purge).await
}
