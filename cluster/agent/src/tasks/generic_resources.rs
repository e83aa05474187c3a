//! Parses the generic resources that this node offers, and builds the environment variables for
//! tasks that use them.

use std::collections::BTreeMap;

use waxseal_cluster::objects::{
    GenericResource, Task,
    generic_resource::Resource,
    generic_resources::{discrete, named},
};

/// Environment variable prefix, as in Docker Engine. The resource kind is appended.
const ENV_PREFIX: &str = "DOCKER_RESOURCE_";

/// An invalid `--node-generic-resource` setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GenericResourceError {
    /// The setting isn't in `KIND=VALUE` form or contains a control character.
    #[error("invalid node-generic-resource format `{0}` expected `name=value`")]
    Format(String),
    /// The number is negative.
    #[error("could not parse GenericResource: cannot ask for negative resource {0}")]
    Negative(String),
    /// A resource kind has a count and also has names or a second count.
    #[error("could not parse GenericResource: mixed discrete and named resources of kind {0}")]
    Mixed(String),
    /// The same resource name appears twice. Docker Engine would give that resource to two tasks.
    #[error("could not parse GenericResource: {0} is specified twice")]
    Twice(String),
}

/// Parses settings as dockerd does: either one `KIND=NUMBER`, or one `KIND=NAME` per name.
///
/// # Errors
/// Returns the first [`GenericResourceError`] found.
pub fn parse_generic_resources(
    settings: &[String],
) -> Result<Vec<GenericResource>, GenericResourceError> {
    let mut kinds: Vec<(&str, Vec<&str>)> = Vec::new();
    for setting in settings {
        let bad = || GenericResourceError::Format(setting.clone());
        let (kind, value) = setting.split_once('=').ok_or_else(bad)?;
        let (kind, value) = (kind.trim(), value.trim());
        if kind.is_empty()
            || value.is_empty()
            || value.contains('=')
            || setting.contains(char::is_control)
        {
            return Err(bad());
        }
        match kinds.iter_mut().find(|(known, _)| *known == kind) {
            Some((_, values)) if values.contains(&value) => {
                return Err(GenericResourceError::Twice(setting.clone()));
            }
            Some((_, values)) => values.push(value),
            None => kinds.push((kind, vec![value])),
        }
    }
    let mut offered = Vec::new();
    for (kind, values) in kinds {
        let mut numbers = values.iter().filter_map(|value| value.parse::<i64>().ok());
        match (numbers.next(), values.len()) {
            (None, _) => offered.extend(values.iter().map(|value| named(kind, value))),
            (Some(count @ 0..), 1) => offered.push(discrete(kind, count)),
            (Some(_), 1) => return Err(GenericResourceError::Negative(kind.to_owned())),
            (Some(_), _) => return Err(GenericResourceError::Mixed(kind.to_owned())),
        }
    }
    Ok(offered)
}

/// Returns the environment variables for a task's assigned resources. Each value is a number or a
/// comma-separated list of names.
pub(crate) fn environment(task: &Task) -> Vec<String> {
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for given in &task.assigned_generic_resources {
        let (kind, value) = match &given.resource {
            Some(Resource::NamedResourceSpec(named)) => (&named.kind, named.value.clone()),
            Some(Resource::DiscreteResourceSpec(some)) => (&some.kind, some.value.to_string()),
            None => continue,
        };
        kinds.entry(kind.to_uppercase()).or_default().push(value);
    }
    kinds
        .into_iter()
        .map(|(kind, values)| format!("{ENV_PREFIX}{kind}={}", values.join(",")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(settings: &[&str]) -> Result<Vec<GenericResource>, GenericResourceError> {
        let settings: Vec<String> = settings.iter().map(|one| (*one).to_owned()).collect();
        parse_generic_resources(&settings)
    }

    #[test]
    fn invalid_settings_are_refused() {
        use GenericResourceError::{Format, Mixed, Negative, Twice};
        for bad in ["", "gpu", "=", "gpu=", "=a", " =a", "gpu=a=b", "gpu=a\nb"] {
            assert_eq!(parse(&[bad]), Err(Format(bad.to_owned())), "{bad:?}");
        }
        assert_eq!(parse(&["fpga=-1"]), Err(Negative("fpga".to_owned())));
        for mixed in [["gpu=a", "gpu=1"], ["gpu=1", "gpu=2"], ["gpu=-1", "gpu=a"]] {
            assert_eq!(parse(&mixed), Err(Mixed("gpu".to_owned())), "{mixed:?}");
        }
        let twice = parse(&["gpu=a", "fpga=1", "gpu=a"]);
        assert_eq!(twice, Err(Twice("gpu=a".to_owned())));
    }

    #[test]
    fn names_and_numbers_keep_their_order() {
        let offered = parse(&["gpu=b", "fpga=4", "gpu = a ", "none=0"]).unwrap();
        let expected = [
            named("gpu", "b"),
            named("gpu", "a"),
            discrete("fpga", 4),
            discrete("none", 0),
        ];
        assert_eq!(offered, expected);
        assert_eq!(parse(&[]), Ok(Vec::new()));
    }

    #[test]
    fn a_task_has_its_resources_in_the_environment() {
        let task = Task {
            assigned_generic_resources: vec![
                named("gpu", "b"),
                discrete("fpga", 2),
                named("GPU", "a"),
                GenericResource::default(),
            ],
            ..Task::default()
        };
        let expected = ["DOCKER_RESOURCE_FPGA=2", "DOCKER_RESOURCE_GPU=b,a"];
        assert_eq!(environment(&task), expected);
        assert!(environment(&Task::default()).is_empty());
    }
}
