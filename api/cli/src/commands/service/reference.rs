//! Service references to secrets and configs: `NAME` or `source=NAME,target=…`.

use waxseal_api_types::docker::{ConfigReference, FileTarget, SecretReference};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use crate::{commands::secret::Kind, failure::Failure};

/// Default file mode, which lets every user in the task read the file.
const DEFAULT_MODE: u32 = 0o444;

/// A reference as written on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    pub(crate) source: String,
    target: Option<String>,
    uid: String,
    gid: String,
    mode: u32,
}

impl Reference {
    pub(crate) fn parse(text: &str, kind: Kind) -> Result<Reference, Failure> {
        let flag = format!("--{} {text}", kind.noun);
        let mut reference = Reference {
            source: String::new(),
            target: None,
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: DEFAULT_MODE,
        };
        if !text.contains('=') {
            text.clone_into(&mut reference.source);
        } else {
            for field in text.split(',') {
                let (key, value) = field.split_once('=').unwrap_or((field, ""));
                match key {
                    "source" | "src" => value.clone_into(&mut reference.source),
                    "target" => reference.target = Some(value.to_owned()),
                    "uid" => value.clone_into(&mut reference.uid),
                    "gid" => value.clone_into(&mut reference.gid),
                    "mode" => {
                        reference.mode = u32::from_str_radix(value, 8).map_err(|_| {
                            Failure::usage(format!("{flag}: the mode {value} is not octal"))
                                .hint("use an octal mode such as 0400")
                        })?;
                    }
                    _ => {
                        return Err(Failure::usage(format!("{flag}: unknown field {key}"))
                            .hint("valid fields are source, target, uid, gid, and mode"));
                    }
                }
            }
        }
        if reference.source.is_empty() {
            return Err(
                Failure::usage(format!("{flag}: the {} name is missing", kind.noun)).hint(format!(
                    "use --{} NAME or source=NAME,target=FILE",
                    kind.noun
                )),
            );
        }
        Ok(reference)
    }

    /// Converts the reference for a spec, given the secret's ID.
    pub(crate) fn secret(&self, id: &str) -> SecretReference {
        SecretReference {
            file: Some(self.file()),
            secret_id: id.to_owned(),
            secret_name: self.source.clone(),
        }
    }

    /// Converts the reference for a spec, given the config's ID.
    pub(super) fn config(&self, id: &str) -> ConfigReference {
        ConfigReference {
            file: Some(self.file()),
            runtime: None,
            config_id: id.to_owned(),
            config_name: self.source.clone(),
        }
    }

    fn file(&self) -> FileTarget {
        FileTarget {
            name: self.target.as_ref().unwrap_or(&self.source).clone(),
            uid: self.uid.clone(),
            gid: self.gid.clone(),
            mode: self.mode,
        }
    }
}

/// Resolves all references with a single request. `convert` gets each reference and its ID.
pub(super) async fn resolve<T>(
    client: &Client,
    kind: Kind,
    texts: &[String],
    convert: fn(&Reference, &str) -> T,
) -> Result<Vec<T>, Failure> {
    if texts.is_empty() {
        return Ok(Vec::new());
    }
    let references: Vec<Reference> = texts
        .iter()
        .map(|text| Reference::parse(text, kind))
        .collect::<Result<_, _>>()?;
    let names: Vec<&str> = references
        .iter()
        .map(|reference| reference.source.as_str())
        .collect();
    let request = client.payloads(kind.api).filters(&[("name", &names)]);
    // The filter matches name prefixes, so look for an exact match.
    let found = request.await?;
    let mut resolved = Vec::new();
    for reference in &references {
        let Some(object) = found.iter().find(|it| it.spec.name == reference.source) else {
            return Err(missing(client, kind, &reference.source).await);
        };
        resolved.push(convert(reference, &object.id));
    }
    Ok(resolved)
}

/// The daemon's response to a lookup may suggest a similar name.
async fn missing(client: &Client, kind: Kind, name: &str) -> Failure {
    let hint = match client.payload(kind.api, name).await {
        Err(waxseal_client::Error::Rejected {
            hint: Some(hint), ..
        }) => hint,
        _ => format!(
            "create it with `waxseal {0} create {1} -`, or run `waxseal {0} ls` to list the \
             existing ones",
            kind.noun,
            shell_word(name)
        ),
    };
    Failure::refused(format!("{} {name} does not exist", kind.noun)).hint(hint)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::secret::{CONFIG, SECRET};

    #[test]
    fn empty_and_misspelt_references_are_refused() {
        for text in [
            "",
            "target=/x",
            "source=,target=x",
            "source=a,mod=0400",
            "source=a,mode=9",
        ] {
            assert!(Reference::parse(text, SECRET).is_err(), "{text}");
        }
    }

    #[test]
    fn the_default_target_is_the_name() {
        let secret = Reference::parse("db", SECRET).unwrap().secret("id1");
        let config = Reference::parse("db", CONFIG).unwrap().config("id1");
        let file = json!({"Name": "db", "UID": "0", "GID": "0", "Mode": 292});
        assert_eq!(
            json!(secret),
            json!({"File": file, "SecretID": "id1", "SecretName": "db"})
        );
        assert_eq!(
            json!(config),
            json!({"File": file, "ConfigID": "id1", "ConfigName": "db"})
        );
    }

    #[test]
    fn all_fields_are_taken() {
        let text = "source=db,target=/etc/pw,uid=1,gid=2,mode=0400";
        let secret = Reference::parse(text, SECRET).unwrap().secret("i");
        assert_eq!(
            json!(secret.file),
            json!({"Name": "/etc/pw", "UID": "1", "GID": "2", "Mode": 256})
        );
    }
}
