//! Registry requests from the CLI: image lookups before a service is created or updated, and
//! logins.
//!
//! Native tasks use the reserved image `host`, which is not in any registry. It has a fixed
//! descriptor so that the CLI continues without a warning.

use axum::{
    extract::{FromRequestParts, Path, State},
    response::Response,
};
use http::{StatusCode, request::Parts};
use schemars::JsonSchema;
use serde::Serialize;
use waxseal_cluster::{
    ImageReference, MAX_REGISTRY_AUTH_BYTES,
    access::{LocalRegistries, Scope},
    objects::{Service, ServiceSpec},
    plan::is_host_image,
};
use zeroize::Zeroizing;

use crate::{
    cluster::{ImageDescription, ImageDescriptor, RegistryCredentials, RegistryError},
    http::{
        error::ApiError,
        extract::{Json, Visible},
        respond,
        routes::{Extracted, HandlerInputs, Permission, Routes, doc},
        state::{Api, ApiState},
        version::ApiVersion,
    },
};

/// The registry credentials header. Its value is base64url-encoded JSON and is stored unchanged.
const REGISTRY_AUTH: &str = "x-registry-auth";
/// The suffix of a lookup path. The image name before it may contain slashes.
const SUFFIX: &str = "/json";
/// SHA-256 of the string `host`. An image pinned to this digest is still treated as `host`.
const HOST_DIGEST: &str = "sha256:4740ae6347b0172c01254ff55bae5aff5199f4446e7f6d643d40185b3f475145";
/// The length of the string `host`, reported as the manifest size.
const HOST_BYTES: u64 = 4;
/// The media type that clients expect. There is no actual manifest to pull.
const MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// The first API version in which clients look up digests themselves.
const CLIENTS_PIN_SINCE: ApiVersion = ApiVersion::new(30);
/// The number of hex digits in an image ID.
const ID_DIGITS: usize = 64;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/distribution/{*image}",
            Permission::LookUpImages,
            doc("Look up an image in its registry").returns::<ImageDescription>(),
            inspect,
        )
        .post(
            "/auth",
            Permission::Admin,
            doc("Check the credentials for a registry").returns::<Login>(),
            log_in,
        )
}

/// The registry credentials in the request, if any.
pub(crate) struct RegistryAuth(pub(crate) Option<Zeroizing<String>>);

impl<S: Send + Sync> FromRequestParts<S> for RegistryAuth {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<RegistryAuth, ApiError> {
        let Some(value) = parts.headers.get(REGISTRY_AUTH) else {
            return Ok(RegistryAuth(None));
        };
        let text = value.to_str().map_err(|_| {
            ApiError::bad_request(
                "invalid X-Registry-Auth header: the value contains unprintable characters",
            )
        })?;
        if text.len() > MAX_REGISTRY_AUTH_BYTES {
            return Err(ApiError::bad_request(format!(
                "the X-Registry-Auth header is {} bytes long, but the maximum is \
                 {MAX_REGISTRY_AUTH_BYTES}",
                text.len()
            )));
        }
        let auth = (!text.is_empty()).then(|| Zeroizing::new(text.to_owned()));
        Ok(RegistryAuth(auth))
    }
}

impl Extracted for RegistryAuth {
    fn describe(takes: &mut HandlerInputs) {
        takes.headers.push(REGISTRY_AUTH);
    }
}

async fn inspect(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Path(path): Path<String>,
    RegistryAuth(auth): RegistryAuth,
) -> Result<Response, ApiError> {
    let image = path
        .strip_suffix(SUFFIX)
        .filter(|image| !image.is_empty())
        .ok_or_else(ApiError::page_not_found)?;
    let local = check_lookup(&api, &scope, image).await?;
    if is_host_image(image) {
        return respond::ok(&host());
    }
    check_reference(image)?;
    let credentials = auth.map(|text| RegistryCredentials::from_header(&text));
    let described =
        api.registry
            .describe_image(image.to_owned(), credentials.unwrap_or_default(), local);
    respond::ok(&described.await.map_err(registry_api_error)?)
}

/// Checks that a client may make this node look up an image in a registry. Returns the registries
/// that the lookup may reach at local addresses.
async fn check_lookup(api: &Api, scope: &Scope, image: &str) -> Result<LocalRegistries, ApiError> {
    if *scope == Scope::All {
        return Ok(LocalRegistries::Any);
    }
    let checked = api.read(|state| {
        state.check_image_lookup(scope, image)?;
        Ok(state.local_registries(scope))
    });
    checked.await?
}

/// Returns the registry that a spec's image is pulled from.
pub(crate) fn registry_of(spec: &ServiceSpec) -> Option<&str> {
    let image = &spec.task.as_ref()?.container.as_ref()?.image;
    Some(ImageReference::parse(image)?.registry())
}

