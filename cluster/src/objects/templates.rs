//! Templates in services, secrets, and configs.

use std::fmt;

use waxseal_secrets::{Kind, Place, TEMPLATE_DRIVER, Template, TemplateError, has_actions};

use crate::{
    Refusal,
    objects::{ContainerSpec, Driver, Mount, mount},
};

/// A field that nodes expand as a template. Only its name is displayed, as its text may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TemplatedField<'a> {
    Env(&'a str),
    Hostname,
    /// A field of the mount with this target.
    Mount(&'a str),
}

impl fmt::Display for TemplatedField<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TemplatedField::Env(entry) => {
                let name = entry.split('=').next().unwrap_or_default();
                write!(f, "environment variable {}", name.escape_debug())
            }
            TemplatedField::Hostname => f.write_str("hostname"),
            TemplatedField::Mount(target) => write!(f, "mount {}", target.escape_debug()),
        }
    }
}

/// Returns the first container field that has an invalid template, along with the error.
pub(crate) fn find_invalid_template(container: &ContainerSpec) -> Option<(String, TemplateError)> {
    fields(container).find_map(|(field, text)| {
        let error = Template::parse(text.as_bytes(), Place::Field).err()?;
        Some((field.to_string(), error))
    })
}

/// Returns the fields that contain template actions.
fn fields(container: &ContainerSpec) -> impl Iterator<Item = (TemplatedField<'_>, &str)> {
    let env = container
        .env
        .iter()
        .map(|entry| (TemplatedField::Env(entry), entry.as_str()));
    let hostname = (TemplatedField::Hostname, container.hostname.as_str());
    let mounts = container.mounts.iter().flat_map(|mount| {
        templated_parts(mount).map(|part| (TemplatedField::Mount(&mount.target), part))
    });
    env.chain([hostname])
        .chain(mounts)
        .filter(|(_, text)| has_actions(text.as_bytes()))
}

/// Returns the fields of a mount that swarmkit expands.
fn templated_parts(mount: &Mount) -> impl Iterator<Item = &str> {
    let volume: Option<&mount::VolumeOptions> = mount.volume_options.as_ref();
    let labels = volume.into_iter().flat_map(|volume| volume.labels.values());
    let options = volume
        .and_then(|volume| volume.driver_config.as_ref())
        .into_iter()
        .flat_map(|driver| driver.options.values());
    [&mount.source, &mount.target]
        .into_iter()
        .chain(labels)
        .chain(options)
        .map(String::as_str)
}

/// Returns true if the templating driver marks a payload as a template.
pub(crate) fn is_template(driver: Option<&Driver>) -> bool {
    driver.is_some_and(|driver| driver.name == TEMPLATE_DRIVER)
}

/// Checks that nodes can expand a payload, if it is a template.
///
/// # Errors
/// Returns [`Refusal::Invalid`] with the line and the construct, but not the template text.
pub(crate) fn check_payload_template(
    kind: Kind,
    driver: Option<&Driver>,
    data: &[u8],
) -> Result<(), Refusal> {
    if !is_template(driver) {
        return Ok(());
    }
    match Template::parse(data, Place::Payload) {
        Ok(_) => Ok(()),
        Err(error) => Err(Refusal::invalid(format!(
            "the {kind} is not a valid template: {error}"
        ))),
    }
}
