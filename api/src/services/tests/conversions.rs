//! Tests round trips of recorded requests, and rejected requests.

use serde::Deserialize;
use serde_json::{Value, json};
use waxseal_api_types::docker;
use waxseal_cluster::{objects::ServiceSpec, service_name, validate_service_spec};

use super::super::{defaults::insert_defaults, from_object, into_object, names, view};
use crate::{
    http::error::ApiError,
    json::decode::{TrailingBytes, decode},
};

/// Requests sent to Docker Engine 20.10, and the specs that it returned for them.
const SPECS: &str = include_str!("../../../tests/data/service-specs.jsonl");
/// Requests that Docker Engine 20.10 rejected, and its errors.
const ERRORS: &str = include_str!("../../../tests/data/service-errors.jsonl");

#[derive(Deserialize)]
struct Recorded {
    sent: Value,
    read: Value,
    endpoint: Value,
}

#[derive(Deserialize)]
struct Refused {
    sent: Value,
    status: u16,
    message: String,
}

fn object(sent: &Value) -> Result<ServiceSpec, ApiError> {
    let json = decode::<docker::ServiceSpec>(sent.to_string().as_bytes(), TrailingBytes::Refused)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let spec = into_object::service_spec(json)?;
    validate_service_spec(&spec)?;
    Ok(spec)
}

/// Returns the JSON as a client would parse it, so that numbers have only the digits that are sent.
fn rendered(json: &impl serde::Serialize) -> Value {
    serde_json::from_str(&serde_json::to_string(json).unwrap()).unwrap()
}

fn lines<'a, T: Deserialize<'a>>(text: &'a str) -> Vec<T> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Adds a field that newer clients expect but Docker 20.10 didn't have.
fn with_newer_fields(mut read: Value) -> Value {
    let container = &mut read["TaskTemplate"]["ContainerSpec"];
    if let Some(privileges) = container.get_mut("Privileges") {
        privileges["NoNewPrivileges"] = json!(false);
    }
    read
}

fn minimal(task: Value) -> Value {
    let mut spec = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "bb:1"}},
    });
    merge(&mut spec, task);
    spec
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

#[test]
fn recorded_errors_match_the_engine() {
    for refused in lines::<Refused>(ERRORS) {
        let error = object(&refused.sent).expect_err(&refused.message);
        assert_eq!(error.message, refused.message);
        assert_eq!(error.status.as_u16(), refused.status, "{}", refused.message);
    }
}

#[test]
fn generic_resources_round_trip() {
    let reserved = json!({"NanoCPUs": 2_000_000, "GenericResources": [
        {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}},
        // The CLI omits the value if it is zero.
        {"DiscreteResourceSpec": {"Kind": "fpga"}},
    ]});
    let sent = minimal(json!({"TaskTemplate": {"Resources": {"Reservations": reserved}}}));
    let spec = object(&sent).unwrap();
    let read = rendered(&from_object::task_spec(spec.task.as_ref().unwrap()));
    assert_eq!(read["Resources"]["Reservations"], reserved);
}

