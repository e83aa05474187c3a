//! Resolves a service's image to a digest before the service is created or updated.
//!
//! The digest ensures that every node runs the same image, and that an update detects a tag that
//! has been pushed again.

use serde::Deserialize;
use serde_json::{Value, json};
use waxseal_client::Client;
use waxseal_cluster::{ImageReference, plan::is_host_image};

use super::credentials::Credentials;
use crate::{
    failure::Failure,
    objects::part,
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

/// Adds the image's digest and platforms to a spec. If the lookup fails, the spec is sent without
/// them, and each node pulls the tag itself.
pub(super) async fn pin(client: &Client, spec: &mut Value, credentials: Option<&Credentials>) {
    let image = spec.pointer("/TaskTemplate/ContainerSpec/Image");
    let image = image.and_then(Value::as_str).unwrap_or_default().to_owned();
    let Some(reference) = ImageReference::parse(&image) else {
        // The manager will reject the reference and report the reason.
        return;
    };
    if is_host_image(&image) || reference.digest.is_some() {
        return;
    }
    match describe(client, &image, credentials).await {
        Ok(found) => {
            let container = part(spec, &["TaskTemplate", "ContainerSpec"]);
            container["Image"] = json!(reference.pinned(&found.descriptor.digest));
            let platforms = found.platforms.unwrap_or_default();
            let platforms = platforms
                .iter()
                .map(|on| json!({"Architecture": on.architecture, "OS": on.os}));
            part(spec, &["TaskTemplate", "Placement"])["Platforms"] = platforms.collect();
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
    Ok(client.get_with(&path, credentials).await?)
}
