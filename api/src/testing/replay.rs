//! Replays exchanges recorded between the Docker CLI and Docker Engine 20.10.
//!
//! IDs and versions differ between runs, so IDs in responses are mapped to the recorded ones, and
//! recorded IDs in later requests are replaced. In a recorded response, `…` matches any text,
//! `$any` matches any value, and `{"$contains":…}` matches a string that differs on purpose. Any
//! other difference fails the test.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use axum::{body::Body, response::Response};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{FakeCluster, described};
use crate::http::server::{EngineService, Server};

/// Fields whose values differ between runs. Only their presence is compared.
const VARYING: &[&str] = &[
    "ID",
    "Id",
    "NodeID",
    "Index",
    "Created",
    "CreatedAt",
    "UpdatedAt",
    // A service's task counts vary because not all tasks are recorded.
    "RunningTasks",
    "DesiredTasks",
    "CompletedTasks",
];
/// Minimum length of an ID prefix in a request.
const ID_PREFIX: usize = 4;

/// A recorded request and its response.
#[derive(Clone, Deserialize)]
pub(crate) struct Exchange {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) status: u16,
    pub(super) body: Option<Value>,
    #[serde(rename = "answer")]
    pub(super) response: Option<Value>,
}

/// A client for an in-process server.
pub(crate) struct Client {
    pub(crate) service: EngineService,
    ids: HashMap<String, String>,
    /// Names that exist only in this run, not in the recording.
    names: HashSet<String>,
    versions: HashMap<u64, u64>,
}

/// A response whose body has been fully read.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: http::HeaderMap,
    pub(crate) text: String,
    pub(super) bytes: bytes::Bytes,
}

impl Reply {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or(Value::Null)
    }

    pub(crate) fn message(&self) -> String {
        self.json()["message"].as_str().unwrap_or("").to_owned()
    }
}

impl Client {
    pub(crate) fn of(cluster: &Arc<FakeCluster>) -> Client {
        Client::over(Server::new(Arc::clone(cluster).into()).service(Some(1000)))
    }

    pub(crate) fn over(service: EngineService) -> Client {
        Client {
            service,
            ids: HashMap::new(),
            names: HashSet::new(),
            versions: HashMap::new(),
        }
    }

    pub(crate) async fn open(&self, method: &str, path: &str, body: Body) -> Response {
        let request = Request::builder()
            .method(Method::from_bytes(method.as_bytes()).unwrap())
            .uri(path)
            .header("content-type", "application/json")
            .body(body)
            .unwrap();
        self.respond(request).await
    }

    pub(crate) async fn respond(&self, request: Request<Body>) -> Response {
        self.service.respond(request).await
    }

    pub(crate) async fn send(&self, method: &str, path: &str, body: impl Into<Body>) -> Reply {
        let response = self.open(method, path, body.into()).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let reply = Reply {
            status: parts.status,
            headers: parts.headers,
            text: String::from_utf8_lossy(&bytes).into_owned(),
            bytes,
        };
        described::compare(method, path, reply.status, &reply.text);
        reply
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, Body::empty()).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Reply {
        self.send("POST", path, body.to_string()).await
    }

    /// Sends one request and compares the response with the recorded one.
    pub(super) async fn exchange(&mut self, number: &str, exchange: Exchange) {
        let is_current = exchange.status == StatusCode::OK;
        let path = self.our_path(&exchange.path, is_current).await;
        let body = match exchange.body {
            Some(Value::String(text)) => text,
            Some(mut body) => {
                expand(&mut body);
                self.translate(&mut body);
                body.to_string()
            }
            None => String::new(),
        };
        let place = format!("{number}: {} {path}", exchange.method);
        let response = self.send(&exchange.method, &path, body).await;
        assert_eq!(
            response.status.as_u16(),
            exchange.status,
            "{place}: {}",
            response.text
        );
        match exchange.response {
            // The transport omits the body of a HEAD response.
            _ if exchange.method == "HEAD" => {}
            None => assert_eq!(response.text, "", "{place}"),
            Some(stock) if stock.get("$hex").is_some() => {
                assert_eq!(
                    *response.bytes,
                    *frames(&stock),
                    "{place}: {}",
                    response.text
                );
            }
            Some(Value::String(text)) if response.text.starts_with('"') => {
                let ours: String = serde_json::from_str(&response.text).unwrap();
                self.ids.insert(text, ours);
            }
            Some(Value::String(text)) => assert_eq!(response.text, text, "{place}"),
            Some(stock) => {
                let mut response = response.json();
                // An engine also lists its local networks, so the recordings keep only cluster
                // networks.
                if let Some(list) = response.as_array_mut()
                    && path.contains("/networks")
                {
                    list.retain(|network| network["Scope"] == "swarm");
                }
                self.compare(&place, "", &stock, &response);
            }
        }
    }

