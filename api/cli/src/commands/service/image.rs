//! Looks up the digest of a service's image before the service is created or changed.
//!
//! With the digest every node runs the same image, and a tag that was pushed again counts as a
//! change of the service.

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

/// The manager's description of an image.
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

/// Adds digest and platforms of the image to a specification. If the registry does not answer, the
/// service is sent without them, and the nodes pull the tag themselves.
pub(super) async fn pin(client: &Client, spec: &mut Value, credentials: Option<&Credentials>) {
    let image = spec.pointer("/TaskTemplate/ContainerSpec/Image");
    let image = image.and_then(Value::as_str).unwrap_or_default().to_owned();
    let Some(reference) = ImageReference::parse(&image) else {
        // The manager refuses it with the reason.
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
            "warning: the digest of {} could not be looked up: {}; each node pulls the tag by \
             itself, so they may run different versions of the image",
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