#[test]
fn unsupported_options_are_refused_by_name() {
    let container = |part: Value| json!({"TaskTemplate": {"ContainerSpec": part}});
    let host = |part: Value| {
        let mut spec = container(json!({"Image": "host", "Args": ["true"]}));
        merge(&mut spec, part);
        spec
    };
    let cases = [
        (
            json!({"TaskTemplate": {"PluginSpec": {"Name": "p"}}}),
            501,
            "TaskTemplate.PluginSpec",
        ),
        (
            json!({"TaskTemplate": {"NetworkAttachmentSpec": {"ContainerID": "c"}}}),
            501,
            "TaskTemplate.NetworkAttachmentSpec",
        ),
        (
            json!({"TaskTemplate": {"Runtime": "plugin"}}),
            501,
            "TaskTemplate.Runtime",
        ),
        (
            json!({"TaskTemplate": {"Resources": {"Reservations": {"GenericResources": [
                {"DiscreteResourceSpec": {"Kind": "gpu", "Value": -1}}]}}}}),
            400,
            "cannot ask for negative resource gpu",
        ),
        (
            json!({"TaskTemplate": {"Resources": {"Reservations": {"GenericResources": [{}]}}}}),
            400,
            "either NamedResourceSpec or DiscreteResourceSpec should be set",
        ),
        (
            json!({"TaskTemplate": {"Networks": [{"Target": "host", "Aliases": ["a"]}]}}),
            501,
            "Aliases",
        ),
        (
            json!({"TaskTemplate": {"Networks": [{"Target": "host", "DriverOpts": {"a": "b"}}]}}),
            501,
            "DriverOpts",
        ),
        (
            json!({"Mode": {"ReplicatedJob": {}}, "UpdateConfig": {"Parallelism": 1}}),
            400,
            "Jobs may not have an update config",
        ),
        (
            container(json!({"Privileges": {"CredentialSpec": {"Config": "c"}}})),
            501,
            "(ContainerSpec.Privileges.CredentialSpec): remove --credential-spec",
        ),
        (
            container(json!({"Configs": [{"ConfigID": "c", "ConfigName": "n", "Runtime": {}}]})),
            501,
            "runtime configs",
        ),
        (
            container(json!({"Mounts": [{"Type": "cluster", "Target": "/v"}]})),
            501,
            "cluster volumes",
        ),
        (
            container(json!({"Env": ["A={{range .Task.ID}}"]})),
            400,
            "environment variable A",
        ),
        (
            container(json!({"Isolation": "bogus"})),
            400,
            "invalid Isolation: \"bogus\"",
        ),
        (
            json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": "host", "Protocol": "bogus"}]}}),
            400,
            "invalid port protocol: \"bogus\"",
        ),
        (
            json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": "bogus"}]}}),
            400,
            "invalid port publish mode: \"bogus\"",
        ),
        (
            container(
                json!({"Mounts": [{"Type": "bind", "Target": "/a", "Consistency": "bogus"}]}),
            ),
            400,
            "invalid MountConsistency: \"bogus\"",
        ),
        (
            container(json!({"Privileges": {"Seccomp": {"Mode": "custom", "Profile": "*"}}})),
            400,
            "seccomp profile",
        ),
        (
            host(container(json!({"TTY": true, "Sysctls": {"a": "b"}}))),
            501,
            "don't support ContainerSpec.TTY (--tty), ContainerSpec.Sysctls (--sysctl):",
        ),
        (
            host(container(json!({"Healthcheck": {"Test": ["CMD", "true"]}}))),
            501,
            "ContainerSpec.Healthcheck",
        ),
        (
            host(container(
                json!({"Mounts": [{"Type": "volume", "Target": "/v"}]}),
            )),
            501,
            "ContainerSpec.Mounts",
        ),
        (
            host(container(
                json!({"Privileges": {"Seccomp": {"Mode": "default"}}}),
            )),
            501,
            "Privileges.Seccomp",
        ),
        (
            host(json!({"TaskTemplate": {"LogDriver": {"Name": "syslog"}}})),
            501,
            "LogDriver (--log-driver)",
        ),
        (
            host(
                json!({"TaskTemplate": {"LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}}}),
            ),
            501,
            "don't support LogDriver.Options (--log-opt):",
        ),
        (
            host(json!({"EndpointSpec": {"Mode": "dnsrr"}})),
            501,
            "don't support EndpointSpec.Mode (--endpoint-mode) set to dnsrr:",
        ),
        (
            host(json!({"TaskTemplate": {"Networks": [{"Target": "bridge"}]}})),
            501,
            "Networks (--network) with target bridge",
        ),
        (
            host(json!({"EndpointSpec": {"Ports": [
                {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]}})),
            501,
            "EndpointSpec.Ports (--publish) with different published and target ports:",
        ),
        (
            host(json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": "host"}]}})),
            501,
            "don't support EndpointSpec.Ports (--publish) without a published port",
        ),
        (
            container(json!({"Image": "host:latest"})),
            400,
            "has no default command",
        ),
    ];
    for (part, status, needle) in cases {
        let sent = minimal(part);
        let error = object(&sent).expect_err(&sent.to_string());
        assert_eq!(error.status.as_u16(), status, "{sent}: {}", error.message);
        assert!(error.message.contains(needle), "{}", error.message);
    }
}

#[test]
fn all_unsupported_options_are_named_in_one_error() {
    let sent = minimal(json!({"TaskTemplate": {
        "PluginSpec": {},
        "Networks": [{"Target": "host", "Aliases": ["a"]}],
    }}));
    let message = object(&sent).unwrap_err().message;
    assert!(
        message.contains("PluginSpec") && message.contains("Aliases"),
        "{message}"
    );
}

#[test]
fn errors_do_not_contain_values_of_variables() {
    let sent = minimal(json!({"TaskTemplate": {"ContainerSpec": {"Env": ["K=marker{{x}}"]}}}));
    let message = object(&sent).unwrap_err().message;
    assert!(!message.contains("marker"), "{message}");
}

#[test]
fn recorded_specs_are_read_back_as_from_the_engine() {
    let recorded = lines::<Recorded>(SPECS);
    assert!(recorded.len() > 60, "only {} recordings", recorded.len());
    for recorded in recorded {
        let spec = object(&recorded.sent).unwrap_or_else(|error| {
            panic!("{}: {}", recorded.sent, error.message);
        });
        let read = rendered(&from_object::service_spec(&spec));
        assert_eq!(
            read,
            with_newer_fields(recorded.read),
            "sent {}",
            recorded.sent
        );
        let endpoint = spec.endpoint.as_ref();
        let service = waxseal_cluster::objects::Service {
            endpoint: endpoint.map(|endpoint| waxseal_cluster::objects::Endpoint {
                ports: endpoint.ports.clone(),
                ..Default::default()
            }),
            spec: Some(spec),
            ..Default::default()
        };
        let version = crate::http::version::ApiVersion::MIN;
        let endpoint = rendered(&view::service(&service, version, &[], false, None).endpoint);
        assert_eq!(endpoint, recorded.endpoint, "sent {}", recorded.sent);
    }
}

#[test]
fn a_spec_can_be_sent_back_as_it_was_read() {
    for recorded in lines::<Recorded>(SPECS) {
        let once = object(&recorded.sent).unwrap();
        let read = rendered(&from_object::service_spec(&once));
        assert_eq!(object(&read).unwrap(), once, "sent {}", recorded.sent);
    }
}

/// Covers the options that nodes apply to native tasks, and those that `stack deploy` always sends.
#[test]
fn native_tasks_accept_options_of_processes() {
    let sent = minimal(json!({
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "host:latest", "Args": ["true"], "DNSConfig": {}, "Init": false,
                "Privileges": {"CredentialSpec": null, "SELinuxContext": null,
                    "Seccomp": {"Mode": "unconfined"}, "NoNewPrivileges": false},
                "Mounts": [{"Type": "tmpfs", "Target": "/t"}, {"Type": "bind", "Source": "/a", "Target": "/b"}],
                "Healthcheck": {"Test": ["NONE"]}, "ReadOnly": true, "CapabilityDrop": ["CAP_CHOWN"],
                "Ulimits": [{"Name": "nofile", "Hard": 20, "Soft": 10}], "Isolation": "default",
            },
            "LogDriver": {"Name": "json-file"}, "Networks": [{"Target": "none"}],
        },
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]},
    }));
    object(&sent).unwrap();
}

#[test]
fn newer_fields_round_trip() {
    let container = json!({
        "Image": "bb:1",
        "Privileges": {
            "CredentialSpec": null,
            "SELinuxContext": {"Disable": false, "User": "u", "Role": "r", "Type": "t", "Level": "l"},
            "Seccomp": {"Mode": "custom", "Profile": "e30="},
            "AppArmor": {"Mode": "disabled"},
            "NoNewPrivileges": true,
        },
        "Mounts": [
            {"Type": "bind", "Source": "/a", "Target": "/b", "Consistency": "cached", "BindOptions":
                {"Propagation": "shared", "NonRecursive": true, "CreateMountpoint": true,
                 "ReadOnlyNonRecursive": true, "ReadOnlyForceRecursive": true}},
            {"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"Subpath": "s"}},
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions":
                {"SizeBytes": 5, "Mode": 511, "Options": [["noexec"], ["uid", "1"]]}},
        ],
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 2_500_000_000_i64, "StartInterval": 1_000_000},
        "Isolation": "default",
        "OomScoreAdj": -5,
    });
    let sent = minimal(json!({"TaskTemplate": {
        "ContainerSpec": container,
        "Resources": {"SwapBytes": -1, "MemorySwappiness": 0},
    }}));
    let read = rendered(&from_object::service_spec(&object(&sent).unwrap()));
    assert_eq!(read["TaskTemplate"]["ContainerSpec"], container);
    assert_eq!(
        read["TaskTemplate"]["Resources"],
        json!({"SwapBytes": -1, "MemorySwappiness": 0})
    );
}

