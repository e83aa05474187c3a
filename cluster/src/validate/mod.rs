//! Validation of user-supplied specs. Messages match Docker Engine's where it has the same rule.

mod cluster;
mod network;
mod service;

use waxseal_secrets::{Kind, check_driver, check_labels, check_name, check_payload};

pub use cluster::validate_cluster_spec;
pub use network::validate_network_spec;
pub use service::validate_service_spec;

use crate::{
    Refusal,
    objects::{
        Annotations, ConfigSpec, Driver, SecretSpec, names::name_of,
        templates::check_payload_template,
    },
};

/// Validates the name and labels of a secret or config.
///
/// # Errors
/// Returns [`Refusal::Invalid`] for the first problem found.
pub fn validate_annotations(annotations: Option<&Annotations>) -> Result<(), Refusal> {
    check_name(name_of(annotations))?;
    check_labels(labels_of(annotations))?;
    Ok(())
}

/// Validates the spec of a new secret.
///
/// # Errors
/// Returns [`Refusal::Invalid`] for the first problem found.
pub fn validate_secret_spec(spec: &SecretSpec) -> Result<(), Refusal> {
    let (annotations, templating) = (spec.annotations.as_ref(), spec.templating.as_deref());
    let driver = spec.driver.as_deref();
    validate_payload(Kind::Secret, annotations, driver, templating, &spec.data)?;
    check_payload_template(Kind::Secret, templating, &spec.data)
}

/// Validates the spec of a new config.
///
/// # Errors
/// Returns [`Refusal::Invalid`] for the first problem found.
pub fn validate_config_spec(spec: &ConfigSpec) -> Result<(), Refusal> {
    let (annotations, templating) = (spec.annotations.as_ref(), spec.templating.as_deref());
    validate_payload(Kind::Config, annotations, None, templating, &spec.data)?;
    check_payload_template(Kind::Config, templating, &spec.data)
}

/// Checks a new secret or config, except for its template syntax. Newer releases support more
/// template features, and all managers must get the same result when they apply a command.
pub(crate) fn validate_payload(
    kind: Kind,
    annotations: Option<&Annotations>,
    driver: Option<&Driver>,
    templating: Option<&Driver>,
    data: &[u8],
) -> Result<(), Refusal> {
    validate_annotations(annotations)?;
    check_driver(kind, driver_name(driver), driver_name(templating))?;
    Ok(check_payload(kind, data.len())?)
}

pub(crate) fn labels_of(annotations: Option<&Annotations>) -> impl Iterator<Item = (&str, &str)> {
    annotations
        .into_iter()
        .flat_map(|annotations| &annotations.labels)
        .map(|(key, value)| (key.as_str(), value.as_str()))
}

fn driver_name(driver: Option<&Driver>) -> Option<&str> {
    driver.map(|driver| driver.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::annotations;

    #[test]
    fn secrets_need_a_name_data_and_a_named_driver() {
        let texts = |spec: &SecretSpec| validate_secret_spec(spec).unwrap_err().to_string();
        // The name error comes first, as in Docker Engine.
        assert_eq!(texts(&SecretSpec::default()), "name must be provided");
        let mut spec = SecretSpec {
            annotations: annotations("db"),
            ..SecretSpec::default()
        };
        assert_eq!(
            texts(&spec),
            "secret data must be larger than 0 and less than 512000 bytes"
        );
        spec.driver = Some(Box::default());
        assert_eq!(texts(&spec), "secret driver must have a name");
    }

    #[test]
    fn payloads_are_parsed_only_with_a_template_driver() {
        let spec = |data: &str, driver: &str| ConfigSpec {
            annotations: annotations("app"),
            data: data.into(),
            templating: Some(Box::new(Driver {
                name: driver.into(),
                ..Driver::default()
            })),
        };
        let refused = |data: &str, driver: &str| {
            validate_config_spec(&spec(data, driver))
                .unwrap_err()
                .to_string()
        };
        assert!(refused("a", "jinja").contains("driver jinja is not available"));
        let text = refused("hunter2\n{{ range .Service.Labels }}{{ end }}", "golang");
        assert!(
            text.contains("line 2: templates don't support `range`"),
            "{text}"
        );
        let mut secret = SecretSpec {
            annotations: annotations("db"),
            data: b"hunter2 {{ hunter2 }}".to_vec(),
            templating: spec("", "golang").templating,
            ..SecretSpec::default()
        };
        let text = validate_secret_spec(&secret).unwrap_err().to_string();
        assert!(text.contains("line 1: unknown function"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
        // Newer versions may support more syntax, so a template that was accepted is always
        // applied.
        let (name, templating) = (secret.annotations.as_ref(), secret.templating.as_deref());
        let applied = validate_payload(Kind::Secret, name, None, templating, &secret.data);
        assert_eq!(applied, Ok(()));
        // Without a template driver, braces are just data.
        secret.templating = None;
        assert_eq!(validate_secret_spec(&secret), Ok(()));
        let good = spec("{{ .Task.Slot }}", "golang");
        assert_eq!(validate_config_spec(&good), Ok(()));
    }
}
