//! Replays every recording of a Docker cluster against Waxseal.

use serde::Deserialize;
use serde_json::Value;
use waxseal_api_types::docker;

use super::super::transcript::{Counts, play};

macro_rules! recordings {
    ($($name:ident $file:literal $alike:literal $differing:literal $elsewhere:literal;)*) => {
        $(
            #[tokio::test]
            async fn $name() {
                let recording = include_str!(concat!("../../../tests/data/transcripts/", $file, ".jsonl"));
                let expected = Counts {
                    alike: $alike,
                    differing: $differing,
                    elsewhere: $elsewhere,
                };
                decode_responses(recording);
                assert_eq!(play(recording).await, expected);
            }
        )*
    };
}

/// Checks that the shared types can decode Docker's responses, which the CLI and a takeover read.
fn decode_responses(recording: &str) {
    for line in recording.lines() {
        let mut exchange: Value = serde_json::from_str(line).unwrap();
        remove_placeholders(&mut exchange);
        let response = &exchange["answer"];
        // A response that was truncated or isn't JSON is recorded as a string.
        let is_json = response.is_object() || response.is_array();
        if exchange["method"] != "GET" || exchange["status"] != 200 || !is_json {
            continue;
        }
        let path = exchange["path"].as_str().unwrap();
        let route = path.split('?').next().unwrap();
        let route = crate::http::version::split(route).map_or(route, |(_, rest)| rest);
        let segments: Vec<_> = route.split('/').skip(1).collect();
        for object in response
            .as_array()
            .map_or(std::slice::from_ref(response), Vec::as_slice)
        {
            let error = match segments[..] {
                ["nodes"] | ["nodes", _] => docker::Node::deserialize(object).err(),
                ["services"] | ["services", _] => <docker::Service>::deserialize(object).err(),
                ["tasks"] | ["tasks", _] => <docker::Task>::deserialize(object).err(),
                ["secrets" | "configs", ..] => docker::PayloadSummary::deserialize(object).err(),
                ["swarm"] => docker::SwarmSummary::deserialize(object).err(),
                ["info"] => docker::InfoSummary::deserialize(object).err(),
                _ => None,
            };
            assert!(error.is_none(), "{path}: {error:?}");
        }
    }
}

/// Removes the fields whose values weren't recorded.
fn remove_placeholders(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| *field != "$any" && *field != "…");
            fields.values_mut().for_each(remove_placeholders);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_placeholders),
        _ => {}
    }
}

recordings! {
    config_lifecycle "config-lifecycle" 33 0 1;
    secret_lifecycle "secret-lifecycle" 92 6 2;
    service_create_flags "service-create-flags" 84 3 2;
    service_lifecycle "service-lifecycle" 226 8 1;
    stack "stack" 94 1 0;
    autolock_restart "autolock-restart" 89 0 1;
    ca_rotate "ca-rotate" 64 6 4;
    error_state "error-state" 11 0 1;
    inactive_node "inactive-node" 49 3 2;
    join_timeout_pending "join-timeout-pending" 11 0 2;
    misc_raw "misc-raw" 65 1 3;
    network_attach "network-attach" 9 4 0;
    network_create "network-create" 99 22 0;
    network_exhausted "network-exhausted" 30 6 0;
    network_ingress "network-ingress" 22 1 0;
    network_prune "network-prune" 13 1 0;
    network_service "network-service" 148 7 0;
    network_stack "network-stack" 54 2 0;
    network_swarm_init "network-swarm-init" 21 0 0;
    node_admin "node-admin" 98 0 2;
    node_removed "node-removed" 20 0 3;
    quorum_loss "quorum-loss" 31 2 4;
    swarm_init "swarm-init" 53 0 8;
    swarm_join "swarm-join" 23 0 7;
    swarm_update "swarm-update" 39 0 0;
    worker_node "worker-node" 26 0 0;
}

#[tokio::test]
#[should_panic(expected = "exchange 1 of node 1: GET /info.Swarm.Nonesuch is missing")]
async fn a_missing_field_is_a_difference() {
    let response = r#"{"Swarm": {"LocalNodeState": "inactive", "Nonesuch": 1}}"#;
    let line = r#"{"node": 1, "method": "GET", "path": "/info", "status": 200, "answer": "#;
    play(&format!("{line}{response}}}")).await;
}
