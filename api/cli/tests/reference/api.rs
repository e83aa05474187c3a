//! The API reference, generated from the OpenAPI document.

use std::collections::BTreeSet;

use serde_json::Value;

use super::table;

const INTRODUCTION: &str = "\
# API reference

The daemon serves the swarm routes of the Docker Engine API, and its own routes under
`/waxseal/v1`. For example:

```sh
curl --unix-socket /run/waxseal/waxseal.sock http://localhost/waxseal/v1/status
```

`GET /waxseal/v1/openapi.json` returns an OpenAPI 3.1 document for all of these routes. Errors from
`/waxseal/v1` are problem documents (RFC 9457), with the message in `detail` and usually its fix in
`hint`. The other routes return Docker's `{\"message\": \"...\"}`.

Some errors also have a `Waxseal-Reason` header, which programs should use instead of the message.
Its value is `locked`, `no_leader`, `manager_left_behind`, `join_token_invalid`,
`join_root_mismatch`, or `join_unreachable`. Ignore values that you don't recognize.
";

pub(crate) fn page(document: &Value) -> String {
    let mut types = BTreeSet::new();
    let (mut ours, mut dockers) = (Vec::new(), Vec::new());
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(methods) {
            let route = format!("`{} {path}`", method.to_uppercase());
            let summary = text(&operation["summary"]).to_owned();
            if !path.starts_with("/waxseal/") {
                dockers.push([route, summary]);
                continue;
            }
            let mut request: Vec<_> = items(&operation["parameters"])
                .filter(|parameter| parameter["in"] != "path")
                .map(|of| format!("`{}` ({})", text(&of["name"]), text(&of["in"])))
                .collect();
            request.extend(body(&operation["requestBody"], &mut types));
            let (status, success) = entries(&operation["responses"]).next().expect("a response");
            let response = body(success, &mut types).unwrap_or_default();
            let response = format!("{status} {response}");
            ours.push([route, summary, request.join(", "), response]);
        }
    }
    let mut page = format!(
        "{INTRODUCTION}\n## Waxseal routes\n{}\n## Docker Engine API routes\n\nSee \
         [Docker compatibility](docker-compatibility.md) for the differences from Docker.\n{}\n\
         ## Types\n",
        table(["Route", "Description", "Request", "Response"], ours),
        table(["Route", "Description"], dockers)
    );
    // Describing a type can reveal more types.
    let mut sections = std::collections::BTreeMap::new();
    while let Some(name) = types
        .iter()
        .find(|name| !sections.contains_key(*name))
        .cloned()
    {
        let schema = &document["components"]["schemas"][&name];
        sections.insert(name.clone(), section(&name, schema, &mut types));
    }
    page.extend(sections.into_values());
    page
}

fn body(message: &Value, types: &mut BTreeSet<String>) -> Option<String> {
    let (media_type, content) = entries(&message["content"]).next()?;
    Some(match content.get("schema") {
        Some(schema) => type_name(schema, types),
        None => format!("`{media_type}`"),
    })
}

fn section(name: &str, schema: &Value, types: &mut BTreeSet<String>) -> String {
    let mut section = format!("\n### {name}\n");
    if let Some(description) = schema["description"].as_str() {
        section += &format!("\n{description}\n");
    }
    let describe = |schema: &Value| text(&schema["description"]).to_owned();
    let fields = entries(&schema["properties"]).map(|(name, field)| {
        [
            format!("`{name}`"),
            type_name(field, types),
            describe(field),
        ]
    });
    section += &table(["Field", "Type", "Description"], fields);
    let values = items(&schema["oneOf"]).map(|value| [type_name(value, types), describe(value)]);
    section += &table(["Value", "Description"], values);
    if schema.get("enum").is_some() {
        section += &format!("\nValues: {}\n", type_name(schema, types));
    }
    section
}

/// Describes a schema in a few words, and adds the named types that it mentions to `types`.
fn type_name(schema: &Value, types: &mut BTreeSet<String>) -> String {
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        types.insert(name.to_owned());
        return format!("[{name}](#{})", name.to_lowercase());
    }
    let values = items(&schema["enum"]).chain(schema.get("const"));
    let mut options: Vec<_> = values.map(|value| format!("`{value}`")).collect();
    options.extend(items(&schema["anyOf"]).map(|option| type_name(option, types)));
    if options.is_empty() {
        let kinds = items(&schema["type"]).chain([&schema["type"]]);
        options.extend(kinds.filter_map(Value::as_str).map(|kind| match kind {
            "array" => format!("array of {}", type_name(&schema["items"], types)),
            "object" if schema["additionalProperties"].is_object() => {
                format!(
                    "map of {}",
                    type_name(&schema["additionalProperties"], types)
                )
            }
            kind => kind.to_owned(),
        }));
    }
    if options.is_empty() {
        return "any".to_owned();
    }
    options.join(" or ")
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
