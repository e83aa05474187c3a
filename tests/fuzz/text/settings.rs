//! Fuzzes configuration files, and the small languages in flags, labels, and options.

use std::{collections::BTreeMap, net::IpAddr};

use http::Uri;
use waxseal_api::RegistryCredentials;
use waxseal_client::Socket;
use waxseal_cluster::{
    Cidr, identity,
    objects::{
        Annotations, ContainerSpec, Driver, ExternalCa, Node, NodeStatus, Role, SecretSpec,
        ServiceSpec, StackGrant, Task,
    },
    plan::parse_constraints,
    sources::take_origin,
    variables,
};
use waxseal_daemon::MetricsAddress;
use waxseal_secrets::{
    FileTarget, Kind, RolloutPolicy, env_file, parse_duration, target_path,
    variables::{plaintext_password, value},
};

use crate::{
    Target,
    part::{Part, lines, part, target, text},
};

const DAEMON_JSON: &str = r#"{"hosts":["unix:///run/a/a.sock","tcp://[::1]:1","fd://"],
    "data-root":"/d","exec-root":"/e","pidfile":"p","group":"","engine":"unix:///var/run/e.sock",
    "labels":["a=b"],"node-generic-resources":["gpu=a","gpu=b","ssd=2"],"debug":true,
    "log-level":"warn","log-format":"json","swarm-default-advertise-addr":"eth0",
    "shutdown-timeout":-1,"orphan-tasks":"keep","native-tasks":"any",
    "insecure-registries":["a:1"],"registry-mirrors":["https://m"],"metrics-addr":"[::1]:2",
    "unlock-key-file":"credential:k","unlock-key-command":"/bin/a b",
    "unlock-key-save-command":"/bin/c","tls12":true,"tls":true,"tlsverify":true,"tlscacert":"a",
    "tlscert":"b","tlskey":"c","user-api":"0.0.0.0:3",
    "sockets":[{"path":"/run/b/b.sock","role":"deployer","stacks":["shop"],"group":"g"}],
    "secret-commands":{"store":"/bin/d e"},"secret-command-user":"7:8"}"#;

pub(crate) fn targets() -> Vec<Target> {
    const CONFIG_WORDS: &[&str] = &[
        "\u{feff}",
        "admin",
        "/var/run/",
        "/..",
        "SWMKEY-",
        "://",
        "null",
    ];
    const SPEC_WORDS: &[&str] = &[
        "==",
        "node.role",
        "node.platform.os",
        "engine.labels.",
        "waxseal.source.",
        "/../",
        "::",
        "/128",
        "4294967295",
        "18446744073709551615",
        "SIG",
        "RTMAX-",
    ];
    const ADDRESS_WORDS: &[&str] = &[
        "https://",
        "http://",
        "localhost",
        "[::1]",
        "%2e",
        "@",
        ":0",
    ];
    vec![
        // The file is held as JSON values, and each one is copied once.
        target!(
            "configuration",
            (512 << 10, 512),
            CONFIG_WORDS,
            CONFIGURATION
        ),
        target!("spec-text", (64 << 10, 128), SPEC_WORDS, SPEC_TEXT),
        target!("address", (64 << 10, 64), ADDRESS_WORDS, ADDRESSES),
    ]
}

const CONFIGURATION: &[Part] = &[
    part!(daemon_json, [DAEMON_JSON, "{}"]),
    part!(
        docker_json,
        [
            r#"{"auths":{"https://r/v1/":{"auth":"dXNlcjptYXJrZXI="}},"credsStore":"a"}"#,
            r#"{"auths":{"r":{"username":"a","password":"b","identitytoken":"c"}}}"#,
        ]
    ),
];

