//! Tests confinement and use policies through the commands that clients send.

mod model;
mod policies;
mod removals;
mod requests;
mod stacks;
mod table;

use time::OffsetDateTime;
use waxseal_secrets::Kind;

use crate::{
    Applied, PayloadId, Refusal, State,
    objects::{
        ConfineStack, Confinement, ContainerSpec, CreateNetwork, Network, NetworkAttachmentConfig,
        NetworkKey, NetworkKeys, NetworkSpec, PortConfig, ReleaseStack, ServiceSpec, SetUsePolicy,
        StackGrant, StartNetworks, TaskSpec, UpdateService, UpdateStatus, command::Op, task_change,
    },
    testing::{
        annotations, bootstrapped, change_tasks, create_config, create_secret, create_service,
        create_worker, run, service_spec, task_of,
    },
};

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

/// Returns a cluster with networks, secrets, and configs, but without confined stacks. In these
/// tests, an object's ID is its name.
fn cluster() -> State {
    let mut state = bootstrapped();
    let keys = |from: u64| {
        let key = |lamport_time| NetworkKey {
            key: vec![1; 16],
            lamport_time,
        };
        (from..from + 3).map(key).collect()
    };
    let start = StartNetworks {
        ingress: Some(network("ingress", |spec| spec.ingress = true)),
        keys: Some(NetworkKeys {
            gossip: keys(1),
            ipsec: keys(4),
            ..NetworkKeys::default()
        }),
    };
    run(&mut state, Op::StartNetworks(start)).unwrap();
    run(&mut state, create_worker("w1")).unwrap();
    for name in ["shop_net", "bank_net", "proxy"] {
        run(
            &mut state,
            create_network(name, |spec| spec.attachable = true),
        )
        .unwrap();
    }
    for name in ["shop_pw", "bank_pw", "global"] {
        run(&mut state, create_secret(name, name, b"data")).unwrap();
        run(&mut state, create_config(name, name, b"data")).unwrap();
    }
    state
}

/// Returns [`cluster`] with the stacks `shop` and `bank` confined.
fn confined() -> State {
    let mut state = cluster();
    let commands = "waxseal stack confine shop && waxseal stack confine bank";
    follow(&mut state, commands).unwrap();
    state
}

fn network(name: &str, edit: impl FnOnce(&mut NetworkSpec)) -> Network {
    let mut spec = NetworkSpec {
        annotations: annotations(name),
        ..NetworkSpec::default()
    };
    edit(&mut spec);
    Network {
        id: name.into(),
        spec: Some(spec),
        ..Network::default()
    }
}

fn create_network(name: &str, edit: impl FnOnce(&mut NetworkSpec)) -> Op {
    Op::CreateNetwork(CreateNetwork {
        network: Some(network(name, edit)),
    })
}

/// Returns a spec that needs no grants, with an edit.
fn spec(name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = service_spec(name, &[], &[]);
    container(&mut spec).image = "nginx:1".into();
    // Confinement would add this, so the stored spec equals the given one.
    container(&mut spec).capability_drop = vec!["CAP_NET_RAW".into()];
    join(&mut spec, "none");
    edit(&mut spec);
    spec
}

fn task(spec: &mut ServiceSpec) -> &mut TaskSpec {
    spec.task.as_mut().unwrap()
}

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    task(spec).container.as_mut().unwrap()
}

/// Adds a network, which replaces `none`.
fn join<'a>(spec: &'a mut ServiceSpec, network: &str) -> &'a mut NetworkAttachmentConfig {
    let networks = &mut task(spec).networks;
    networks.retain(|network| network.target != "none");
    networks.push(NetworkAttachmentConfig {
        target: network.into(),
        ..NetworkAttachmentConfig::default()
    });
    networks.last_mut().unwrap()
}

fn publish(spec: &mut ServiceSpec, published_port: u32) -> &mut PortConfig {
    task(spec)
        .networks
        .retain(|network| network.target != "none");
    let ports = &mut spec.endpoint.get_or_insert_default().ports;
    ports.push(PortConfig {
        target_port: 80,
        published_port,
        ..PortConfig::default()
    });
    ports.last_mut().unwrap()
}

fn attach(spec: &mut ServiceSpec, object: PayloadId<'_>, name: &str) {
    let mut both = service_spec("", &[(object.id, name)], &[(object.id, name)]);
    match object.kind {
        Kind::Secret => container(spec)
            .secrets
            .append(&mut container(&mut both).secrets),
        Kind::Config => container(spec)
            .configs
            .append(&mut container(&mut both).configs),
    }
}

