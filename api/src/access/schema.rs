//! Describes hidden fields in the OpenAPI document.

use serde_json::{Value, json};
use waxseal_cluster::objects::Role;

use super::fields::{self, Fields};
use crate::http::routes::Operation;

/// Allows `null` for each field of a response that a restricted role gets as `null`.
pub(crate) fn allow_hidden_fields(document: &mut Value, operation: &Operation) {
    let path = operation.path.replace('/', "~1");
    let schema = format!("/paths/{path}/get/responses/200/content/application~1json/schema");
    for role in [Role::Deployer, Role::Viewer, Role::Discovery] {
        if let Some(fields) = fields::visible(role, operation.permission) {
            allow_nulls(document, &schema, fields);
        }
    }
}

/// `at` is the JSON pointer to the schema of an object, or of a list or an option that has one.
fn allow_nulls(document: &mut Value, at: &str, fields: &Fields) {
    let Some(schema) = document.pointer(at) else {
        return;
    };
    if let Some(target) = schema["$ref"].as_str().map(|it| it.replace('#', "")) {
        return allow_nulls(document, &target, fields);
    }
    for inner in ["items", "anyOf/0"] {
        allow_nulls(document, &format!("{at}/{inner}"), fields);
    }
    for (name, nested) in fields.nested {
        allow_nulls(document, &format!("{at}/properties/{name}"), nested);
    }
    for name in fields.null.split_ascii_whitespace() {
        let field = document.pointer_mut(&format!("{at}/properties/{name}"));
        let Some(field) = field.and_then(Value::as_object_mut) else {
            continue;
        };
        if let Some(target) = field.remove("$ref") {
            let either = json!([{"$ref": target}, {"type": "null"}]);
            field.insert("anyOf".to_owned(), either);
        } else if let Some(kind) = field.get_mut("type").filter(|kind| kind.is_string()) {
            *kind = json!([kind.take(), "null"]);
        }
    }
}
