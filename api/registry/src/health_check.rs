//! Reads the health check that an image's configuration defines.

use std::time::Duration;

use serde::Deserialize;
use waxseal_api::{RegistryError, read_json};
use waxseal_cluster::{objects::HealthConfig, plan::ServiceImage};

use crate::{
    error_text::sanitize_text,
    manifest::{self, MAX_CONFIG_BYTES},
    session::Session,
};

/// Maximum number of variants for one architecture. Real images have up to four.
const MAX_VARIANTS: usize = 8;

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

/// Returns the health check of each of the image's variants for a platform. Nodes don't report
/// their CPU's variant, so any of them could be the one that runs.
pub(crate) async fn read(
    session: &Session<'_>,
    repository: &str,
    reference: &str,
    wanted: &ServiceImage,
) -> Result<Vec<HealthConfig>, RegistryError> {
    let ServiceImage {
        os, architecture, ..
    } = wanted;
    let failed = |why: &str| RegistryError::Failed(format!("{repository}:{reference} {why}"));
    let top = manifest::fetch(session, repository, reference).await?;
    // A 32-bit ARM kernel calls itself `armv7l` or similar.
    let architecture = if architecture.starts_with("armv") {
        "arm"
    } else {
        architecture
    };
    let platforms = top.description.platforms.iter().flatten();
    let variants = platforms.zip(&top.manifests).filter(|(it, _)| {
        (it.os.is_empty() || it.os.eq_ignore_ascii_case(os))
            && (it.architecture.is_empty() || it.architecture == architecture)
    });
    let mut configs = Vec::from_iter(top.config.clone());
    for (_, digest) in variants {
        if configs.len() == MAX_VARIANTS {
            return Err(failed("has too many variants for the node's platform"));
        }
        let digest = digest
            .as_ref()
            .ok_or_else(|| failed("has an invalid index"))?;
        let config = manifest::fetch(session, repository, digest).await?.config;
        configs.push(config.ok_or_else(|| failed("lists a manifest without a configuration"))?);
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
    let time = |nanos: i64| Duration::from_nanos(nanos.try_into().ok()?).try_into().ok();
    let kind = check.test.first().map(|it| it.chars().take(16).collect());
    Ok(HealthConfig {
        test: kind.into_iter().collect(),
        interval: time(check.interval),
        timeout: time(check.timeout),
        retries: check.retries.max(0).try_into().unwrap_or(i32::MAX),
        ..HealthConfig::default()
    })
}