#[test]
fn names_of_fields_match_in_any_case_and_unknown_ones_are_ignored() {
    let sent = json!({
        "name": "web", "future": {"a": [1]},
        "tasktemplate": {"CONTAINERSPEC": {"image": "bb:1", "dnsconfig": {}, "tty": true}},
        "mode": {"replicated": {"replicas": 3}},
    });
    let read = rendered(&from_object::service_spec(&object(&sent).unwrap()));
    assert_eq!(read["Name"], "web");
    assert_eq!(read["Mode"], json!({"Replicated": {"Replicas": 3}}));
    assert_eq!(read["TaskTemplate"]["ContainerSpec"]["TTY"], true);
}

#[test]
fn networks_of_old_clients_are_kept() {
    let sent = minimal(json!({"Networks": [{"Target": "host"}]}));
    let read = rendered(&from_object::service_spec(&object(&sent).unwrap()));
    assert_eq!(
        read["TaskTemplate"]["Networks"],
        json!([{"Target": "host"}])
    );
}

#[test]
fn credentials_of_a_registry_are_not_read_back() {
    let mut spec = object(&minimal(json!({}))).unwrap();
    let auth = zeroize::Zeroizing::new("marker".to_owned());
    super::super::set_registry_auth(&mut spec, Some(auth));
    let container = spec.task.as_ref().unwrap().container.as_ref().unwrap();
    let options = container.pull_options.as_ref().unwrap();
    assert_eq!(options.registry_auth, "marker");
    let read = rendered(&from_object::service_spec(&spec)).to_string();
    assert!(!read.contains("marker"), "{read}");
}

