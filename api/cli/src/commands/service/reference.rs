//! Service references to secrets and configs: `NAME` or `source=NAME,target=…`.

use serde_json::{Value, json};
use waxseal_client::{Client, filters};
use waxseal_cluster::shell_word;

use crate::{commands::secret::Kind, failure::Failure, objects::Named};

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

    /// Converts the reference to its JSON form in a spec, given the resolved ID.
    pub(crate) fn object(&self, kind: Kind, id: &str) -> Value {
        let file = json!({
            "Name": self.target.as_ref().unwrap_or(&self.source),
            "UID": self.uid,
            "GID": self.gid,
            "Mode": self.mode,
        });
        match kind.noun {
            "secret" => json!({ "File": file, "SecretID": id, "SecretName": self.source }),
            _ => json!({ "File": file, "ConfigID": id, "ConfigName": self.source }),
        }
    }
}

/// Returns the JSON key that holds a reference's name.
pub(super) fn name_key(kind: Kind) -> &'static str {
    if kind.noun == "secret" {
        "SecretName"
    } else {
        "ConfigName"
    }
}

/// Resolves all references with a single request.
pub(super) async fn resolve(
    client: &Client,
    kind: Kind,
    texts: &[String],
) -> Result<Vec<Value>, Failure> {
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
    let path = format!("{}?{}", kind.route, filters(&[("name", &names)]));
    // The filter matches name prefixes, so look for an exact match.
    let found: Vec<Named> = client.get(&path).await?;
    references
        .iter()
        .map(|reference| {
            let object = found
                .iter()
                .find(|object| object.spec.name == reference.source);
            object
                .map(|object| reference.object(kind, &object.id))
                .ok_or_else(|| {
                    Failure::refused(format!("{} {} does not exist", kind.noun, reference.source))
                        .hint(format!(
                            "create it with `waxseal {0} create {1} -`, or run `waxseal {0} ls` \
                             to list the existing ones",
                            kind.noun,
                            shell_word(&reference.source)
                        ))
                })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::secret::SECRET;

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
        let object = Reference::parse("db", SECRET)
            .unwrap()
            .object(SECRET, "id1");
        let file = json!({"Name": "db", "UID": "0", "GID": "0", "Mode": 292});
        assert_eq!(
            object,
            json!({"File": file, "SecretID": "id1", "SecretName": "db"})
        );
    }

    #[test]
    fn all_fields_are_taken() {
        let text = "source=db,target=/etc/pw,uid=1,gid=2,mode=0400";
        let object = Reference::parse(text, SECRET).unwrap().object(SECRET, "i");
        assert_eq!(
            object["File"],
            json!({"Name": "/etc/pw", "UID": "1", "GID": "2", "Mode": 256})
        );
    }
}
