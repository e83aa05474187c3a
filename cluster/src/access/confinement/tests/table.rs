//! Walks every row of the confinement table on create, update, and rollback.

use std::collections::BTreeMap;

use super::*;
use crate::{
    PayloadId,
    objects::{
        ContainerAttachmentSpec, DiscreteGenericResource, Driver, GenericResource, IpamConfig,
        IpamOptions, Mount, Privileges, ReplicatedJob, ReplicatedService, ResourceRequirements,
        Resources, Service, TaskState,
        container_spec::Ulimit,
        generic_resource::Resource,
        mount::{Type, VolumeOptions},
        service_spec::Mode,
    },
    testing::report,
    versions::STACK_LABEL,
};

const WEB: &str = "shop_web";
/// A value that no message may repeat.
const SENSITIVE: &str = "hunter2";
/// The limits that the stack has in every row.
const LIMITS: &str = "waxseal stack confine shop --image nginx --image example.com/shop/* \
                      --max-replicas 3 --max-memory 64m --max-cpus 1 --max-pids 100 \
                      --max-dynamic-ports 1";

type Edit = fn(&mut ServiceSpec);

/// The field that the denial names, the grant that it suggests (if any), and the violating edit.
#[rustfmt::skip]
const ROWS: &[(&str, &str, Edit)] = &[
    ("Image", "", |spec| container(spec).image = "host".into()),
    ("Image", "", |spec| container(spec).image = "index.docker.io/library/host:latest".into()),
    ("Image", "", |spec| container(spec).image = "4740ae6347b0".into()),
    ("Image", "", |spec| container(spec).image = "docker.io/library/sha256:4740ae".into()),
    ("Image", "--image docker.io/library/redis", |spec| container(spec).image = "redis:7".into()),
    ("Image", "--image example.com/shop2/a", |spec| container(spec).image = "example.com/shop2/a".into()),
    ("NetworkAttachmentSpec", "", |spec| task(spec).attachment = Some(ContainerAttachmentSpec::default())),
    ("CredentialSpec", "", |spec| privileges(spec).credential_spec = Some(Default::default())),
    ("Type", "", |spec| _ = mount(spec, Type::Cluster, "shop_data")),
    ("Source", "--bind /srv/shop", |spec| _ = mount(spec, Type::Bind, "/srv/shop/")),
    ("Source", "--bind '/srv/my shop:ro'", |spec| mount(spec, Type::Bind, "/srv/my shop").readonly = true),
    ("Source", "--bind /run/pipe", |spec| _ = mount(spec, Type::Npipe, "/run/pipe")),
    ("Source", "", |spec| _ = mount(spec, Type::Bind, "/srv/shop/../../etc")),
    ("Source", "", |spec| _ = mount(spec, Type::Bind, "/srv/{{.Service.Name}}")),
    ("Source", "", |spec| _ = mount(spec, Type::Bind, "/srv/a'b")),
    ("Propagation", "", |spec| mount(spec, Type::Tmpfs, "").bind_options.get_or_insert_default().propagation = 2),
    ("DriverConfig.Name", "--volume-driver nfs", |spec| volume(spec).driver_config = driver("nfs", "")),
    ("DriverConfig.Options", "", |spec| volume(spec).driver_config = driver("local", "o")),
    ("Source", "--volume bank_data", |spec| _ = mount(spec, Type::Volume, "bank_data")),
    ("Source", "--volume SHOP_data", |spec| _ = mount(spec, Type::Volume, "SHOP_data")),
    ("Source", "--volume shopping", |spec| _ = mount(spec, Type::Volume, "shopping")),
    ("Source", "", |spec| _ = mount(spec, Type::Volume, "{{.Service.Labels.x}}")),
    ("Source", "", |spec| _ = mount(spec, Type::Volume, "shop{{.Service.Labels.x}}_")),
    ("TmpfsOptions", "", |spec| mount(spec, Type::Tmpfs, "").tmpfs_options.get_or_insert_default().options = "[[\"dev\"]]".into()),
    ("CapabilityAdd", "--cap SYS_ADMIN", |spec| container(spec).capability_add = vec!["cap_sys_Admin".into()]),
    ("CapabilityAdd", "--cap NET_RAW", |spec| container(spec).capability_add = vec!["NET_RAW".into()]),
    ("CapabilityAdd", "--cap ALL", |spec| container(spec).capability_add = vec!["all".into()]),
    ("Seccomp", "--privilege seccomp", |spec| privileges(spec).seccomp.get_or_insert_default().mode = 1),
    ("Seccomp", "--privilege seccomp", |spec| privileges(spec).seccomp.get_or_insert_default().profile = SENSITIVE.into()),
    ("AppArmor", "--privilege apparmor", |spec| privileges(spec).apparmor.get_or_insert_default().mode = 1),
    ("SELinux", "--privilege selinux", |spec| privileges(spec).selinux_context.get_or_insert_default().disable = true),
    ("Isolation", "--privilege isolation", |spec| container(spec).isolation = 1),
    ("Sysctls", "--sysctl kernel.shmmax", |spec| container(spec).sysctls = map("kernel.shmmax", SENSITIVE)),
    ("Ulimits", "--ulimit nofile", |spec| ulimit(spec, "nofile", -1)),
    ("Ulimits", "--ulimit nproc", |spec| ulimit(spec, "nproc", 65_537)),
    ("Ulimits", "--ulimit memlock", |spec| ulimit(spec, "memlock", 1)),
    ("OomScoreAdj", "--privilege oom-score-adj", |spec| container(spec).oom_score_adj = -1),
    ("LogDriver.Name", "--log-driver syslog", |spec| task(spec).log_driver = driver("syslog", "syslog-address")),
    ("LogDriver.Options", "", |spec| task(spec).log_driver = driver("", "syslog-address")),
    ("LogDriver.Options", "--log-driver local", |spec| log_option(spec, "tag", "{{printf \"%0900000d\" 1}}")),
    ("LogDriver.Options", "--log-driver local", |spec| log_option(spec, "max-file", "1001")),
    ("LogDriver.Options", "--log-driver local", |spec| log_option(spec, "max-buffer-size", "1g")),
    ("StopGracePeriod", "--privilege slow-stop", |spec| container(spec).stop_grace_period.get_or_insert_default().seconds = 601),
    ("dynamic ports", "--max-dynamic-ports 2", |spec| { publish(spec, 0); publish(spec, 0).publish_mode = 1 }),
    ("Source", "--bind /srv/a", |spec| { let spec = mount(spec, Type::Bind, "/srv/a"); spec.readonly = true; spec.bind_options.get_or_insert_default().nonrecursive = true }),
    ("Networks", "--network host", |spec| _ = join(spec, "host")),
    ("Networks", "--network bridge", |spec| _ = join(spec, "bridge")),
    ("Networks", "--network bridge", |spec| task(spec).networks.clear()),
    ("Networks", "--network proxy", |spec| _ = join(spec, "proxy")),
    ("Networks", "--network proxy", |spec| spec.networks_beside_task = !join(spec, "proxy").target.is_empty()),
    ("Networks", "bank --share bank_net && waxseal stack confine shop --network bank_net", |spec| _ = join(spec, "bank_net")),
    ("DriverOpts", "", |spec| join(spec, "shop_net").driver_attachment_opts = map("sysctls", SENSITIVE)),
    ("Ports", "--port 22/tcp", |spec| _ = publish(spec, 22)),
    ("Ports", "--port 30000/udp", |spec| publish(spec, 30000).protocol = 1),
    ("Ports", "--port 2377/tcp", |spec| { join(spec, "shop_net"); publish(spec, 2377).publish_mode = 1 }),
    ("dynamic ports", "--max-dynamic-ports 2", |spec| { publish(spec, 0); publish(spec, 0).target_port = 81 }),
    ("Secrets", "secret allow bank_pw --stack shop", |spec| attach(spec, PayloadId::secret("bank_pw"), "bank_pw")),
    ("Secrets", "secret allow global --stack shop", |spec| attach(spec, PayloadId::secret("global"), "global")),
    ("Configs", "config allow bank_pw --stack shop", |spec| attach(spec, PayloadId::config("bank_pw"), "bank_pw")),
    ("Labels", "", |spec| spec.annotations.as_mut().unwrap().labels = map(STACK_LABEL, "bank")),
    ("ContainerSpec.Labels", "", |spec| container(spec).labels = map(STACK_LABEL, "other")),
    ("ContainerSpec.Labels", "", |spec| container(spec).labels = map("COM.docker.swarm.service.name", SENSITIVE)),
    ("VolumeOptions.Labels", "", |spec| volume(spec).labels = map("com.docker.compose.project", SENSITIVE)),
    ("VolumeOptions.Labels", "", |spec| volume(spec).labels = map(STACK_LABEL, "{{.Service.Labels.x}}")),
    ("Mode", "--max-replicas 4", |spec| spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 4 }))),
    ("Limits.MemoryBytes", "--max-memory 1g", |spec| limits(spec).memory_bytes = 1 << 30),
    ("Limits.NanoCPUs", "--max-cpus 1.5", |spec| limits(spec).nano_cpus = 1_500_000_000),
    ("Pids", "--max-pids 101", |spec| container(spec).pids_limit = 101),
    ("Reservations.MemoryBytes", "--max-memory 65m", |spec| reservations(spec).memory_bytes = 65 << 20),
    ("SwapBytes", "", |spec| resources(spec).swap_bytes = Some(-1)),
    ("GenericResources", "--generic-resource gpu", |spec| reservations(spec).generic = vec![gpu()]),
];

