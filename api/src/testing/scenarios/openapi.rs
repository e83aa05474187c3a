//! Tests that the OpenAPI document matches the served routes.

use axum::body::Body;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::super::{FakeCluster, described::fault, replay::Client};
use crate::http::{routes::Operation, server::routes};

fn operations() -> Vec<Operation> {
    routes().into_parts().1
}

#[tokio::test]
async fn every_route_is_in_the_document_with_what_it_takes() {
    let client = Client::of(&FakeCluster::inactive());
    let response = client.get("/waxseal/v1/openapi.json").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers["content-type"], "application/json");
    let document = response.json();
    assert_eq!(document["openapi"], "3.1.0");
    let paths = document["paths"].as_object().unwrap();
    let described: usize = paths
        .values()
        .map(|path| path.as_object().unwrap().len())
        .sum();
    assert_eq!(described, operations().len());
    let of = |path: &str, method: &str| document["paths"][path][method].clone();
    let body = |operation: &Value| {
        let content = &operation["requestBody"]["content"]["application/json"];
        let reference = content["schema"]["$ref"].as_str().unwrap();
        document.pointer(&reference[1..]).unwrap().clone()
    };
    let create = body(&of("/secrets/create", "post"));
    let schemas = &document["components"]["schemas"];
    assert_eq!(create, schemas["SecretSpec"]);
    for field in ["Name", "Labels", "Data"] {
        assert!(
            create["properties"].get(field).is_some(),
            "{field}: {create}"
        );
    }
    let service = body(&of("/services/create", "post"));
    let task = &service["properties"]["TaskTemplate"];
    assert_eq!(task["$ref"], "#/components/schemas/TaskSpec");
    let container = &schemas["TaskSpec"]["properties"]["ContainerSpec"]["anyOf"][0];
    assert_eq!(container["$ref"], "#/components/schemas/ContainerSpec");
    assert_eq!(
        schemas["ContainerSpec"]["properties"]["Image"]["type"],
        "string"
    );
    let update = of("/nodes/{id}/update", "post");
    assert_eq!(
        update["parameters"],
        json!([
            {"name": "id", "in": "path", "required": true, "schema": {"type": "string"}},
            {"name": "version", "in": "query", "schema": {"type": "string"}},
        ])
    );
    let create = of("/services/create", "post");
    assert_eq!(
        create["parameters"],
        json!([{"name": "x-registry-auth", "in": "header", "schema": {"type": "string"}}])
    );
    assert!(document["paths"].get("/distribution/{image}").is_some());
}

#[test]
fn parameters_are_named_where_they_are_read() {
    for operation in operations() {
        let Operation {
            method,
            path,
            permission: _,
            doc,
            takes,
        } = operation;
        assert_eq!(takes.query, !doc.query.is_empty(), "{method} {path}");
        assert!(takes.body.is_none() || method == "POST", "{method} {path}");
        if let Some(schema) = takes.body {
            let mut generator = SchemaSettings::default()
                .with(|settings| settings.inline_subschemas = true)
                .into_generator();
            let schema = schema(&mut generator).to_value();
            let fields = schema["properties"].as_object();
            assert!(
                fields.is_some_and(|fields| !fields.is_empty()),
                "{method} {path}"
            );
        }
    }
}

#[test]
fn every_json_answer_is_described() {
    for Operation {
        method, path, doc, ..
    } in operations()
    {
        let is_json = ["application/json", "application/jsonl"].map(Some);
        let is_json = is_json.contains(&doc.media_type);
        assert_eq!(is_json, doc.response.is_some(), "{method} {path}");
        assert!(!doc.summary.is_empty(), "{method} {path}");
    }
    // Body names are unique, and every reference resolves.
    let document = crate::openapi_document();
    for name in document["components"]["schemas"]
        .as_object()
        .unwrap()
        .keys()
    {
        // schemars appends a number to a name that is already taken.
        assert!(!name.ends_with(char::is_numeric), "{name}");
    }
    references(&document, &mut |reference| {
        assert!(document.pointer(&reference[1..]).is_some(), "{reference}");
    });
}

fn references(value: &Value, found: &mut impl FnMut(&str)) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(reference)) = fields.get("$ref") {
                found(reference);
            }
            fields.values().for_each(|field| references(field, found));
        }
        Value::Array(items) => items.iter().for_each(|item| references(item, found)),
        _ => {}
    }
}

#[test]
fn responses_from_older_daemons_can_be_decoded() {
    use waxseal_api_types::{managers::Managers, status::NodeStatus, versions::Versions};

    let status = json!({"state": "active", "warnings": ["w"], "group": {"leader": null}});
    let status: NodeStatus = serde_json::from_value(status).unwrap();
    assert!(status.warning_details.is_empty() && status.concerns.is_empty());
    serde_json::from_value::<Managers>(json!({"managers": [{}], "newer_field": 1})).unwrap();
    serde_json::from_value::<Versions>(json!({"tasks": [{"version": 1}]})).unwrap();
}

#[test]
fn an_undescribed_field_is_reported() {
    let schema = |text: &str| json!({"$ref": format!("#/components/schemas/{text}")});
    let fault = |name: &str, value: Value| fault(&schema(name), &value);
    let said = fault(
        "SecretOrConfig",
        json!({"ID": "a", "Spec": {"Nonesuch": 1}}),
    );
    assert_eq!(said.unwrap(), ".Spec.Nonesuch is not described");
    let said = fault("Managers", json!({"managers": [{"voter": "yes"}]}));
    assert_eq!(said.unwrap(), ".managers[].voter is of type string");
    assert_eq!(fault("Managers", json!({"leader": null, "lag": 1})), None);
}

/// Sends requests for missing objects, with the smallest possible body.
#[tokio::test]
async fn every_route_answers_as_documented() {
    for cluster in [FakeCluster::inactive(), FakeCluster::manager().await] {
        let client = Client::of(&cluster);
        for operation in operations() {
            let path = operation
                .path
                .replace("{id}", "nosuch")
                .replace("{*image}", "bb:1/json");
            let path = if operation.doc.query.contains(&"until") {
                format!("{path}?until=1")
            } else {
                path
            };
            let place = format!("{} {path}", operation.method);
            let body = match operation.takes.body {
                Some(_) => Body::from("{}"),
                None => Body::empty(),
            };
            let response = client.send(operation.method.as_str(), &path, body).await;
            let media_type = response
                .headers
                .get("content-type")
                .map(|of| of.to_str().unwrap());
            if response.status.is_success() {
                assert_eq!(response.status, operation.doc.success, "{place}");
                let is_head = operation.method == "HEAD";
                assert!(is_head || media_type == operation.doc.media_type, "{place}");
                continue;
            }
            let (of_errors, field) = if path.starts_with("/waxseal/") {
                ("application/problem+json", "detail")
            } else {
                ("application/json", "message")
            };
            assert_eq!(media_type, Some(of_errors), "{place}: {}", response.text);
            let text = response.json()[field]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            assert!(
                !text.is_empty() && text != "page not found",
                "{place}: {}",
                response.text
            );
        }
    }
}
