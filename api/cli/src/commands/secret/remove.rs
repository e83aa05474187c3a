//! `waxseal secret rm` and `waxseal config rm`.

use waxseal_api_types::{
    docker::{PayloadSummary, Service},
    sources::PurgeRequest,
};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use super::{CONFIG, Kind, RemoveArgs, SECRET, origin::retained};
use crate::{
    commands::batch::Removal,
    failure::Failure,
    output::{self, decode_response, shown, until},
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
    let check = async |name: &str| check_unused(client, kind, name).await;
    let outcome = Removal { action, dry_run }
        .delete(client, kind.route, &args.names, check)
        .await;
    if args.dry_run {
        return outcome;
    }
    let is_given = |name: &str| args.names.iter().any(|it| it.eq_ignore_ascii_case(name));
    for value in retained(client, kind).await.unwrap_or_default() {
        if is_given(&value.name) || before.iter().all(|it| it.name != value.name) {
            let name = shell_word(&value.name);
            output::note(format!(
                "{name}: the value is retained until {}; to erase it now, run `waxseal \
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
    let check = async |name: &str| {
        let is_retained = retained(client, kind)
            .await?
            .iter()
            .any(|value| value.name.eq_ignore_ascii_case(name));
        if retained_only && !is_retained {
            return Err(Failure::refused(format!("retained value {name} not found")));
        }
        if is_retained {
            let secrets = client.secrets().await?;
            if retained_only
                || !secrets
                    .iter()
                    .any(|summary| summary.spec.name.eq_ignore_ascii_case(name))
            {
                return Ok(());
            }
        }
        check_unused(client, SECRET, name).await
    };
    let purge = async |name: &str| {
        let request = PurgeRequest {
            name: name.to_owned(),
            retained_only,
            is_config: kind == CONFIG,
        };
        Ok(client
            .post_ignoring_response("/waxseal/v1/secrets/purge", &request)
            .await?)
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
    Removal { action, dry_run }
        .each(&args.names, check, purge)
        .await
}

/// Fails if the object doesn't exist, or if a service uses it.
async fn check_unused(client: &Client, kind: Kind, name: &str) -> Result<(), Failure> {
    let object: PayloadSummary = client.get_one(kind.route, name).await?;
    // A service's summary doesn't include its configs.
    let services: Vec<Service> = decode_response(client.services().raw().await?)?;
    let uses_it = |service: &&Service| {
        let container = service.spec.task_template.container_spec.as_ref();
        container.is_some_and(|container| match kind.noun {
            "secret" => container.secrets.iter().any(|it| it.secret_id == object.id),
            _ => container.configs.iter().any(|it| it.config_id == object.id),
        })
    };
    let users = services.iter().filter(uses_it);
    let users: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
    if users.is_empty() {
        return Ok(());
    }
    let (noun, users) = (kind.noun, users.join(", "));
    Err(
        Failure::refused(format!("{noun} {name} is in use by {users}")).hint(format!(
            "remove it first with `waxseal service update --{noun}-rm`"
        )),
    )
}