fn name_of(spec: &ServiceSpec) -> String {
    spec.annotations.as_ref().unwrap().name.clone()
}

fn create(spec: ServiceSpec) -> Op {
    create_service(&name_of(&spec), spec)
}

fn update(spec: ServiceSpec) -> Op {
    Op::UpdateService(UpdateService {
        service_id: name_of(&spec),
        spec: Some(spec),
        ..UpdateService::default()
    })
}

fn rollback(service: &str, is_automatic: bool) -> Op {
    Op::UpdateService(UpdateService {
        service_id: service.into(),
        rollback: true,
        update_status: is_automatic.then(UpdateStatus::default),
        ..UpdateService::default()
    })
}

/// Returns the command that the leader would propose now to start a task for a service.
fn start_task(state: &State, service: &str, id: &str) -> Op {
    let mut task = task_of(state, service, id, "w1");
    task.endpoint
        .clone_from(&state.service(service).unwrap().endpoint);
    change_tasks([task_change::Change::Create(task)])
}

fn set_level(state: &mut State, level: u32) {
    let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    state.set_cluster(cluster);
}

fn release(stack: &str) -> Op {
    let stack = stack.into();
    Op::ReleaseStack(ReleaseStack { stack })
}

/// Returns the spec that a client sees.
fn stored(state: &State, service: &str) -> ServiceSpec {
    ServiceSpec {
        request: None,
        ..state.service(service).unwrap().spec.clone().unwrap()
    }
}

/// Applies a command that must be rejected without changing anything.
fn rejected(state: &mut State, op: Op) -> Refusal {
    let before = state.snapshot();
    let refusal = run(state, op).unwrap_err();
    assert_eq!(state.snapshot(), before);
    refusal
}

fn denied(state: &mut State, op: Op) -> String {
    match rejected(state, op) {
        Refusal::Denied { reason } => reason.text,
        other => panic!("not a denial: {other}"),
    }
}

/// Returns the commands that a message suggests, or an empty string.
fn hint(message: &str) -> &str {
    let commands = message.rsplit_once("with `");
    commands.map_or("", |(_, commands)| commands.trim_end_matches('`'))
}

/// Runs `waxseal` commands that are joined with `&&`, as the CLI and the API would.
fn follow(state: &mut State, commands: &str) -> Result<Applied, Refusal> {
    let mut applied = Applied::default();
    for command in commands.split(" && ") {
        let is_removal = command.contains(" --remove");
        let command = command.replace(" --remove", "");
        let mut parts = command.split(" --");
        let words: Vec<_> = parts.next().unwrap().split(' ').collect();
        let flags = parts.map(|flag| flag.split_once(' ').unwrap());
        let flags = flags.map(|(flag, value)| (flag, value.trim_matches('\'')));
        let op = match words[..] {
            ["waxseal", "stack", "confine", stack] => confine(state, stack, flags, is_removal)?,
            ["waxseal", kind, "allow", name] => {
                let is_config = kind == "config";
                let kind = [Kind::Secret, Kind::Config][usize::from(is_config)];
                let mut policy = state.editable_policy(PayloadId::new(kind, name));
                for (flag, value) in flags {
                    let names = match flag {
                        "stack" => &mut policy.stacks,
                        _ => &mut policy.services,
                    };
                    names.retain(|name| name != value);
                    names.extend((!is_removal).then(|| value.to_owned()));
                }
                Op::SetUsePolicy(SetUsePolicy {
                    object_id: name.into(),
                    is_config,
                    policy: Some(policy),
                    expected_version: state.version(),
                })
            }
            _ => panic!("unknown command {command}"),
        };
        applied = run(state, op)?;
    }
    Ok(applied)
}

fn confine<'a>(
    state: &State,
    stack: &str,
    flags: impl Iterator<Item = (&'a str, &'a str)>,
    is_removal: bool,
) -> Result<Op, Refusal> {
    let old = state
        .confinement(stack)
        .map(|stack| Confinement::clone(stack));
    let mut confinement = old.unwrap_or_else(|| without_grants(stack));
    let grants = flags.map(|(kind, value)| StackGrant::parse(kind, value));
    let grants = grants.collect::<Result<Vec<_>, _>>()?;
    if is_removal {
        confinement.edit(&grants, &[])?;
    } else {
        confinement.edit(&[], &grants)?;
    }
    Ok(Op::ConfineStack(ConfineStack {
        confinement: Some(confinement),
        expected_version: state.version(),
    }))
}

fn without_grants(stack: &str) -> Confinement {
    Confinement {
        stack: stack.into(),
        ..Confinement::default()
    }
}
