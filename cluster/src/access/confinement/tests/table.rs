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
    ("Image", "", |it| container(it).image = "host".into()),
    ("Image", "", |it| container(it).image = "index.docker.io/library/host:latest".into()),
    ("Image", "", |it| container(it).image = "4740ae6347b0".into()),
    ("Image", "", |it| container(it).image = "docker.io/library/sha256:4740ae".into()),
    ("Image", "--image docker.io/library/redis", |it| container(it).image = "redis:7".into()),
    ("Image", "--image example.com/shop2/a", |it| container(it).image = "example.com/shop2/a".into()),
    ("NetworkAttachmentSpec", "", |it| task(it).attachment = Some(ContainerAttachmentSpec::default())),
    ("CredentialSpec", "", |it| privileges(it).credential_spec = Some(Default::default())),
    ("Type", "", |it| _ = mount(it, Type::Cluster, "shop_data")),
    ("Source", "--bind /srv/shop", |it| _ = mount(it, Type::Bind, "/srv/shop/")),
    ("Source", "--bind '/srv/my shop:ro'", |it| mount(it, Type::Bind, "/srv/my shop").readonly = true),
    ("Source", "--bind /run/pipe", |it| _ = mount(it, Type::Npipe, "/run/pipe")),
    ("Source", "", |it| _ = mount(it, Type::Bind, "/srv/shop/../../etc")),
    ("Source", "", |it| _ = mount(it, Type::Bind, "/srv/{{.Service.Name}}")),
    ("Source", "", |it| _ = mount(it, Type::Bind, "/srv/a'b")),
    ("Propagation", "", |it| mount(it, Type::Tmpfs, "").bind_options.get_or_insert_default().propagation = 2),
    ("DriverConfig.Name", "--volume-driver nfs", |it| volume(it).driver_config = driver("nfs", "")),
    ("DriverConfig.Options", "", |it| volume(it).driver_config = driver("local", "o")),
    ("Source", "--volume bank_data", |it| _ = mount(it, Type::Volume, "bank_data")),
    ("Source", "--volume SHOP_data", |it| _ = mount(it, Type::Volume, "SHOP_data")),
    ("Source", "--volume shopping", |it| _ = mount(it, Type::Volume, "shopping")),
    ("Source", "", |it| _ = mount(it, Type::Volume, "{{.Service.Labels.x}}")),
    ("Source", "", |it| _ = mount(it, Type::Volume, "shop{{.Service.Labels.x}}_")),
    ("TmpfsOptions", "", |it| mount(it, Type::Tmpfs, "").tmpfs_options.get_or_insert_default().options = "[[\"dev\"]]".into()),
    ("CapabilityAdd", "--cap SYS_ADMIN", |it| container(it).capability_add = vec!["cap_sys_Admin".into()]),
    ("CapabilityAdd", "--cap NET_RAW", |it| container(it).capability_add = vec!["NET_RAW".into()]),
    ("CapabilityAdd", "--cap ALL", |it| container(it).capability_add = vec!["all".into()]),
    ("Seccomp", "--privilege seccomp", |it| privileges(it).seccomp.get_or_insert_default().mode = 1),
    ("Seccomp", "--privilege seccomp", |it| privileges(it).seccomp.get_or_insert_default().profile = SENSITIVE.into()),
    ("AppArmor", "--privilege apparmor", |it| privileges(it).apparmor.get_or_insert_default().mode = 1),
    ("SELinux", "--privilege selinux", |it| privileges(it).selinux_context.get_or_insert_default().disable = true),
    ("Isolation", "--privilege isolation", |it| container(it).isolation = 1),
    ("Sysctls", "--sysctl kernel.shmmax", |it| container(it).sysctls = map("kernel.shmmax", SENSITIVE)),
    ("Ulimits", "--ulimit nofile", |it| ulimit(it, "nofile", -1)),
    ("Ulimits", "--ulimit nproc", |it| ulimit(it, "nproc", 65_537)),
    ("Ulimits", "--ulimit memlock", |it| ulimit(it, "memlock", 1)),
    ("OomScoreAdj", "--privilege oom-score-adj", |it| container(it).oom_score_adj = -1),
    ("LogDriver.Name", "--log-driver syslog", |it| task(it).log_driver = driver("syslog", "syslog-address")),
    ("LogDriver.Options", "", |it| task(it).log_driver = driver("", "syslog-address")),
    ("LogDriver.Options", "--log-driver local", |it| log_option(it, "tag", "{{printf \"%0900000d\" 1}}")),
    ("LogDriver.Options", "--log-driver local", |it| log_option(it, "max-file", "1001")),
    ("LogDriver.Options", "--log-driver local", |it| log_option(it, "max-buffer-size", "1g")),
    ("StopGracePeriod", "--privilege slow-stop", |it| container(it).stop_grace_period.get_or_insert_default().seconds = 601),
    ("dynamic ports", "--max-dynamic-ports 2", |it| { publish(it, 0); publish(it, 0).publish_mode = 1 }),
    ("Source", "--bind /srv/a", |it| { let it = mount(it, Type::Bind, "/srv/a"); it.readonly = true; it.bind_options.get_or_insert_default().nonrecursive = true }),
    ("Networks", "--network host", |it| _ = join(it, "host")),
    ("Networks", "--network bridge", |it| _ = join(it, "bridge")),
    ("Networks", "--network bridge", |it| task(it).networks.clear()),
    ("Networks", "--network proxy", |it| _ = join(it, "proxy")),
    ("Networks", "--network proxy", |it| it.networks_beside_task = !join(it, "proxy").target.is_empty()),
    ("Networks", "bank --share bank_net && waxseal stack confine shop --network bank_net", |it| _ = join(it, "bank_net")),
    ("DriverOpts", "", |it| join(it, "shop_net").driver_attachment_opts = map("sysctls", SENSITIVE)),
    ("Ports", "--port 22/tcp", |it| _ = publish(it, 22)),
    ("Ports", "--port 30000/udp", |it| publish(it, 30000).protocol = 1),
    ("Ports", "--port 2377/tcp", |it| { join(it, "shop_net"); publish(it, 2377).publish_mode = 1 }),
    ("dynamic ports", "--max-dynamic-ports 2", |it| { publish(it, 0); publish(it, 0).target_port = 81 }),
    ("Secrets", "secret allow bank_pw --stack shop", |it| attach(it, PayloadId::secret("bank_pw"), "bank_pw")),
    ("Secrets", "secret allow global --stack shop", |it| attach(it, PayloadId::secret("global"), "global")),
    ("Configs", "config allow bank_pw --stack shop", |it| attach(it, PayloadId::config("bank_pw"), "bank_pw")),
    ("Labels", "", |it| it.annotations.as_mut().unwrap().labels = map(STACK_LABEL, "bank")),
    ("ContainerSpec.Labels", "", |it| container(it).labels = map(STACK_LABEL, "other")),
    ("ContainerSpec.Labels", "", |it| container(it).labels = map("COM.docker.swarm.service.name", SENSITIVE)),
    ("VolumeOptions.Labels", "", |it| volume(it).labels = map("com.docker.compose.project", SENSITIVE)),
    ("VolumeOptions.Labels", "", |it| volume(it).labels = map(STACK_LABEL, "{{.Service.Labels.x}}")),
    ("Mode", "--max-replicas 4", |it| it.mode = Some(Mode::Replicated(ReplicatedService { replicas: 4 }))),
    ("Limits.MemoryBytes", "--max-memory 1g", |it| limits(it).memory_bytes = 1 << 30),
    ("Limits.NanoCPUs", "--max-cpus 1.5", |it| limits(it).nano_cpus = 1_500_000_000),
    ("Pids", "--max-pids 101", |it| container(it).pids_limit = 101),
    ("Reservations.MemoryBytes", "--max-memory 65m", |it| reservations(it).memory_bytes = 65 << 20),
    ("SwapBytes", "", |it| resources(it).swap_bytes = Some(-1)),
    ("GenericResources", "--generic-resource gpu", |it| reservations(it).generic = vec![gpu()]),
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
    let logged = spec(WEB, |it| {
        log_option(it, "tag", "shop/{{.Name}}/{{ .ID }}");
        log_option(it, "max-file", "10");
        log_option(it, "max-buffer-size", "4MB");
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
    let service = state.service(WEB).map(|it| Service::clone(it));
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
        let harmless = spec(WEB, |it| {
            (limits(it).memory_bytes, limits(it).nano_cpus) = (64 << 20, 1_000_000_000);
            container(it).pids_limit = 100;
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
    for (field, _, edit) in ROWS.iter().filter(|it| is_local(it.1) && it.0 != "Labels") {
        let mut spec = spec("blog_web", edit);
        task(&mut spec)
            .networks
            .retain(|it| it.target != "shop_net");
        run(&mut limited(), create(spec)).unwrap_or_else(|error| panic!("{field}: {error}"));
    }
}

#[test]
fn ordinary_settings_need_no_grant() {
    let ordinary = spec(WEB, |it| {
        container(it).image = "example.com/shop/web:1".into();
        container(it).labels = map(STACK_LABEL, "shop");
        container(it).capability_add = vec!["cap_chown".into()];
        container(it).sysctls = map("net.ipv4.tcp_syncookies", "1");
        container(it).oom_score_adj = 1;
        // `docker stack deploy` sends these empty objects.
        privileges(it).selinux_context = Some(Default::default());
        volume(it).driver_config = driver("local", "");
        mount(it, Type::Volume, "");
        mount(it, Type::Volume, "shop_{{.Task.Slot}}");
        mount(it, Type::Tmpfs, "");
        ulimit(it, "nofile", 65_536);
        task(it).log_driver = driver("json-file", "max-size");
        join(it, "shop_net");
        publish(it, 0);
        attach(it, PayloadId::secret("shop_pw"), "shop_pw");
        attach(it, PayloadId::config("shop_pw"), "shop_pw");
    });
    run(&mut limited(), create(ordinary)).unwrap();
}

#[test]
fn a_grant_allows_only_its_own_value() {
    let mut state = limited();
    let grants = "waxseal stack confine shop --bind /srv/shop:ro --port 8000-8010";
    follow(&mut state, grants).unwrap();
    let edits: [Edit; 5] = [
        |it| _ = mount(it, Type::Bind, "/srv/shop"),
        |it| mount(it, Type::Bind, "/srv/shop/link").readonly = true,
        |it| {
            let mount = mount(it, Type::Bind, "/srv/shop");
            mount.readonly = true;
            mount
                .bind_options
                .get_or_insert_default()
                .readonlynonrecursive = true;
        },
        |it| _ = publish(it, 8011),
        |it| publish(it, 8010).protocol = 1,
    ];
    for edit in edits {
        denied(&mut state, create(spec(WEB, edit)));
    }
    run(&mut state, create(spec(WEB, |it| _ = publish(it, 8010)))).unwrap();
}

#[test]
fn a_denial_lists_every_violation_and_one_command_for_the_stack() {
    let mut state = limited();
    let job = spec(WEB, |it| {
        it.mode = Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 5,
            total_completions: 50,
        }));
        container(it).capability_add = vec!["NET_ADMIN".into()];
        publish(it, 8080);
        (limits(it).memory_bytes, reservations(it).memory_bytes) = (256 << 20, 128 << 20);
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
        ("Driver", "", |it| it.driver_config = driver("macvlan", "")),
        ("Driver", "", |it| it.driver_config = driver("bridge", "")),
        ("Ingress", "", |it| it.ingress = true),
        ("ConfigFrom", "", |it| it.config_from = "uplink".into()),
        ("Subnet", "--subnet 10.8.0.0/24", |it| subnets(it, &["10.8.0.0/24"])),
        ("IPAM.Config", "", |it| subnets(it, &["", ""])),
        ("IPAM.Driver", "", |it| it.ipam = Some(IpamOptions { driver: driver("", "x"), configs: Vec::new() })),
        ("Options", "--network-opt com.docker.network.driver.overlay.vxlanid_list", |it| {
            let options = map(crate::objects::networks::VXLAN_IDS, "9000");
            it.driver_config.get_or_insert_default().options = options;
        }),
        ("Labels", "", |it| it.annotations.as_mut().unwrap().labels = map("com.docker.swarm.internal", "")),
    ];
    for (field, grant, edit) in rows {
        check_denial(confined(), &create_network("shop_a", edit), field, grant);
    }
    let mut state = confined();
    let encrypted = |it: &mut NetworkSpec| it.driver_config = driver("overlay", "encrypted");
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
