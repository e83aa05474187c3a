//! Limits the size of a node's self-reported description and makes it safe to print.

use std::{collections::BTreeMap, net::IpAddr};

use tonic::Status;
use waxseal_cluster::objects::{
    AdvertisedAddresses, EngineDescription, GenericResource, NodeDescription,
    generic_resource::Resource,
};
use waxseal_wire::clean_name;

/// Maximum size of a node description, both as received and as stored. A Docker Engine's
/// description is about 2 KiB.
const MAX_DESCRIPTION_BYTES: usize = 64 * 1024;

/// Prepares a description for storage. Escapes control characters in all names, because clients and
/// events print them verbatim.
///
/// # Errors
/// Returns `InvalidArgument` if the description is too large.
pub(super) fn sanitize(
    description: Option<NodeDescription>,
) -> Result<Option<NodeDescription>, Status> {
    let Some(mut description) = description else {
        return Ok(None);
    };
    check_size(&description)?;
    clean_name(&mut description.hostname);
    if let Some(platform) = &mut description.platform {
        clean_name(&mut platform.architecture);
        clean_name(&mut platform.os);
    }
    if let Some(resources) = &mut description.resources {
        resources.generic.iter_mut().for_each(clean_generic);
    }
    if let Some(engine) = &mut description.engine {
        clean_engine(engine);
    }
    // Check again, because escaping makes the text longer.
    check_size(&description)?;
    Ok(Some(description))
}

/// Returns the addresses in their canonical form, or `None` if the node's isn't an IP address.
pub(super) fn sanitize_addresses(reported: &AdvertisedAddresses) -> Option<AdvertisedAddresses> {
    let clean = |text: &str| {
        let address = text.parse::<IpAddr>().ok()?.to_canonical();
        (!address.is_unspecified()).then(|| address.to_string())
    };
    let node = clean(&reported.node)?;
    let engine = clean(&reported.engine).filter(|engine| *engine != node);
    let engine = engine.unwrap_or_default();
    Some(AdvertisedAddresses { node, engine })
}

fn clean_generic(resource: &mut GenericResource) {
    match &mut resource.resource {
        Some(Resource::NamedResourceSpec(named)) => {
            clean_name(&mut named.kind);
            clean_name(&mut named.value);
        }
        Some(Resource::DiscreteResourceSpec(discrete)) => clean_name(&mut discrete.kind),
        None => {}
    }
}

fn clean_engine(engine: &mut EngineDescription) {
    clean_name(&mut engine.engine_version);
    for plugin in &mut engine.plugins {
        clean_name(&mut plugin.r#type);
        clean_name(&mut plugin.name);
    }
    let labels = std::mem::take(&mut engine.labels).into_iter();
    let cleaned = labels.map(|(mut key, mut value)| {
        clean_name(&mut key);
        clean_name(&mut value);
        (key, value)
    });
    engine.labels = cleaned.collect::<BTreeMap<_, _>>();
}

fn check_size(description: &NodeDescription) -> Result<(), Status> {
    let bytes = prost::Message::encoded_len(description);
    if bytes > MAX_DESCRIPTION_BYTES {
        return Err(Status::invalid_argument(format!(
            "the node description is {bytes} bytes, which exceeds the limit of \
             {MAX_DESCRIPTION_BYTES}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use waxseal_cluster::objects::{
        Platform, PluginDescription, Resources,
        generic_resources::{discrete, named},
    };

    use super::*;

    fn of_host(hostname: &str) -> Option<NodeDescription> {
        Some(NodeDescription {
            hostname: hostname.into(),
            ..NodeDescription::default()
        })
    }

    #[test]
    fn large_descriptions_are_refused_before_and_after_escaping() {
        for hostname in ["h".repeat(MAX_DESCRIPTION_BYTES), "\x1b".repeat(20_000)] {
            let refused = sanitize(of_host(&hostname)).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument);
        }
        assert!(sanitize(of_host(&"h".repeat(20_000))).is_ok());
    }

    #[test]
    fn control_characters_are_escaped() {
        let evil = || "x\x1b]0;y\x07\nz\u{202e}".to_owned();
        let plugin = PluginDescription {
            r#type: evil(),
            name: evil(),
        };
        let description = NodeDescription {
            hostname: evil(),
            platform: Some(Platform {
                architecture: evil(),
                os: evil(),
            }),
            resources: Some(Resources {
                generic: vec![named(&evil(), &evil()), discrete(&evil(), 1)],
                ..Resources::default()
            }),
            engine: Some(EngineDescription {
                engine_version: evil(),
                labels: BTreeMap::from([(evil(), evil())]),
                plugins: vec![plugin],
            }),
            ..NodeDescription::default()
        };
        let kept = sanitize(Some(description)).unwrap().unwrap();
        let engine = kept.engine.unwrap();
        let platform = kept.platform.unwrap();
        let shown = r"x\u{1b}]0;y\u{7}\nz\u{202e}";
        let labels = engine
            .labels
            .into_iter()
            .flat_map(|(key, value)| [key, value]);
        let all = [
            kept.hostname,
            platform.architecture,
            platform.os,
            engine.engine_version,
        ]
        .into_iter()
        .chain(
            engine
                .plugins
                .into_iter()
                .flat_map(|plugin| [plugin.r#type, plugin.name]),
        )
        .chain(labels);
        assert_eq!(all.collect::<Vec<_>>(), vec![shown; 8]);
        let generic = kept.resources.unwrap().generic;
        assert_eq!(generic, [named(shown, shown), discrete(shown, 1)]);
    }
}