/// Observed with `insertDefaults=true`.
#[test]
fn defaults_only_fill_in_missing_fields() {
    let filled = |sent: Value| {
        let mut spec = from_object::service_spec(&object(&minimal(sent)).unwrap());
        insert_defaults(&mut spec);
        rendered(&spec)
    };
    let policy = json!({"Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_i64,
        "MaxFailureRatio": 0, "Order": "stop-first"});
    assert_eq!(
        filled(json!({})),
        json!({
            "Name": "web", "Labels": {},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "bb:1", "StopGracePeriod": 10_000_000_000_i64,
                    "DNSConfig": {}, "Isolation": "default"},
                "Resources": {},
                "RestartPolicy": {"Condition": "any", "Delay": 5_000_000_000_i64, "MaxAttempts": 0},
                "Placement": {}, "ForceUpdate": 0, "Runtime": "container",
            },
            "Mode": {"Replicated": {"Replicas": 1}},
            "UpdateConfig": policy, "RollbackConfig": policy,
        })
    );
    let partly = filled(json!({
        "TaskTemplate": {"ContainerSpec": {"StopGracePeriod": 0, "Healthcheck": {}},
            "RestartPolicy": {"Condition": "none", "Window": 0}},
        "UpdateConfig": {"Order": "start-first"}, "RollbackConfig": {"Parallelism": 3},
        "EndpointSpec": {}, "Mode": {"Global": {}},
    }));
    let task = &partly["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["StopGracePeriod"], 0);
    assert_eq!(task["ContainerSpec"]["Healthcheck"], json!({}));
    assert_eq!(
        task["RestartPolicy"],
        json!({"Condition": "none", "Delay": 5_000_000_000_i64, "MaxAttempts": 0, "Window": 0})
    );
    assert_eq!(partly["UpdateConfig"]["Parallelism"], 0);
    assert_eq!(partly["UpdateConfig"]["Monitor"], 5_000_000_000_i64);
    assert_eq!(partly["RollbackConfig"]["Parallelism"], 3);
    assert_eq!(partly["EndpointSpec"], json!({"Mode": "vip"}));
}

#[test]
fn generated_names_are_valid_and_free() {
    let mut random = [0; names::RANDOM_BYTES];
    let first = names::choose(random, |_| false);
    let mut spec = object(&minimal(json!({}))).unwrap();
    spec.annotations
        .get_or_insert_default()
        .name
        .clone_from(&first);
    validate_service_spec(&spec).unwrap();
    random[3] = 1;
    let second = names::choose(random, |name| name == first);
    assert_ne!(first, second);
    let third = names::choose([0; names::RANDOM_BYTES], |name| name == first);
    assert!(third.starts_with(&first) && third != first, "{third}");
    assert_eq!(
        service_name(&waxseal_cluster::objects::Service::default()),
        ""
    );
}