    /// Rewrites a recorded path with this run's IDs and versions. If a version was current but
    /// never appeared in a response, it is replaced with the cluster's version.
    async fn our_path(&self, path: &str, is_current: bool) -> String {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let segments: Vec<_> = path
            .split('/')
            .map(|segment| self.our_id(segment))
            .collect();
        let mut pairs = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            pairs.push(match pair.strip_prefix("version=") {
                Some(version) => {
                    let ours = version.parse().ok().and_then(|v| self.versions.get(&v));
                    let of_cluster =
                        is_current && ours.is_none() && path.ends_with("/swarm/update");
                    let ours = if of_cluster {
                        self.get("/swarm").await.json()["Version"]["Index"].to_string()
                    } else if ours.is_none() && version.parse::<u64>().is_ok() {
                        // Older than any version that a client could have read.
                        "0".to_owned()
                    } else {
                        ours.map_or(version.to_owned(), u64::to_string)
                    };
                    format!("version={ours}")
                }
                // Replace IDs and ID prefixes inside the quoted strings of filters.
                None => {
                    let texts = pair.split("%22").map(|text| self.our_id(text));
                    texts.collect::<Vec<_>>().join("%22")
                }
            });
        }
        if pairs.is_empty() {
            segments.join("/")
        } else {
            format!("{}?{}", segments.join("/"), pairs.join("&"))
        }
    }

    /// Maps a recorded ID or ID prefix to this run's ID, truncated to the same length.
    fn our_id<'a>(&'a self, text: &'a str) -> &'a str {
        let mut ids = self.ids.iter();
        let known = ids.find(|(stock, _)| text.len() >= ID_PREFIX && stock.starts_with(text));
        known.map_or(text, |(_, ours)| &ours[..text.len()])
    }

    /// Replaces the recorded IDs in `text` with this run's IDs.
    fn our_text(&self, text: &str) -> String {
        if text.contains(' ') {
            self.ids
                .iter()
                .fold(text.to_owned(), |text, (stock, ours)| {
                    text.replace(stock.as_str(), ours)
                })
        } else {
            self.our_id(text).to_owned()
        }
    }

    /// Returns true if the ID or generated name of a known object starts with `text`.
    pub(super) fn begins_what_was_drawn(&self, text: &str) -> bool {
        let mut drawn = self.ids.values().chain(&self.names);
        drawn.any(|drawn| drawn.starts_with(text))
    }

    /// Replaces recorded IDs in `value`, including prefixes: one recording uses an ID prefix as a
    /// secret's name.
    pub(super) fn translate(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.our_id(text).to_owned(),
            Value::Object(object) => object.values_mut().for_each(|value| self.translate(value)),
            Value::Array(values) => values.iter_mut().for_each(|value| self.translate(value)),
            _ => {}
        }
    }

    /// Checks that the response has all recorded fields and no others.
    fn compare(&mut self, place: &str, at: &str, stock: &Value, ours: &Value) {
        match (stock, ours) {
            (Value::Object(stock), _) if stock.contains_key("$contains") => {
                let part = stock["$contains"].as_str().unwrap();
                let text = ours.as_str().unwrap_or("");
                assert!(text.contains(part), "{place}{at}: {text}");
            }
            (Value::Object(stock), Value::Object(ours)) => {
                self.learn(stock, ours);
                for (key, value) in stock {
                    let at = format!("{at}.{key}");
                    let found = ours.get(key);
                    let found = found.unwrap_or_else(|| panic!("{place}{at} is missing"));
                    if VARYING.contains(&key.as_str()) {
                        assert_eq!(kind(value), kind(found), "{place}{at}");
                    } else if let ("UnlockKey", Some(stock), Some(ours)) =
                        (key.as_str(), value.as_str(), found.as_str())
                    {
                        assert_eq!(stock.len(), ours.len(), "{place}{at}");
                        self.ids.insert(stock.to_owned(), ours.to_owned());
                    } else if let ("Addr", Some(stock), Some(ours)) =
                        (key.as_str(), subnet(value), subnet(found))
                    {
                        assert_eq!(stock, ours, "{place}{at}");
                    } else {
                        self.compare(place, &at, value, found);
                    }
                }
                // `/info` and `/version` are only partly recorded. Other objects must not have
                // extra fields.
                let whole = stock.contains_key("Spec") || stock.contains_key("message");
                for key in ours.keys().filter(|_| whole) {
                    assert!(stock.contains_key(key), "{place}{at}.{key} is not in stock");
                }
            }
            (Value::Array(stock), Value::Array(ours)) => {
                assert_eq!(stock.len(), ours.len(), "{place}{at}: {ours:?}");
                let sorted = |list: &[Value]| {
                    let mut list = list.to_vec();
                    list.sort_by_key(|item| {
                        let id = item["ID"].as_str().or(item["Id"].as_str());
                        let id = id.unwrap_or_default();
                        self.our_id(id).to_owned()
                    });
                    list
                };
                let (stock, ours) = (sorted(stock), sorted(ours));
                for (stock, ours) in stock.iter().zip(&ours) {
                    self.compare(place, &format!("{at}[]"), stock, ours);
                }
            }
            (Value::String(stock), _) if stock == "$any" => {}
            (Value::String(stock), Value::String(_)) if stock == "…" => {}
            (Value::String(stock), Value::String(ours)) => {
                assert_eq!(self.our_text(stock), *ours, "{place}{at}");
            }
            _ => assert_eq!(stock, ours, "{place}{at}"),
        }
    }

    /// Records how this run's IDs and versions correspond to the recorded ones.
    fn learn(
        &mut self,
        stock: &serde_json::Map<String, Value>,
        ours: &serde_json::Map<String, Value>,
    ) {
        for key in ["ID", "Id"] {
            if let (Some(Value::String(stock)), Some(Value::String(ours))) =
                (stock.get(key), ours.get(key))
            {
                self.ids.insert(stock.clone(), ours.clone());
            }
        }
        let name = |object: &serde_json::Map<String, Value>| {
            Some(object.get("Spec")?.get("Name")?.as_str()?.to_owned())
        };
        if let Some(ours) = name(ours).filter(|ours| name(stock).is_none_or(|name| name != *ours)) {
            self.names.insert(ours);
        }
        let index = |object: &serde_json::Map<String, Value>| {
            object.get("Version").and_then(|v| v["Index"].as_u64())
        };
        if let (Some(stock), Some(ours)) = (index(stock), index(ours)) {
            self.versions.insert(stock, ours);
        }
    }
}

/// Decodes a binary response that was recorded in hex.
pub(super) fn frames(response: &Value) -> Vec<u8> {
    let digits = response["$hex"].as_str().unwrap();
    (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
        .collect()
}

/// Returns the subnet of an address in CIDR notation. The exact address that a service gets depends
/// on the order in which addresses are allocated to tasks and nodes.
fn subnet(address: &Value) -> Option<ipnet::Ipv4Net> {
    let net: ipnet::Ipv4Net = address.as_str()?.parse().ok()?;
    Some(net.trunc())
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Expands `{"$zeros":n}` to n zero bytes in base64.
fn expand(value: &mut Value) {
    if let Some(zeros) = value.get("$zeros").and_then(Value::as_u64) {
        *value = json!(STANDARD.encode(vec![0; usize::try_from(zeros).unwrap()]));
    } else if let Value::Object(object) = value {
        object.values_mut().for_each(expand);
    }
}
