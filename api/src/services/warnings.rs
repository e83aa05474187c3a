//! Warnings about service specs that are accepted but may not work as intended.

use time::OffsetDateTime;
use waxseal_cluster::{
    State,
    access::EFFECTIVE_LABEL,
    counted,
    identity::{LABEL as IDENTITY_LABEL, is_identity_label},
    objects::{
        Service, ServiceSpec, config_reference::Target, generic_resource::Resource,
        service_spec::Mode,
    },
    plan::{is_host_image, is_job, required_option, satisfies_all, unplaceable},
    variables::{LABEL as VARIABLES_LABEL, is_variable_label},
};

use crate::json::address::is_address;

/// Prefixes of constraint keys whose values nodes report themselves.
const SELF_ASSERTED: [&str; 3] = ["node.hostname", "node.platform.", "engine.labels."];
/// Prefixes of constraint keys whose values managers control or observe.
const MANAGER_CONTROLLED: [&str; 4] = ["node.id", "node.role", "node.labels.", "node.ip"];
/// Prefix of the service labels for secret versions. Validation rejects unknown ones.
const SECRETS_LABEL: &str = "waxseal.secrets";
/// Common modes that, without a leading 0, parse as valid but unintended decimal permissions.
const DECIMAL_MODES: [u32; 4] = [400, 440, 444, 500];
/// Maximum number of file and label warnings, which keeps the output readable.
const MAX_MISTAKES: usize = 20;

/// Returns all warnings for a service spec, given the cluster state at `now`. `id` is empty for a
/// new service.
pub(super) fn warnings(
    state: &State,
    id: &str,
    spec: &ServiceSpec,
    now: OffsetDateTime,
) -> Vec<String> {
    let mut effective = spec.clone();
    state.restrict_spec(&mut effective);
    let service = Service {
        id: id.to_owned(),
        spec: Some(effective),
        ..Service::default()
    };
    let warnings = [
        self_asserted(spec),
        named_resource(spec),
        name_server(spec),
        swap_without_limit(spec),
        (is_job(&service) && spec.rollback.is_some()).then(|| {
            "the rollback config has no effect, because jobs don't have rolling updates".to_owned()
        }),
        state.dropped_names_warning(spec),
        state.restored_settings_warning(spec),
        unschedulable_warning(state, &service, now).or_else(|| old_engines(state, &service)),
    ];
    let mut mistakes = Vec::from_iter(file_modes(spec).into_iter().chain(unused_labels(spec)));
    if mistakes.len() > MAX_MISTAKES {
        let omitted = waxseal_cluster::counted(mistakes.len() - MAX_MISTAKES, "more warning");
        mistakes.truncate(MAX_MISTAKES);
        mistakes.push(format!("omitted {omitted} about files and labels"));
    }
    let warnings = warnings.into_iter().flatten();
    let warnings = warnings.chain(state.identity_name_warnings(spec));
    warnings.chain(mistakes).collect()
}

/// Warns about modes that were probably meant to be octal, such as `mode: 600` in a stack file.
fn file_modes(spec: &ServiceSpec) -> Vec<String> {
    let container = spec.task().container();
    let secrets = container
        .secrets
        .iter()
        .filter_map(|secret| Some(("secret", &secret.secret_name, secret.file.as_ref()?.mode)));
    let configs = container
        .configs
        .iter()
        .filter_map(|config| match &config.target {
            Some(Target::File(file)) => Some(("config", &config.config_name, file.mode)),
            _ => None,
        });
    let files = secrets.chain(configs);
    let odd = files.filter(|(_, _, mode)| *mode > 0o777 || DECIMAL_MODES.contains(mode));
    odd.map(|(kind, name, mode)| {
        let fix = if u32::from_str_radix(&mode.to_string(), 8).is_ok_and(|meant| meant <= 0o777) {
            format!("if you meant an octal mode, write 0{mode}")
        } else {
            "use an octal mode from 0 to 0777".to_owned()
        };
        format!(
            "{kind} {name:?} has the decimal mode {mode}, so its file gets the permissions \
             {:04o}; {fix}",
            mode & 0o777
        )
    })
    .collect()
}

/// Warns about labels in Waxseal's namespace that have no effect.
fn unused_labels(spec: &ServiceSpec) -> Vec<String> {
    let is_ours = |label: &&String| label.to_ascii_lowercase().starts_with("waxseal.");
    let of_service = spec.annotations().labels.keys();
    let unknown = of_service
        .filter(is_ours)
        .filter(|label| *label != EFFECTIVE_LABEL)
        .filter(|label| !label.starts_with(SECRETS_LABEL) && !is_identity_label(label))
        .filter(|label| !is_variable_label(label))
        .map(|label| {
            format!(
                "the label {label:?} is unknown and has no effect; Waxseal's service labels start \
                 with {SECRETS_LABEL}, {VARIABLES_LABEL}, or {IDENTITY_LABEL}"
            )
        });
    let of_container = spec.task().container().labels.keys();
    let misplaced = of_container.filter(is_ours).map(|label| {
        format!(
            "the label {label:?} has no effect on a container; set it on the service with \
             --label, or under deploy.labels in a stack file"
        )
    });
    unknown.chain(misplaced).collect()
}

/// Warns about a name server that Docker Engine 29 rejects.
fn name_server(spec: &ServiceSpec) -> Option<String> {
    let dns = spec.task().container().dns_config.as_ref()?;
    let server = dns.nameservers.iter().find(|server| !is_address(server))?;
    Some(format!(
        "the name server {server:?} is not an IP address, so tasks can't use it and may fail to \
         start; replace it with an IP address"
    ))
}