const SPEC_TEXT: &[Part] = &[
    part!(
        constraint,
        ["10.0.0.1\nnode.ip == 10.0.0.0/8", "\nnode.labels.zone!=a"]
    ),
    part!(duration, ["500ms", "90d"]),
    part!(
        labels,
        [
            "waxseal.secrets=rolling\nwaxseal.secrets.signal=SIGHUP\nwaxseal.secrets.delay=1s\n\
             waxseal.secrets.parallelism=2\nwaxseal.secrets.failure-action=rollback",
            "waxseal.identity=true\nwaxseal.identity.lifetime=1h\nwaxseal.identity.owner=1:2\n\
             waxseal.identity.dns=a.example,b\nwaxseal.identity.jwt.a=b\n\
             waxseal.identity.pkcs12=true",
        ]
    ),
    part!(
        secret_variables,
        ["DB_PASSWORD\ndb\n/run/secrets/db\nURL=x://a:b@c\n/data\nvalue\r\n"]
    ),
    part!(
        source_options,
        [
            "generate\nformat=hex\nlength=16\nrotate=720h",
            "vault\nref=a/b\nwaxseal.source.field=c"
        ]
    ),
    part!(
        grant,
        [
            "port\n8000-8010/udp",
            "network\nproxy",
            "subnet\n10.1.0.0/16",
            "bind\n/srv/a:ro",
            "cap\nnet_admin",
            "image\nregistry.example/shop/*",
            "constraint\nnode.role==worker",
            "max-replicas\n3",
            "max-memory\n512m",
            "max-cpus\n1.5",
        ]
    ),
    part!(
        file_reference,
        ["db", "source=db,target=/a/../b,uid=1,gid=2,mode=0400"]
    ),
    part!(signal, ["sigterm", "RTMIN+3", "9"]),
    part!(generic_resources, ["gpu=a\ngpu=b\nssd=2"]),
    part!(stack_env_file, ["# a\nA=b c # d\r\nE=\"f\"\nG=\n"]),
    part!(
        point_in_time,
        [
            "2026-02-18",
            "2026-02-18T09:30:05.25-01:30",
            "-.5h1ms",
            "7.5"
        ]
    ),
];

const ADDRESSES: &[Part] = &[
    part!(
        socket,
        ["unix:///run/a.sock", "tcp://[fe80::1%eth0]:2376/", "host:1"]
    ),
    part!(network, ["10.1.2.3/8", "2001:db8::1"]),
    part!(metrics, ["[::1]:9323", ":1"]),
    part!(advertised, ["0.0.0.0:2377\n10.0.0.1:0", "[::1]\n"]),
    part!(signer_url, ["https://user:p%40ss@[::1]:8888/sign?a=b"]),
    part!(
        vault_address,
        ["https://vault.example:8200", "http://127.0.0.1/"]
    ),
    part!(vault_path, ["/team/kv%2f/"]),
    part!(user_api_host, ["Manager-1.example", "::ffff:10.0.0.1"]),
];

