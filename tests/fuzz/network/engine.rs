//! Fuzzes the API's JSON, paths, queries, and filters through the full server.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use tokio::{runtime::Runtime, time::timeout};
use waxseal_api::{EngineService, Server, openapi_document};
use waxseal_cluster::{PlainCipher, State};

use super::cluster::FakeCluster;
use crate::Target;

/// A secret's data in Base64, which no response may contain.
const SECRET: &str = "c2VjcmV0LW1hcmtlci1kYXRh";
/// Requests that confine a stack and create an object named `app` of each kind.
const SETUP: [&str; 7] = [
    "POST /waxseal/v1/stacks/shop\n{\"add\":{\"network\":[\"bridge\"]}}",
    "POST /secrets/create\n{\"Name\":\"app\",\"Data\":\"c2VjcmV0LW1hcmtlci1kYXRh\"}",
    "POST /configs/create\n{\"Name\":\"app\",\"Data\":\"YQ==\"}",
    "POST /networks/create\n{\"Name\":\"app\",\"Driver\":\"overlay\"}",
    "POST /services/create\n{\"Name\":\"app\",\
     \"TaskTemplate\":{\"ContainerSpec\":{\"Image\":\"nginx\"}}}",
    "POST /waxseal/v1/users\n{\"name\":\"app\",\"role\":\"viewer\"}",
    "POST /waxseal/v1/sources\n{\"name\":\"app\",\"exec\":true}",
];
/// How long a response may take on the paused clock before it counts as endless.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn targets() -> Vec<Target> {
    vec![Target {
        name: "engine",
        words: &[
            "null",
            "true",
            "-1",
            "1e99",
            "18446744073709551616",
            "\"\"",
            "[]",
            "{}",
            ",",
            ":",
            "\"Name\":",
            "\"Labels\":{",
            "\"CAConfig\":{",
            "\"ExternalCAs\":[",
            "\"TaskTemplate\":{",
            "\"Secrets\":[",
            "\"ContainerSpec\":{",
            "\\u0000",
            "\\ud800",
            "[[[[",
            "{\"a\":{\"a\":",
            "?filters={",
            "&version=",
            "/secrets/",
            "/services/",
            "%00",
            "%2f",
            "%2e",
            "/../",
            "//",
            "/v1.24",
            "POST ",
        ],
        // Allow for the API's own response buffers, and for errors that quote the input.
        room: (1 << 20, 256),
        seeds,
        check,
    }]
}

struct World {
    runtime: Runtime,
    cluster: Arc<FakeCluster>,
    worker: String,
    /// A line of the root's key.
    root_key: String,
    reset: Box<dyn Fn()>,
    service: EngineService,
}

thread_local! {
    static WORLD: World = World::new();
}

impl World {
    fn new() -> World {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime");
        let cluster = runtime.block_on(FakeCluster::manager());
        let key = cluster.look(|state| Some(state.cluster()?.root_ca.as_ref()?.ca_key.clone()));
        let key = String::from_utf8(key.expect("a root")).expect("PEM");
        let mut world = World {
            runtime,
            service: Server::new(Arc::clone(&cluster).into()).service(Some(0)),
            worker: cluster.add_worker("worker", true),
            root_key: key.lines().nth(1).expect("a key").to_owned(),
            reset: cluster.checkpoint(),
            cluster,
        };
        for input in SETUP {
            let (status, body) = world.send(input.as_bytes()).expect("a response");
            assert!(status.is_success(), "{input}: {}", body.escape_ascii());
        }
        // The server builds this document once, and no input affects its size.
        world
            .send(b"GET /waxseal/v1/openapi.json")
            .expect("a response");
        world.reset = world.cluster.checkpoint();
        world
    }

    /// The input has `METHOD PATH` on the first line, followed by the body.
    fn send(&self, input: &[u8]) -> Option<(StatusCode, Vec<u8>)> {
        let mut parts = input.splitn(2, |byte| *byte == b'\n');
        let (method, path) = str::from_utf8(parts.next()?).ok()?.split_once(' ')?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::copy_from_slice(
                parts.next().unwrap_or_default(),
            )));
        self.runtime.block_on(async {
            let response = timeout(RESPONSE_TIMEOUT, self.service.respond(request.ok()?));
            let (head, mut body) = response.await.ok()?.into_parts();
            let mut bytes = Vec::new();
            let _ended = timeout(RESPONSE_TIMEOUT, async {
                while let Some(Ok(frame)) = body.frame().await {
                    bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
                }
            })
            .await;
            Some((head.status, bytes))
        })
    }
}

