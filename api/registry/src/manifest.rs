//! Reads image manifests to find an image's digest and supported platforms.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, Visitor},
};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use waxseal_api::{ImageDescription, ImageDescriptor, Platform, RegistryError, read_json};
use waxseal_cluster::ImageReference;

use crate::{error_text::sanitize_text, session::Session};

const MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const MANIFEST_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MEDIA_TYPES: [&str; 4] = [MANIFEST, MANIFEST_LIST, OCI_MANIFEST, OCI_INDEX];
/// The size limit that the Distribution specification recommends for registries.
const MAX_MANIFEST_BYTES: usize = 4 << 20;
/// Maximum size of an image config, which is typically a few KiB. If a config is larger, its
/// platform is not read.
pub(crate) const MAX_CONFIG_BYTES: usize = 4 << 20;
/// Maximum number of manifests in an index. Real images have a few dozen. Without this limit, an
/// index of empty entries would need 80 times its size in memory.
const MAX_ENTRIES: usize = 1024;

/// The parts of a manifest or index that are needed to find the platforms.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Manifest {
    media_type: String,
    config: Option<Config>,
    #[serde(deserialize_with = "limited_entries")]
    manifests: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    digest: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    media_type: String,
    digest: String,
    platform: Platform,
}

/// A verified manifest or index. Its digests are safe to use in URLs.
pub(crate) struct Parsed {
    /// The manifest's own digest, and the platforms that an index lists.
    pub(crate) description: ImageDescription,
    /// The digest of the image's configuration, unless this is an index.
    pub(crate) config: Option<String>,
    /// The manifest digest for each platform, or `None` where the digest is invalid.
    pub(crate) manifests: Vec<Option<String>>,
}

fn limited_entries<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<Entry>, D::Error> {
    struct Entries;
    impl<'de> Visitor<'de> for Entries {
        type Value = Vec<Entry>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a sequence")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<Entry>, A::Error> {
            let mut entries = Vec::new();
            while let Some(entry) = list.next_element()? {
                if entries.len() == MAX_ENTRIES {
                    let text = format!("it lists more than {MAX_ENTRIES} manifests");
                    return Err(de::Error::custom(text));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }
    list.deserialize_seq(Entries)
}

/// Looks up the image with this tag or digest.
pub(crate) async fn describe(
    session: &Session<'_>,
    repository: &str,
    reference: &str,
) -> Result<ImageDescription, RegistryError> {
    let Parsed {
        mut description,
        config,
        ..
    } = fetch(session, repository, reference).await?;
    if let Some(digest) = config {
        let platform = platform(session, repository, &digest).await;
        description.platforms = platform.map(|platform| vec![platform]);
    }
    Ok(description)
}

/// Downloads the manifest or index with this tag or digest.
pub(crate) async fn fetch(
    session: &Session<'_>,
    repository: &str,
    reference: &str,
) -> Result<Parsed, RegistryError> {
    let accept = MEDIA_TYPES.join(", ");
    let path = format!("/v2/{repository}/manifests/{reference}");
    let (served_as, content) = session.get(&path, &accept, MAX_MANIFEST_BYTES).await?;
    parse(&content, served_as, repository, reference)
}

/// Hashes content with the algorithm that a reference names, or else with SHA-256.
pub(crate) fn digest_like(reference: &str, content: &[u8]) -> String {
    match reference.split_once(':') {
        Some(("sha384", _)) => format!("sha384:{}", hex::encode(Sha384::digest(content))),
        Some(("sha512", _)) => format!("sha512:{}", hex::encode(Sha512::digest(content))),
        _ => format!("sha256:{}", hex::encode(Sha256::digest(content))),
    }
}

/// Verifies and parses a manifest or an index.
pub(crate) fn parse(
    content: &[u8],
    served_as: String,
    repository: &str,
    reference: &str,
) -> Result<Parsed, RegistryError> {
    let digest = digest_like(reference, content);
    // A tag can't contain a colon.
    if reference.contains(':') && reference != digest {
        return Err(RegistryError::Failed(format!(
            "manifest verification failed for digest {reference}: the registry serves {digest}"
        )));
    }
    let manifest: Manifest = read_json(content).map_err(|error| {
        let error = sanitize_text(&error.to_string());
        RegistryError::Failed(format!(
            "failed to parse the manifest of {repository}:{reference}: {error}"
        ))
    })?;
    let media_type = if manifest.media_type.is_empty() {
        served_as
    } else {
        manifest.media_type.clone()
    };
    if !MEDIA_TYPES.contains(&media_type.as_str()) {
        let shown: String = media_type
            .chars()
            .filter(|c| !c.is_control())
            .take(128)
            .collect();
        return Err(RegistryError::Failed(format!(
            "the manifest of {repository}:{reference} has media type {shown}, which Docker Engine \
             no longer supports"
        )));
    }
    // The digest becomes part of a URL, so it must not be a path such as `../../other`.
    let is_digest = |digest: &String| ImageReference::parse(&format!("a@{digest}")).is_some();
    let entries = manifest.manifests.into_iter();
    let (platforms, manifests): (Vec<_>, _) = entries
        // The OCI image specification requires clients to tolerate entries of unknown types.
        .filter(|entry| entry.media_type.is_empty() || MEDIA_TYPES.contains(&&*entry.media_type))
        .map(|entry| (entry.platform, Some(entry.digest).filter(is_digest)))
        .unzip();
    let config = manifest.config.map(|config| config.digest);
    let config = config.filter(|digest| platforms.is_empty() && is_digest(digest));
    let description = ImageDescription {
        descriptor: ImageDescriptor {
            media_type,
            digest,
            size: content.len() as u64,
        },
        platforms: (!platforms.is_empty()).then_some(platforms),
    };
    Ok(Parsed {
        description,
        config,
        manifests,
    })
}

/// Returns `None` if the platform is unknown, since the image can still be deployed.
async fn platform(session: &Session<'_>, repository: &str, digest: &str) -> Option<Platform> {
    let path = format!("/v2/{repository}/blobs/{digest}");
    let (_, config) = session.get(&path, "", MAX_CONFIG_BYTES).await.ok()?;
    let platform: Platform = read_json(&config).ok()?;
    let is_known = !platform.os.is_empty() || !platform.architecture.is_empty();
    is_known.then_some(platform)
}
