//! Secrets and configs as JSON.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use waxseal_cluster::objects;

use super::common::{
    AsBase64, Base64, Driver, Labels, Meta, annotations, driver_json, driver_object,
};

/// The label that shows the current version of a secret or config whose data has changed.
pub(crate) const VERSION_LABEL: &str = "waxseal.version";

/// The fields of a stored secret or config that clients may see.
pub(crate) struct PayloadView<'a> {
    pub(crate) id: &'a str,
    pub(crate) annotations: &'a objects::Annotations,
    meta: &'a objects::Meta,
    history: Option<&'a objects::VersionHistory>,
    /// `None` for a secret, whose data is never shown again.
    pub(crate) data: Option<&'a [u8]>,
    origin: Option<&'a objects::SecretOrigin>,
    templating: Option<&'a objects::Driver>,
}

impl<'a> PayloadView<'a> {
    pub(crate) fn from_secret(secret: &'a objects::Secret) -> PayloadView<'a> {
        PayloadView {
            id: &secret.id,
            annotations: secret.spec().annotations(),
            meta: secret.meta(),
            history: secret.history.as_deref(),
            data: None,
            origin: secret.origin.as_deref(),
            templating: secret.spec().templating.as_deref(),
        }
    }

    pub(crate) fn from_config(config: &'a objects::Config) -> PayloadView<'a> {
        PayloadView {
            id: &config.id,
            annotations: config.spec().annotations(),
            meta: config.meta(),
            history: config.history.as_deref(),
            data: Some(&config.spec().data),
            origin: None,
            templating: config.spec().templating.as_deref(),
        }
    }

    pub(crate) fn name(&self) -> &'a str {
        &self.annotations.name
    }

    pub(crate) fn json(&self) -> PayloadJson<'a> {
        let mut labels = Cow::Borrowed(&self.annotations.labels);
        if let Some(history) = self.history {
            let version = history.current.to_string();
            labels.to_mut().insert(VERSION_LABEL.to_owned(), version);
        }
        PayloadJson {
            id: self.id,
            meta: Meta::from_object(self.meta),
            spec: ShownSpec {
                name: self.name(),
                labels,
                data: self.data.map(AsBase64),
                driver: self.origin.map(|origin| driver_json(&origin.to_driver())),
                templating: self.templating.map(driver_json),
            },
        }
    }
}

/// A secret or config in a response.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "SecretOrConfig")]
pub(crate) struct PayloadJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(flatten)]
    meta: Meta,
    #[serde(rename = "Spec")]
    spec: ShownSpec<'a>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "SecretOrConfigSpec")]
struct ShownSpec<'a> {
    name: &'a str,
    labels: Cow<'a, Labels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<AsBase64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    driver: Option<Driver>,
    #[serde(skip_serializing_if = "Option::is_none")]
    templating: Option<Driver>,
}

/// A secret or config as a client sends it.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename = "SecretSpec", rename_all = "PascalCase")]
pub(crate) struct PayloadSpec {
    /// Must be unique, ignoring case.
    pub(crate) name: String,
    /// The only field that an update may change.
    pub(crate) labels: Labels,
    pub(crate) data: Base64,
    /// `generate` or the name of a source, which provides the data.
    pub(crate) driver: Option<Driver>,
    /// The templating driver.
    pub(crate) templating: Option<Driver>,
}

/// A config as a client sends it. It has its own type because decoding errors name the type, and
/// because `Driver` is ignored.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ConfigSpec {
    name: String,
    labels: Labels,
    data: Base64,
    templating: Option<Driver>,
}

impl From<ConfigSpec> for PayloadSpec {
    fn from(spec: ConfigSpec) -> PayloadSpec {
        PayloadSpec {
            name: spec.name,
            labels: spec.labels,
            data: spec.data,
            driver: None,
            templating: spec.templating,
        }
    }
}

impl From<PayloadSpec> for objects::SecretSpec {
    fn from(spec: PayloadSpec) -> objects::SecretSpec {
        objects::SecretSpec {
            annotations: Some(annotations(spec.name, spec.labels)),
            data: spec.data.into_vec(),
            templating: template_driver(spec.templating),
            driver: spec.driver.map(|driver| Box::new(driver_object(driver))),
        }
    }
}

impl From<PayloadSpec> for objects::ConfigSpec {
    fn from(spec: PayloadSpec) -> objects::ConfigSpec {
        objects::ConfigSpec {
            annotations: Some(annotations(spec.name, spec.labels)),
            data: spec.data.into_vec(),
            templating: template_driver(spec.templating),
        }
    }
}

fn template_driver(driver: Option<Driver>) -> Option<Box<objects::Driver>> {
    // Clients send an empty driver name to mean no templating, but engines fail tasks that have it.
    driver
        .filter(|driver| !driver.name.is_empty())
        .map(|driver| Box::new(driver_object(driver)))
}
