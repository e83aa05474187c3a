//! Empty lists for objects that only a container engine has: containers, images, volumes, and
//! plugins.
//!
//! These keep `docker ps` working, along with tools that list objects at startup. `http::fallback`
//! rejects all other requests for these objects.

use axum::response::Response;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::http::{
    error::ApiError,
    extract::Params,
    respond,
    routes::{Permission, Routes, doc},
    version::ApiVersion,
};

const CONTAINER_FILTERS: &[&str] = &[
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
const IMAGE_FILTERS: &[&str] = &["before", "dangling", "label", "reference", "since", "until"];
const VOLUME_FILTERS: &[&str] = &["dangling", "driver", "label", "name"];
const PLUGIN_FILTERS: &[&str] = &["capability", "enabled"];

/// Disk usage types, each with the names of its list field and its summary field.
const DISK_USAGE_TYPES: [(&str, &str, &str); 4] = [
    ("image", "Images", "ImageUsage"),
    ("container", "Containers", "ContainerUsage"),
    ("volume", "Volumes", "VolumeUsage"),
    ("build-cache", "BuildCache", "BuildCacheUsage"),
];
/// The first API version in which clients can select types.
const TYPES_SINCE: ApiVersion = ApiVersion::new(42);
/// The first API version with usage summaries.
const SUMS_SINCE: ApiVersion = ApiVersion::new(52);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/containers/json",
            Permission::ListContainers,
            doc("List containers (always empty)")
                .query(&["filters"])
                .lists::<Value>(),
            async |params: Params| none(&params, CONTAINER_FILTERS),
        )
        .get(
            "/images/json",
            Permission::Admin,
            doc("List images (always empty)")
                .query(&["filters"])
                .lists::<Value>(),
            async |params: Params| none(&params, IMAGE_FILTERS),
        )
        .get(
            "/plugins",
            Permission::Admin,
            doc("List plugins (always empty)")
                .query(&["filters"])
                .lists::<Value>(),
            async |params: Params| none(&params, PLUGIN_FILTERS),
        )
        .get(
            "/volumes",
            Permission::Admin,
            doc("List volumes (always empty)")
                .query(&["filters"])
                .returns::<Volumes>(),
            volumes,
        )
        .get(
            "/system/df",
            Permission::Admin,
            doc("Show disk usage (always empty, because this node has no images)")
                .query(&["type", "verbose"])
                .responds_with(disk_usage_schema),
            disk_usage,
        )
}

fn none(params: &Params, filters: &[&str]) -> Result<Response, ApiError> {
    params.filters(filters)?;
    respond::list([(); 0])
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Volumes {
    volumes: Vec<Value>,
    warnings: Option<Vec<String>>,
}

async fn volumes(params: Params) -> Result<Response, ApiError> {
    params.filters(VOLUME_FILTERS)?;
    respond::ok(&Volumes::default())
}

fn disk_usage_schema(_: &mut SchemaGenerator) -> Schema {
    let mut fields = json!({"LayersSize": {"type": "integer"}});
    for (_, list, sums) in DISK_USAGE_TYPES {
        fields[list] = json!({"type": "array"});
        fields[sums] = json!({"type": "object"});
    }
    json_schema!({"type": "object", "properties": fields})
}

async fn disk_usage(version: ApiVersion, params: Params) -> Result<Response, ApiError> {
    let types: Vec<&str> = if version >= TYPES_SINCE {
        params.all("type").collect()
    } else {
        Vec::new()
    };
    if let Some(unknown) = types
        .iter()
        .find(|name| !DISK_USAGE_TYPES.iter().any(|(known, ..)| known == *name))
    {
        return Err(ApiError::bad_request(format!(
            "unknown object type: {unknown}"
        )));
    }
    let has_sums = version >= SUMS_SINCE;
    // A client that requests verbose summaries doesn't read the legacy lists.
    let has_lists = !has_sums || !params.lenient_bool("verbose");
    let mut usage = Map::new();
    for (_, list, sums) in DISK_USAGE_TYPES
        .into_iter()
        .filter(|(name, ..)| types.is_empty() || types.contains(name))
    {
        if has_lists {
            usage.insert(list.to_owned(), json!([]));
        }
        if has_sums {
            usage.insert(sums.to_owned(), json!({}));
        }
    }
    if !has_sums {
        usage.insert("LayersSize".to_owned(), json!(0));
    }
    respond::ok(&Value::Object(usage))
}