/// Keeps a deployer from pointing a service at a local address, because engines pull from any
/// address. The service that is being `updated` may keep its registry.
pub(crate) async fn check_registry(
    api: &Api,
    scope: &Scope,
    spec: &ServiceSpec,
    updated: Option<&str>,
) -> Result<(), ApiError> {
    let Some(registry) = registry_of(spec).filter(|_| *scope != Scope::All) else {
        return Ok(());
    };
    if let Some(input) = updated {
        let old = api.find_visible::<Service>(scope, "service", input).await?;
        if old.spec.as_ref().and_then(registry_of) == Some(registry) {
            return Ok(());
        }
    }
    let local = api.read(|state| state.local_registries(scope)).await?;
    let checked = api.registry.check_address(registry.to_owned(), local).await;
    checked.map_err(|error| ApiError::denied(error.to_string()))
}

/// Pins the image to its digest for older clients, which don't look it up themselves. Returns a
/// warning if the lookup fails, because each node then resolves the image independently.
pub(crate) async fn pin_image(
    api: &Api,
    scope: &Scope,
    version: ApiVersion,
    spec: &mut ServiceSpec,
    auth: Option<&str>,
) -> Option<String> {
    let container = spec.task.as_mut()?.container.as_mut()?;
    let image = container.image.clone();
    let reference = ImageReference::parse(&image).filter(|reference| reference.digest.is_none())?;
    if version >= CLIENTS_PIN_SINCE || is_host_image(&image) {
        return None;
    }
    // If the image isn't allowed, the command reports that.
    let local = check_lookup(api, scope, &image).await.ok()?;
    let credentials = RegistryCredentials::from_header(auth.unwrap_or_default());
    match api
        .registry
        .describe_image(image.clone(), credentials, local)
        .await
    {
        Ok(found) => {
            container.image = reference.pinned(&found.descriptor.digest);
            None
        }
        Err(_) => Some(format!(
            "image {image} could not be accessed on a registry to record\nits digest. Each node \
             will access {image} independently,\npossibly leading to different nodes running \
             different\nversions of the image.\n"
        )),
    }
}

/// Validates an image reference. The error messages match Docker Engine's.
fn check_reference(image: &str) -> Result<(), ApiError> {
    if ImageReference::parse(image).is_some() {
        return Ok(());
    }
    if image.len() == ID_DIGITS && image.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(ApiError::internal("no manifest found for full image ID"));
    }
    let has_upper = ImageReference::parse(&image.to_ascii_lowercase()).is_some();
    Err(ApiError::bad_request(if has_upper {
        "invalid reference format: repository name must be lowercase"
    } else {
        "invalid reference format"
    }))
}

/// Describes the `host` image. It lists no platforms, because clients turn platforms into placement
/// constraints and native tasks can run on any node.
fn host() -> ImageDescription {
    ImageDescription {
        descriptor: ImageDescriptor {
            media_type: MEDIA_TYPE.to_owned(),
            digest: HOST_DIGEST.to_owned(),
            size: HOST_BYTES,
        },
        platforms: Some(Vec::new()),
    }
}

/// `AuthenticateOKBody`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Login {
    identity_token: String,
    status: &'static str,
}

async fn log_in(
    State(api): State<ApiState>,
    Json(credentials): Json<RegistryCredentials>,
) -> Result<Response, ApiError> {
    let accepted = api.registry.log_in(credentials.normalized());
    let token = accepted.await.map_err(registry_api_error)?;
    respond::ok(&Login {
        identity_token: token,
        status: "Login Succeeded",
    })
}

fn registry_api_error(error: RegistryError) -> ApiError {
    let status = match &error {
        RegistryError::NotFound(_) => StatusCode::NOT_FOUND,
        RegistryError::Unauthorized(_) => StatusCode::UNAUTHORIZED,
        RegistryError::Denied(_) => StatusCode::FORBIDDEN,
        RegistryError::TooManyRequests(_) => StatusCode::TOO_MANY_REQUESTS,
        RegistryError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        RegistryError::RetryAfter(error, _) => return registry_api_error(*error.clone()),
    };
    ApiError::new(status, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_references_are_refused_with_the_engines_text() {
        let id = "0".repeat(ID_DIGITS);
        for (image, status, text) in [
            ("Bad", StatusCode::BAD_REQUEST, "must be lowercase"),
            ("a:b:c", StatusCode::BAD_REQUEST, "invalid reference format"),
            (&id, StatusCode::INTERNAL_SERVER_ERROR, "full image ID"),
        ] {
            let error = check_reference(image).unwrap_err();
            assert_eq!(error.status, status, "{image}");
            assert!(error.message.ends_with(text), "{}", error.message);
        }
        assert_eq!(check_reference("r.example:5000/a/b:1"), Ok(()));
    }

    #[test]
    fn the_host_has_a_fixed_descriptor() {
        assert!(is_host_image(&format!("host:latest@{HOST_DIGEST}")));
    }
}