/// Warns about a swap limit that Docker Engine 29 rejects.
fn swap_without_limit(spec: &ServiceSpec) -> Option<String> {
    let resources = spec.task().resources();
    let has_limit = resources.limits().memory_bytes != 0;
    (resources.swap_bytes.is_some() && !has_limit).then(|| {
        "the swap limit has no effect without a memory limit; add --limit-memory".to_owned()
    })
}

/// Warns about a generic resource that is requested by name. The Docker CLI never does this.
fn named_resource(spec: &ServiceSpec) -> Option<String> {
    let mut generic = spec.task().resources().reservations().generic.iter();
    let named = generic.find_map(|one| match &one.resource {
        Some(Resource::NamedResourceSpec(named)) => Some(named),
        _ => None,
    })?;
    Some(format!(
        "the generic resource {:?} is requested by name ({:?}), but nodes allocate generic \
         resources only by count, so this service's tasks will stay pending; request a count with \
         DiscreteResourceSpec",
        named.kind, named.value
    ))
}

/// Warns if a service with secrets is constrained only by values that nodes report themselves.
fn self_asserted(spec: &ServiceSpec) -> Option<String> {
    if spec.task().container().secrets.is_empty() {
        return None;
    }
    let constraints = &spec.task().placement().constraints;
    let key = |constraint: &str| {
        let end = constraint.find(['=', '!']).unwrap_or(constraint.len());
        constraint[..end].trim().to_ascii_lowercase()
    };
    let any_of = |beginnings: &[&str]| {
        constraints
            .iter()
            .map(|constraint| key(constraint))
            .any(|key| beginnings.iter().any(|start| key.starts_with(start)))
    };
    (any_of(&SELF_ASSERTED) && !any_of(&MANAGER_CONTROLLED)).then(|| {
        "this service uses secrets but is constrained only by values that nodes report themselves \
         (hostname, platform, engine labels), so any node can claim those values and receive the \
         secrets; add a constraint that managers control, such as --constraint \
         node.labels.KEY==VALUE, node.role, or node.id"
            .to_owned()
    })
}

/// Warns about the nodes that a global service can't use, because the CLI keeps waiting for them.
fn old_engines(state: &State, service: &Service) -> Option<String> {
    let (mode, spec) = (&service.spec().mode, service.spec().task());
    let is_global = matches!(mode, Some(Mode::Global(_) | Mode::GlobalJob(_)));
    let option = required_option(state, spec).filter(|_| is_global)?;
    let old = state.nodes().filter(|node| {
        option.is_ignored_by(node) && satisfies_all(&spec.placement().constraints, node)
    });
    let count = Some(old.count()).filter(|count| *count > 0)?;
    Some(format!(
        "Docker Engine is too old for {} on {}, where new or changed tasks won't start; upgrade \
         to {} or later",
        option.name,
        counted(count, "node"),
        option.since
    ))
}

/// Warns if no existing node can run the service's tasks.
fn unschedulable_warning(state: &State, service: &Service, now: OffsetDateTime) -> Option<String> {
    let why = match unplaceable(state, service, now)? {
        why if why.is_empty() => "there are no nodes".to_owned(),
        why => why,
    };
    let image = &service.spec().task().container.as_ref()?.image;
    let what = if is_host_image(image) {
        "native tasks (image host)".to_owned()
    } else {
        format!("image {}", image.escape_debug())
    };
    Some(format!(
        "no node can currently run {what} with this service's requirements, so its tasks will \
         stay pending: {why}; run docker node ls to see which nodes are ready and active, and \
         check the service's requirements"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::services::into_object::service_spec;

    fn spec(labels: Value, mut container: Value) -> ServiceSpec {
        container["Image"] = json!("bb:1");
        let spec =
            json!({"Name": "a", "Labels": labels, "TaskTemplate": {"ContainerSpec": container}});
        let spec = service_spec(serde_json::from_value(spec).unwrap()).unwrap();
        waxseal_cluster::validate_service_spec(&spec).unwrap();
        spec
    }

    #[test]
    fn a_decimal_mode_is_accepted_with_a_warning() {
        let of = |mode: u32| {
            let file = |name: &str| json!({"Name": name, "UID": "0", "GID": "0", "Mode": mode});
            let files = json!({
                "Secrets": [{"SecretID": "s1", "SecretName": "s", "File": file("s")}],
                "Configs": [{"ConfigID": "c1", "ConfigName": "c", "File": file("c")}],
            });
            file_modes(&spec(json!({}), files))
        };
        assert_eq!(
            of(600)[0],
            "secret \"s\" has the decimal mode 600, so its file gets the permissions 0130; if you meant an octal mode, write 0600"
        );
        assert!(of(440)[1].starts_with("config") && of(440)[1].contains("0670"));
        assert!(of(0o4755)[0].ends_with("from 0 to 0777"));
        for mode in [0, 0o400, 0o440, 0o444, 0o600, 0o644, 0o755, 0o777] {
            assert!(of(mode).is_empty(), "{mode:o}");
        }
    }

    #[test]
    fn misspelled_and_misplaced_labels_get_a_warning() {
        let labels = json!({"app": "a", "waxseal.secrets.signal": "HUP", "waxseal.secret": "pin"});
        let container = json!({"Labels": {"app": "a", "waxseal.secrets": "pin"}});
        let warnings = unused_labels(&spec(labels, container));
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("\"waxseal.secret\" is unknown"));
        assert!(warnings[1].contains("\"waxseal.secrets\" has no effect on a container"));
    }
}