/// Returns the cluster with the objects of [`SETUP`], after undoing all other changes.
pub(super) fn populated_cluster() -> Arc<FakeCluster> {
    WORLD.with(|world| {
        (world.reset)();
        Arc::clone(&world.cluster)
    })
}

/// Returns requests for every route in the OpenAPI document, with every parameter and field.
fn seeds() -> Vec<Vec<u8>> {
    let worker = WORLD.with(|world| world.worker.clone());
    let document = openapi_document();
    let mut seeds: Vec<String> = SETUP.map(|setup| setup.replace("app", "new")).into();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let id = if path.contains("/nodes/") {
            &worker
        } else {
            "app"
        };
        let path = path.replace("{id}", id).replace(['{', '}'], "");
        for (method, operation) in methods.as_object().expect("methods") {
            let line = format!("{} {path}", method.to_uppercase());
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let query = parameters
                .filter(|parameter| parameter["in"] == "query")
                .map(
                    |parameter| match parameter["name"].as_str().expect("a name") {
                        "filters" => "filters=%7B%22label%22:[%22a=b%22]%7D&".to_owned(),
                        name => format!("{name}=1&"),
                    },
                );
            let query: String = query.collect();
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            seeds.push(format!("{line}\n{{}}"));
            seeds.push(format!("{line}?{query}\n{}", example(schema, &document)));
        }
    }
    seeds.into_iter().map(String::into_bytes).collect()
}

fn example(schema: &Value, document: &Value) -> Value {
    if let Some(reference) = schema["$ref"].as_str() {
        return example(
            document.pointer(&reference[1..]).expect("a schema"),
            document,
        );
    }
    if let Some(first) = schema["anyOf"].get(0).or(schema["oneOf"].get(0)) {
        return example(first, document);
    }
    if let Some(fields) = schema["properties"].as_object() {
        let fields = fields
            .iter()
            .map(|(name, it)| (name.clone(), example(it, document)));
        return Value::Object(fields.collect());
    }
    match schema["type"].as_str().or(schema["type"][0].as_str()) {
        Some("array") => json!([example(&schema["items"], document)]),
        Some("object") => json!({"a": example(&schema["additionalProperties"], document)}),
        Some("boolean") => json!(false),
        Some("integer" | "number") => json!(1),
        Some("string") => json!(""),
        _ => Value::Null,
    }
}

fn check(input: &[u8]) -> String {
    WORLD.with(|world| {
        let start = populated_cluster().look(State::clone);
        let Some((status, body)) = world.send(input) else {
            return "no response".to_owned();
        };
        assert_no_secrets(input, &body);
        (world.cluster).look(|after| judge(after, &start, status, &body));
        format!("{status} {}", body[..body.len().min(200)].escape_ascii())
    })
}

/// Checks that a response has neither the root's key nor the secret, unless the request had them.
pub(super) fn assert_no_secrets(request: &[u8], response: &[u8]) {
    let (request, response) = (
        String::from_utf8_lossy(request),
        String::from_utf8_lossy(response),
    );
    let key = WORLD.with(|world| world.root_key.clone());
    for secret in [&key, SECRET, "secret-marker-data"] {
        assert!(
            !response.contains(secret) || request.contains(secret),
            "{response}"
        );
    }
}

fn judge(after: &State, start: &State, status: StatusCode, response: &[u8]) {
    let is_unchanged = after.snapshot() == start.snapshot();
    if !status.is_success() {
        assert!(
            is_unchanged,
            "what was refused with {status} changed the state"
        );
        // An error is a single JSON object, or plain text for clients that are too old.
        let text = String::from_utf8_lossy(response);
        let is_error = serde_json::from_slice::<serde_json::Value>(response)
            .is_ok_and(|json| json["message"].is_string() || json["title"].is_string());
        assert!(
            is_error || text.contains("is too old"),
            "{status} with {text:?}"
        );
        return;
    }
    // A forced leave erases the state.
    if is_unchanged || after.cluster().is_none() {
        return;
    }
    // An accepted request must leave a valid state that survives a snapshot and restore.
    let restored = State::restore(after.snapshot(), Arc::new(PlainCipher)).expect("a whole state");
    assert!(
        restored.snapshot() == after.snapshot(),
        "it is not restored"
    );
}
