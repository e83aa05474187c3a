//! Reads the health check that an image's configuration defines.

use std::time::Duration;

use serde::Deserialize;
use waxseal_api::{Platform, RegistryError, read_json};
use waxseal_cluster::{objects::HealthConfig, plan::ServiceImage};

use crate::{
    error_text::sanitize_text,
    manifest::{self, MAX_CONFIG_BYTES},
    session::Session,
};

/// Maximum number of manifests to read for one image. Real images need up to five.
const MAX_MANIFESTS: usize = 12;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Image {
    config: Config,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    healthcheck: Check,
}

/// Times are in nanoseconds.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Check {
    test: Vec<Box<str>>,
    interval: i64,
    timeout: i64,
    retries: i64,
}

/// Returns the health check of each image variant that suits a platform best. Nodes don't report
/// their CPU variant, such as `v7`, so a node could run any of these image variants.
pub(crate) async fn read(
    session: &Session<'_>,
    repository: &str,
    reference: &str,
    wanted: &ServiceImage,
) -> Result<Vec<HealthConfig>, RegistryError> {
    let failed = |why: &str| RegistryError::Failed(format!("{repository}:{reference} {why}"));
    // An index can list other indexes.
    let (mut references, mut configs) = (vec![reference.to_owned()], Vec::new());
    let mut fetched = 0;
    while let Some(next) = references.get(fetched) {
        fetched += 1;
        let parsed = match manifest::fetch(session, repository, next).await {
            // A copy of an image can keep the original index but omit some platforms.
            Err(RegistryError::NotFound(_)) if fetched > 1 => continue,
            parsed => parsed?,
        };
        configs.extend(parsed.config);
        let platforms = parsed.description.platforms.iter().flatten();
        let ranks: Vec<_> = platforms.map(|platform| rank(platform, wanted)).collect();
        let best = ranks.iter().flatten().min();
        let entries = ranks.iter().zip(parsed.manifests);
        for (_, digest) in entries.filter(|(it, _)| it.is_some() && it.as_ref() == best) {
            references.push(digest.ok_or_else(|| failed("has an invalid index"))?);
        }
        if references.len() > MAX_MANIFESTS {
            return Err(failed("has too many variants for the node's platform"));
        }
    }
    if configs.is_empty() {
        return Err(failed("has no configuration for the node's platform"));
    }
    let mut checks = Vec::new();
    for digest in configs {
        let path = format!("/v2/{repository}/blobs/{digest}");
        let (_, content) = session.get(&path, "", MAX_CONFIG_BYTES).await?;
        if manifest::digest_like(&digest, &content) != digest {
            return Err(failed("has a configuration that doesn't match its digest"));
        }
        checks.push(parse(&content)?);
    }
    Ok(checks)
}

/// Ranks an index entry as an engine does, or returns `None` if the node can't run it. The node's
/// own architecture comes first, then its 32-bit predecessor (`Only` in containerd's `platforms`
/// package), and then an entry that doesn't name an architecture.
fn rank(entry: &Platform, node: &ServiceImage) -> Option<u8> {
    let rank = match (
        normalize(&node.architecture),
        normalize(&entry.architecture),
    ) {
        (_, "") => 2,
        ("amd64", "386") | ("arm64", "arm") => 1,
        (own, offered) if own.eq_ignore_ascii_case(offered) => 0,
        _ => return None,
    };
    (entry.os.is_empty() || entry.os.eq_ignore_ascii_case(&node.os)).then_some(rank)
}

/// Converts a kernel's name for an architecture to the name that images use.
fn normalize(architecture: &str) -> &str {
    match architecture {
        "x86_64" | "x86-64" => "amd64",
        "i386" | "i686" => "386",
        "aarch64" | "arm64" => "arm64",
        "loongarch64" => "loong64",
        name if name.starts_with("arm") => "arm",
        name => name,
    }
}

/// Parses an image's configuration. Only the first word of the test is kept, such as `CMD` or
/// `NONE`, because the command could contain a password.
pub(crate) fn parse(content: &[u8]) -> Result<HealthConfig, RegistryError> {
    let image: Image = read_json(content).map_err(|error| {
        let error = sanitize_text(&error.to_string());
        RegistryError::Failed(format!(
            "failed to parse the image's configuration: {error}"
        ))
    })?;
    let check = image.config.healthcheck;
    let time = |nanos: i64| {
        let nanos = nanos.try_into().ok().filter(|nanos| *nanos != 0)?;
        Duration::from_nanos(nanos).try_into().ok()
    };
    let kind = check.test.first().map(|it| it.chars().take(16).collect());
    Ok(HealthConfig {
        test: kind.into_iter().collect(),
        interval: time(check.interval),
        timeout: time(check.timeout),
        retries: check.retries.max(0).try_into().unwrap_or(i32::MAX),
        ..HealthConfig::default()
    })
}