/// Returns the `KEY=VALUE` lines of a text.
fn pairs(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// Checks that no file gives a restricted socket full access.
fn daemon_json(input: &[u8]) -> bool {
    let Ok(config) = waxseal::fuzz::daemon_config(input) else {
        return false;
    };
    assert!(config.data_root.is_absolute() && config.exec_root.is_absolute());
    for socket in &config.sockets {
        assert_ne!(socket.role, Role::Admin);
        let directory = socket.path.parent().expect("an absolute path");
        assert!(!config.hosts.iter().any(|host| host.starts_with(directory)));
    }
    true
}

/// Checks that the daemon can read the header that the CLI builds from Docker's configuration.
fn docker_json(input: &[u8]) -> bool {
    let Ok(Some(header)) = waxseal::fuzz::registry_header(input, "r") else {
        return false;
    };
    assert!(header.is_sensitive());
    let credentials = RegistryCredentials::from_header(header.to_str().expect("Base64"));
    assert!(!credentials.is_anonymous());
    true
}

/// The lines are a node's address and a constraint, which can't hold together with its opposite.
fn constraint(input: &[u8]) -> bool {
    let [addr, constraint] = lines(input);
    let node = Node {
        status: Some(NodeStatus {
            addr,
            ..NodeStatus::default()
        }),
        ..Node::default()
    };
    let both = [
        constraint.replace("!=", "=="),
        constraint.replace("==", "!="),
    ];
    let Ok(both) = parse_constraints(&both) else {
        return false;
    };
    assert!(!both.iter().all(|constraint| constraint.matches(&node)));
    true
}

fn duration(input: &[u8]) -> bool {
    let Some(duration) = parse_duration(&text(input)) else {
        return false;
    };
    if let Ok(millis) = u32::try_from(duration.as_millis()) {
        assert_eq!(parse_duration(&format!("{millis}ms")), Some(duration));
    }
    true
}

/// The input is the value of `--since`, whose normalized form must mean the same time.
fn point_in_time(input: &[u8]) -> bool {
    let Some(time) = waxseal::fuzz::point_in_time(&text(input)) else {
        return false;
    };
    assert_eq!(waxseal::fuzz::point_in_time(&time), Some(time));
    true
}

fn labels(input: &[u8]) -> bool {
    let labels = pairs(&text(input));
    let following = RolloutPolicy::of_labels(labels.iter().map(|(key, value)| (&**key, &**value)));
    let is_accepted = following
        .inspect(|policy| assert_ne!(policy.parallelism, Some(0)))
        .is_ok();
    let spec = ServiceSpec {
        annotations: Some(Annotations {
            labels,
            ..Annotations::default()
        }),
        ..ServiceSpec::default()
    };
    if let Some(settings) = identity::settings_of(&spec) {
        // The names of tokens become file names, and DNS names go into a certificate.
        assert!(
            settings
                .tokens
                .keys()
                .all(|name| !name.contains(['/', '.', '\0']))
        );
        assert!(
            settings
                .dns_names
                .iter()
                .all(|dns_name| dns_name.is_ascii() && !dns_name.contains(['*', ' ']))
        );
    }
    is_accepted
}

/// A value from a stack's `env_file` is the rest of its line, with nothing removed.
fn stack_env_file(input: &[u8]) -> bool {
    let Ok(file) = env_file::parse_stack(input, "p_") else {
        return false;
    };
    assert!(env_file::lines_unlike_stack(input, &file).is_empty());
    true
}

/// The lines are a variable's name, its label's value, a secret's target, an environment entry, a
/// mount's target, and the secret's data. The launcher must be able to parse what is accepted.
fn secret_variables(input: &[u8]) -> bool {
    let [name, label, target, entry, mount, data] = lines(input);
    if let Some(found) = plaintext_password(&entry) {
        assert_eq!(entry.split('=').next(), Some(found));
    }
    if let Ok(value) = value(data.as_bytes()) {
        assert!(!value.contains(&0) && data.len() - value.len() <= 2);
    }
    let mut container = ContainerSpec {
        env: vec![entry],
        secrets: vec![Default::default()],
        mounts: vec![Default::default()],
        ..ContainerSpec::default()
    };
    container.secrets[0].file.get_or_insert_default().name = target;
    container.mounts[0].target = mount;
    let mut task = Task::default();
    task.spec.get_or_insert_default().container = Some(container);
    task.variables.insert(name, label);
    let Ok(found) = variables::of_task(&task) else {
        return false;
    };
    assert!(!found[0].name.contains(['=', ',', '\0', '{']));
    assert!(found[0].path.starts_with('/') && !found[0].path.contains([',', '\0']));
    true
}

/// The first line is a secret's driver, and the others are its options and labels.
fn source_options(input: &[u8]) -> bool {
    let [name, rest] = lines(input);
    let (labels, options) = pairs(&rest)
        .into_iter()
        .partition(|(key, _)| key.contains('.'));
    let mut spec = SecretSpec {
        annotations: Some(Annotations {
            labels,
            ..Annotations::default()
        }),
        driver: Some(Box::new(Driver { name, options })),
        ..SecretSpec::default()
    };
    let Ok(Some(origin)) = take_origin(&mut spec) else {
        return false;
    };
    // Clients send back the driver that they were shown.
    spec.driver = Some(Box::new(origin.to_driver()));
    assert_eq!(take_origin(&mut spec), Ok(Some(origin)));
    true
}

/// The lines are a grant's kind and value. `flag` is a command for an administrator to paste.
fn grant(input: &[u8]) -> bool {
    let [kind, value] = lines(input);
    let Ok(grant) = StackGrant::parse(&kind, &value) else {
        return false;
    };
    assert!(
        !grant.value.contains(|c: char| c == '\'' || c.is_control()),
        "{}",
        grant.flag()
    );
    assert_eq!(StackGrant::parse(&kind, &grant.value), Ok(grant));
    true
}

/// The input is the value of `--secret`, whose target must resolve to a clean, absolute path.
fn file_reference(input: &[u8]) -> bool {
    let Some(reference) = waxseal::fuzz::secret_reference(&text(input)) else {
        return false;
    };
    let field = |name: &str| reference["File"][name].as_str().expect("a text");
    let parsed = FileTarget::parse(
        Kind::Secret,
        field("Name"),
        field("UID"),
        field("GID"),
        0o444,
    );
    let Ok(target) = parsed else {
        return false;
    };
    let path = target.path();
    let mut parts = path.strip_prefix('/').expect("an absolute path").split('/');
    assert!(
        parts.all(|part| !matches!(part, "" | "." | "..")),
        "{path:?}"
    );
    assert!(
        target_path(Kind::Config, path)
            .ok()
            .is_none_or(|again| again == path)
    );
    true
}

fn signal(input: &[u8]) -> bool {
    let number = waxseal_native::signal_number(&text(input));
    number
        .inspect(|value| assert!((1..=64).contains(value)))
        .is_some()
}

fn generic_resources(input: &[u8]) -> bool {
    let settings: Vec<String> = text(input).lines().map(str::to_owned).collect();
    let resources = waxseal_agent::parse_generic_resources(&settings);
    resources
        .inspect(|resources| assert_eq!(resources.len(), settings.len()))
        .is_ok()
}

fn socket(input: &[u8]) -> bool {
    let Ok(socket) = Socket::parse(&text(input), "-H") else {
        return false;
    };
    let again = Socket::parse(&socket.to_string(), "-H");
    assert_eq!(again.expect("our own text"), socket);
    true
}

fn network(input: &[u8]) -> bool {
    let parsed = text(input).parse::<Cidr>();
    parsed
        .inspect(|value| assert_eq!(value.to_string().parse(), Ok(*value)))
        .is_ok()
}

fn metrics(input: &[u8]) -> bool {
    let Ok(address) = text(input).parse::<MetricsAddress>() else {
        return false;
    };
    assert_eq!(address.to_string().parse(), Ok(address));
    true
}

/// The lines are `--listen-addr` and `--advertise-addr`.
fn advertised(input: &[u8]) -> bool {
    let [listen, advertise] = lines(input);
    let address = waxseal_daemon::fuzz::advertise_address(&listen, &advertise);
    address
        .inspect(|addr| assert!(!addr.ip().is_unspecified()))
        .is_some()
}

/// Checks that the password in an external CA's URL is hidden, and is sent in only one header.
fn signer_url(input: &[u8]) -> bool {
    let url = text(input);
    let shown = ExternalCa::masked_url(&url);
    let Some(request) = waxseal_manager::fuzz::signer_request(&url) else {
        return false;
    };
    assert!(!request.headers()["host"].as_bytes().contains(&b'@'));
    if let Some(authorization) = request.headers().get("authorization") {
        assert!(authorization.is_sensitive());
        assert!(shown[5..].starts_with("://***@"), "{shown}");
    }
    true
}

/// Checks that secrets travel without TLS only on the loopback interface.
fn vault_address(input: &[u8]) -> bool {
    let Ok(url) = waxseal_sources::fuzz::vault_address(&text(input)) else {
        return false;
    };
    if !url.starts_with("https://") {
        let url: Uri = url.parse().expect("a loopback URL");
        let host = url.host().expect("a host").trim_matches(['[', ']']);
        assert!(host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
    }
    true
}

/// Checks that a mount's path can't lead to another part of Vault's API.
fn vault_path(input: &[u8]) -> bool {
    let Ok(path) = waxseal_sources::fuzz::vault_path(&text(input)) else {
        return false;
    };
    assert!(
        path.split('/').all(|part| !matches!(part, "" | "." | "..")),
        "{path}"
    );
    assert!(
        !path.contains(['?', '#', '\\']) && !path.contains("%2E"),
        "{path}"
    );
    true
}

fn user_api_host(input: &[u8]) -> bool {
    let Some(host) = waxseal_ca::canonical_host(&text(input)) else {
        return false;
    };
    assert_eq!(waxseal_ca::canonical_host(&host), Some(host));
    true
}