fn map(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.to_owned(), value.to_owned())])
}

fn driver(name: &str, option: &str) -> Option<Driver> {
    let mut options = map(option, SENSITIVE);
    options.remove("");
    Some(Driver {
        name: name.into(),
        options,
    })
}

fn log_option(spec: &mut ServiceSpec, option: &str, value: &str) {
    let driver = task(spec).log_driver.get_or_insert_default();
    driver.name = "local".into();
    driver.options.insert(option.into(), value.into());
}

#[test]
fn ordinary_log_options_need_no_grant() {
    let logged = spec(WEB, |spec| {
        log_option(spec, "tag", "shop/{{.Name}}/{{ .ID }}");
        log_option(spec, "max-file", "10");
        log_option(spec, "max-buffer-size", "4MB");
    });
    run(&mut confined(), create(logged)).unwrap();
}

fn privileges(spec: &mut ServiceSpec) -> &mut Privileges {
    container(spec).privileges.get_or_insert_default()
}

fn mount<'a>(spec: &'a mut ServiceSpec, kind: Type, source: &str) -> &'a mut Mount {
    let mounts = &mut container(spec).mounts;
    mounts.push(Mount {
        r#type: kind.into(),
        source: source.into(),
        target: format!("/mnt/{}", mounts.len()),
        ..Mount::default()
    });
    mounts.last_mut().unwrap()
}

