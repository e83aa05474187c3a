//! Resolves a service's image to a digest before the service is created or updated.
//!
//! The digest ensures that every node runs the same image, and that an update detects a tag that
//! has been pushed again.

use serde::Deserialize;
use waxseal_api_types::docker::{self, ServiceSpec};
use waxseal_client::Client;
use waxseal_cluster::{ImageReference, plan::is_host_image};

use super::credentials::Credentials;
use crate::{
    failure::Failure,
    output::{note, shown},
};

/// Response of `GET /distribution/{image}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Description {
    descriptor: Descriptor,
    platforms: Option<Vec<Platform>>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
}

#[derive(Deserialize)]
#[serde(default)]
#[derive(Default)]
struct Platform {
    architecture: String,
    os: String,
}

/// Returns the spec's image, which is empty if the service has no container.
pub(super) fn from_spec(spec: &ServiceSpec) -> &str {
    let container = spec.task_template.container_spec.as_ref();
    container.map_or("", |container| container.image.as_str())
}

/// Adds the image's digest and platforms to a spec. If the lookup fails, the spec is sent without
/// them, and each node pulls the tag itself.
pub(super) async fn pin(
    client: &Client,
    spec: &mut ServiceSpec,
    credentials: Option<&Credentials>,
) {
    let image = from_spec(spec).to_owned();
    let Some(reference) = ImageReference::parse(&image) else {
        // The manager will reject the reference and report the reason.
        return;
    };
    if is_host_image(&image) || reference.digest.is_some() {
        return;
    }
    match describe(client, &image, credentials).await {
        Ok(found) => {
            let task = &mut spec.task_template;
            let container = task.container_spec.get_or_insert_default();
            container.image = reference.pinned(&found.descriptor.digest);
            let platforms = found.platforms.into_iter().flatten();
            let platforms = platforms.map(|on| docker::Platform {
                architecture: on.architecture,
                os: on.os,
            });
            task.placement.get_or_insert_default().platforms = platforms.collect();
        }
        Err(failure) => note(format!(
            "warning: failed to look up the digest of {}: {}; each node will pull the tag \
             independently, so nodes may run different versions of the image",
            shown(&image),
            shown(&failure.message)
        )),
    }
}

async fn describe(
    client: &Client,
    image: &str,
    credentials: Option<&Credentials>,
) -> Result<Description, Failure> {
    let path = format!("/distribution/{image}/json");
    let credentials = credentials.map(Credentials::header).transpose()?;
    Ok(client.get(&path).credentials(credentials).await?)
}
