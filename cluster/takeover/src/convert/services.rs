//! Services.

use std::collections::{BTreeMap, BTreeSet};

use waxseal_cluster::{
    State,
    objects::{
        Network, Service, ServiceSpec, Version, endpoint::VirtualIp, endpoint_spec::ResolutionMode,
        mount,
    },
    service_name, shell_word, variables, version_of,
};
use zeroize::Zeroizing;

use super::{
    defaults,
    findings::Findings,
    networks::{Networks, is_overlay},
    wire::{ServiceExtras, SpecExtras, encode_with},
};

pub(super) fn import(mut service: Service, extras: ServiceExtras, networks: &Networks) -> Service {
    let specs = [
        (&mut service.spec, extras.spec),
        (&mut service.previous_spec, extras.previous_spec),
    ];
    for (spec, extras) in specs {
        let Some(spec) = spec else { continue };
        let task = spec.task.get_or_insert_default();
        defaults::import(task);
        // Docker uses the deprecated list only if the task template has none.
        let outside = extras.map(|extras| extras.networks).unwrap_or_default();
        spec.networks_beside_task = task.networks.is_empty() && !outside.is_empty();
        if spec.networks_beside_task {
            task.networks = outside;
        }
        for asked in &mut task.networks {
            networks.rename(&mut asked.target);
        }
    }
    if let Some(endpoint) = &mut service.endpoint {
        // Docker lists node-local networks without an address.
        endpoint.virtual_ips.retain(|ip| !ip.addr.is_empty());
    }
    service.spec_changed = version_of(service.meta.as_ref());
    service
}

/// Checks that Waxseal can run an imported service's tasks.
pub(super) fn check(service: &Service, networks: &Networks, findings: &mut Findings) {
    let (name, label) = (service_name(service), label(service));
    let spec = service.spec.as_ref().filter(|spec| spec.mode.is_some());
    let task = spec.and_then(|spec| spec.task.as_deref());
    let Some((task, container)) = task.and_then(|spec| Some((spec, spec.container.as_ref()?)))
    else {
        let problem = "the service uses a plugin runtime, or another runtime or mode that Waxseal \
                       doesn't support";
        let fix = format!(
            "run `docker service rm {}`; if it installed a plugin, run `docker plugin install` \
             on each node instead",
            shell_word(name)
        );
        return findings.block("service-runtime", &label, problem, &fix);
    };
    let mounts = container.mounts.iter();
    for mount in mounts.filter(|mount| mount.r#type() == mount::Type::Cluster) {
        let problem = "Waxseal doesn't support cluster volumes";
        let target = &mount.target;
        let fix = format!(
            "run `docker service update --mount-rm {} {}`",
            shell_word(target),
            shell_word(name)
        );
        findings.block("cluster-volume", &label, problem, &fix);
    }
    if let Some(spec) = service
        .spec
        .as_ref()
        .filter(|spec| !variables::requested(spec).is_empty())
    {
        let problem = match variables::label_problem(spec) {
            Some(problem) => format!("Waxseal will reject the service's new tasks: {problem}"),
            None => "Docker ignores the service's `waxseal.env` labels, but Waxseal will run its \
                     new tasks only on nodes that can set the variables"
                .to_owned(),
        };
        let fix = "remove the labels, and add them again after the takeover";
        findings.notice("variables", &label, &problem, fix);
    }
    for asked in &task.networks {
        if let Some(network) = networks.unallocated.get(&asked.target) {
            let problem =
                format!("the service uses network {network}, which Docker never allocated");
            let fix = format!(
                "run `docker service update --network-rm {} {}`",
                shell_word(network),
                shell_word(name)
            );
            findings.block("network-unallocated", &label, &problem, &fix);
        }
    }
}

/// Converts a service whose credentials are in plaintext.
pub(super) fn export(
    mut service: Service,
    state: &State,
    predefined: &BTreeMap<&str, Network>,
    engine: u32,
) -> Zeroizing<Vec<u8>> {
    service.spec_version = stock_spec_version(&service, state);
    (service.spec_changed, service.previous_spec_changed) = (0, 0);
    (service.former_stack, service.former_stack_until) = (String::new(), 0);
    service.known_checks.clear();
    service.saved_homes.clear();
    if let Some(status) = &mut service.update_status {
        status.versions_only = false;
    }
    let mut virtual_ips = state.virtual_ips(&service);
    let specs = [&mut service.spec, &mut service.previous_spec];
    for spec in specs.into_iter().flatten() {
        spec.request = None;
        let Some(task) = &mut spec.task else { continue };
        defaults::export(task, engine);
        for asked in &mut task.networks {
            if let Some(network) = predefined.get(asked.target.as_str()) {
                asked.target.clone_from(&network.id);
            }
        }
    }
    let local = networks_with_virtual_ip(&service);
    let local = local.filter(|id| !state.network(id).is_some_and(|network| is_overlay(network)));
    virtual_ips.extend(local.map(|id| VirtualIp {
        network_id: id.to_owned(),
        addr: String::new(),
    }));
    if service.endpoint.is_some() || !virtual_ips.is_empty() {
        service.endpoint.get_or_insert_default().virtual_ips = virtual_ips;
    }
    let extras = ServiceExtras {
        spec: service.spec.as_mut().and_then(take_outside_networks),
        previous_spec: service
            .previous_spec
            .as_mut()
            .and_then(take_outside_networks),
    };
    encode_with(&service, &extras)
}

/// Returns the version that Docker gets for a service's current spec.
///
/// Docker numbers a new spec with the service's version before the update, and Waxseal with the
/// version after it. If the two were equal, Docker would give the next spec the same number and
/// never roll it out. So the spec gets a lower number that the service hasn't used.
pub(super) fn stock_spec_version(service: &Service, state: &State) -> Option<Version> {
    let version = version_of(service.meta.as_ref());
    if service.spec_version?.index != version {
        return service.spec_version;
    }
    let tasks = state.tasks_of_service(&service.id);
    let used = tasks.map(|task| task.spec_version);
    let used = used.chain([service.previous_spec_version]).flatten();
    let used: BTreeSet<u64> = used.map(|used| used.index).collect();
    let unused = (0..version).rev().find(|index| !used.contains(index));
    unused.map(|index| Version { index })
}

/// Returns the IDs of the networks in a service's spec, unless it uses DNS round-robin.
pub(super) fn networks_with_virtual_ip(service: &Service) -> impl Iterator<Item = &str> {
    let spec = service.spec();
    let uses_vip = spec.endpoint().mode() == ResolutionMode::Vip;
    let networks = spec.task().networks.iter().filter(move |_| uses_vip);
    networks.map(|asked| asked.target.as_str())
}

pub(super) fn label(service: &Service) -> String {
    format!("service {}", service_name(service))
}

fn take_outside_networks(spec: &mut ServiceSpec) -> Option<SpecExtras> {
    let is_outside = std::mem::take(&mut spec.networks_beside_task);
    let task = spec.task.as_mut().filter(|_| is_outside)?;
    let networks = std::mem::take(&mut task.networks);
    Some(SpecExtras { networks })
}