fn volume(spec: &mut ServiceSpec) -> &mut VolumeOptions {
    let mount = mount(spec, Type::Volume, "shop_data");
    mount.volume_options.get_or_insert_default()
}

fn ulimit(spec: &mut ServiceSpec, name: &str, hard: i64) {
    container(spec).ulimits.push(Ulimit {
        name: name.into(),
        soft: 1,
        hard,
    });
}

fn resources(spec: &mut ServiceSpec) -> &mut ResourceRequirements {
    task(spec).resources.get_or_insert_default()
}

fn limits(spec: &mut ServiceSpec) -> &mut Resources {
    resources(spec).limits.get_or_insert_default()
}

fn reservations(spec: &mut ServiceSpec) -> &mut Resources {
    resources(spec).reservations.get_or_insert_default()
}

fn gpu() -> GenericResource {
    GenericResource {
        resource: Some(Resource::DiscreteResourceSpec(DiscreteGenericResource {
            kind: "gpu".into(),
            value: 1,
        })),
    }
}

fn limited() -> State {
    let mut state = confined();
    follow(&mut state, LIMITS).unwrap();
    state
}

/// Checks that a command is denied, and that it succeeds after following the hint.
fn check_denial(mut state: State, op: &Op, field: &str, grant: &str) {
    let message = denied(&mut state, op.clone());
    assert!(message.contains(field), "{field}: {message}");
    assert!(!message.contains(SENSITIVE), "{message}");
    if grant.is_empty() {
        assert!(message.ends_with("[no grant allows this]"), "{message}");
        return;
    }
    assert!(hint(&message).ends_with(grant), "{grant}: {message}");
    let service = state.service(WEB).map(|service| Service::clone(service));
    follow(&mut state, hint(&message)).unwrap();
    // Changing the grants can discard a previous spec that the test planted.
    state.set_service(WEB, service);
    run(&mut state, op.clone()).unwrap_or_else(|error| panic!("{grant}: {error}"));
}

#[test]
fn every_row_is_enforced_on_create_update_and_rollback() {
    for (field, grant, edit) in ROWS {
        let mut state = limited();
        check_denial(state.clone(), &create(spec(WEB, edit)), field, grant);
        run(&mut state, create(spec(WEB, |_| ()))).unwrap();
        check_denial(state.clone(), &update(spec(WEB, edit)), field, grant);
        // No command can store such a previous spec, so this is the second line of defense.
        let mut service = Service::clone(state.service(WEB).unwrap());
        service.previous_spec = Some(spec(WEB, edit));
        state.set_service(WEB, Some(service));
        for is_automatic in [false, true] {
            check_denial(state.clone(), &rollback(WEB, is_automatic), field, grant);
        }
    }
}

#[test]
fn no_grant_can_be_taken_away_while_it_is_used_or_restored_by_a_rollback() {
    for (field, _, edit) in ROWS.iter().filter(|(_, grant, _)| !grant.is_empty()) {
        let mut state = limited();
        let message = denied(&mut state, create(spec(WEB, edit)));
        let granted = hint(&message);
        follow(&mut state, granted).unwrap();
        let undo = match granted.rsplit(" && ").next().unwrap() {
            limit if limit.contains("--max-") => LIMITS.to_owned(),
            last => format!("{last} --remove"),
        };
        run(&mut state, create(spec(WEB, edit))).unwrap();
        let error = follow(&mut state, &undo).unwrap_err().to_string();
        // A raised limit is also the new default, so another field can be named too.
        assert!(error.contains(field), "{field}: {error}");

        let op = start_task(&state, WEB, "t1");
        assert_eq!(run(&mut state, op).unwrap().skipped, 0);
        let harmless = spec(WEB, |spec| {
            (limits(spec).memory_bytes, limits(spec).nano_cpus) = (64 << 20, 1_000_000_000);
            container(spec).pids_limit = 100;
        });
        run(&mut state, update(harmless)).unwrap();
        if !["Mode", "dynamic ports"].contains(field) {
            let error = follow(&mut state, &undo).unwrap_err().to_string();
            assert!(error.contains("task t1, which hasn't stopped"), "{error}");
        }

        run(&mut state, report("w1", "t1", TaskState::Shutdown)).unwrap();
        follow(&mut state, &undo).unwrap_or_else(|error| panic!("{undo}: {error}"));
        let error = rejected(&mut state, rollback(WEB, false)).to_string();
        assert!(error.contains("does not have a previous spec"), "{error}");
    }
}

#[test]
fn unconfined_services_are_not_restricted() {
    let is_local = |grant: &str| !grant.contains("bank");
    for (field, _, edit) in ROWS
        .iter()
        .filter(|row| is_local(row.1) && row.0 != "Labels")
    {
        let mut spec = spec("blog_web", edit);
        task(&mut spec)
            .networks
            .retain(|network| network.target != "shop_net");
        run(&mut limited(), create(spec)).unwrap_or_else(|error| panic!("{field}: {error}"));
    }
}

#[test]
fn ordinary_settings_need_no_grant() {
    let ordinary = spec(WEB, |spec| {
        container(spec).image = "example.com/shop/web:1".into();
        container(spec).labels = map(STACK_LABEL, "shop");
        container(spec).capability_add = vec!["cap_chown".into()];
        container(spec).sysctls = map("net.ipv4.tcp_syncookies", "1");
        container(spec).oom_score_adj = 1;
        // `docker stack deploy` sends these empty objects.
        privileges(spec).selinux_context = Some(Default::default());
        volume(spec).driver_config = driver("local", "");
        mount(spec, Type::Volume, "");
        mount(spec, Type::Volume, "shop_{{.Task.Slot}}");
        mount(spec, Type::Tmpfs, "");
        ulimit(spec, "nofile", 65_536);
        task(spec).log_driver = driver("json-file", "max-size");
        join(spec, "shop_net");
        publish(spec, 0);
        attach(spec, PayloadId::secret("shop_pw"), "shop_pw");
        attach(spec, PayloadId::config("shop_pw"), "shop_pw");
    });
    run(&mut limited(), create(ordinary)).unwrap();
}

#[test]
fn a_grant_allows_only_its_own_value() {
    let mut state = limited();
    let grants = "waxseal stack confine shop --bind /srv/shop:ro --port 8000-8010";
    follow(&mut state, grants).unwrap();
    let edits: [Edit; 5] = [
        |spec| _ = mount(spec, Type::Bind, "/srv/shop"),
        |spec| mount(spec, Type::Bind, "/srv/shop/link").readonly = true,
        |spec| {
            let mount = mount(spec, Type::Bind, "/srv/shop");
            mount.readonly = true;
            mount
                .bind_options
                .get_or_insert_default()
                .readonlynonrecursive = true;
        },
        |spec| _ = publish(spec, 8011),
        |spec| publish(spec, 8010).protocol = 1,
    ];
    for edit in edits {
        denied(&mut state, create(spec(WEB, edit)));
    }
    run(
        &mut state,
        create(spec(WEB, |spec| _ = publish(spec, 8010))),
    )
    .unwrap();
}

#[test]
fn a_denial_lists_every_violation_and_one_command_for_the_stack() {
    let mut state = limited();
    let job = spec(WEB, |spec| {
        spec.mode = Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 5,
            total_completions: 50,
        }));
        container(spec).capability_add = vec!["NET_ADMIN".into()];
        publish(spec, 8080);
        (limits(spec).memory_bytes, reservations(spec).memory_bytes) = (256 << 20, 128 << 20);
    });
    let message = denied(&mut state, create(job.clone()));
    assert_eq!(
        message,
        "service shop_web isn't allowed: (1) ContainerSpec.CapabilityAdd: \"NET_ADMIN\" isn't \
         granted, (2) EndpointSpec.Ports: \"8080/tcp\" isn't granted, (3) \
         Resources.Limits.MemoryBytes: 256m exceeds the limit of 64m, (4) \
         Resources.Reservations.MemoryBytes: 128m exceeds the limit of 64m, (5) Mode: 5 exceeds \
         the limit of 3; an administrator can grant what is missing with `waxseal stack confine \
         shop --port 8080/tcp --cap NET_ADMIN --max-replicas 5 --max-memory 256m`"
    );
    follow(&mut state, hint(&message)).unwrap();
    run(&mut state, create(job)).unwrap();
    let shop = state.confinement("shop").unwrap();
    assert!(shop.has(crate::access::GrantKind::Image, "docker.io/library/nginx"));
}

#[test]
fn every_network_setting_is_enforced_on_create() {
    fn subnets(spec: &mut NetworkSpec, subnets: &[&str]) {
        let configs = subnets.iter().map(|subnet| IpamConfig {
            subnet: (*subnet).into(),
            ..IpamConfig::default()
        });
        spec.ipam.get_or_insert_default().configs = configs.collect();
    }
    type NetworkEdit = fn(&mut NetworkSpec);
    #[rustfmt::skip]
    let rows: [(&str, &str, NetworkEdit); 9] = [
        ("Driver", "", |spec| spec.driver_config = driver("macvlan", "")),
        ("Driver", "", |spec| spec.driver_config = driver("bridge", "")),
        ("Ingress", "", |spec| spec.ingress = true),
        ("ConfigFrom", "", |spec| spec.config_from = "uplink".into()),
        ("Subnet", "--subnet 10.8.0.0/24", |spec| subnets(spec, &["10.8.0.0/24"])),
        ("IPAM.Config", "", |spec| subnets(spec, &["", ""])),
        ("IPAM.Driver", "", |spec| spec.ipam = Some(IpamOptions { driver: driver("", "x"), configs: Vec::new() })),
        ("Options", "--network-opt com.docker.network.driver.overlay.vxlanid_list", |spec| {
            let options = map(crate::objects::networks::VXLAN_IDS, "9000");
            spec.driver_config.get_or_insert_default().options = options;
        }),
        ("Labels", "", |spec| spec.annotations.as_mut().unwrap().labels = map("com.docker.swarm.internal", "")),
    ];
    for (field, grant, edit) in rows {
        check_denial(confined(), &create_network("shop_a", edit), field, grant);
    }
    let mut state = confined();
    let encrypted = |spec: &mut NetworkSpec| spec.driver_config = driver("overlay", "encrypted");
    for index in 1..16 {
        run(
            &mut state,
            create_network(&format!("shop_{index}"), encrypted),
        )
        .unwrap();
    }
    let op = create_network("SHOP_a", |_| ());
    check_denial(state, &op, "number of networks", "--max-networks 17");
}

#[test]
fn the_number_of_services_secrets_and_configs_is_limited() {
    let mut state = confined();
    follow(&mut state, "waxseal stack confine shop --max-objects 1").unwrap();
    run(&mut state, create(spec(WEB, |_| ()))).unwrap();
    run(&mut state, update(spec(WEB, |_| ()))).unwrap();
    for op in [
        create(spec("shop_db", |_| ())),
        create_secret("shop_b", "shop_b", b"x"),
        create_config("shop_b", "shop_b", b"x"),
    ] {
        check_denial(state.clone(), &op, "number of", "--max-objects 2");
    }
    let error = follow(&mut state, "waxseal stack confine shop --max-objects 0").unwrap_err();
    assert!(error.to_string().contains("number of secrets"), "{error}");
}

#[test]
fn secret_drivers_are_rejected() {
    let mut op = create_secret("shop_b", "shop_b", b"x");
    if let Op::CreateSecret(op) = &mut op {
        let spec = op.secret.as_mut().unwrap().spec.as_mut().unwrap();
        spec.driver = driver("vault", "").map(Box::new);
    }
    let error = rejected(&mut confined(), op).to_string();
    assert!(error.contains("vault"), "{error}");
}
