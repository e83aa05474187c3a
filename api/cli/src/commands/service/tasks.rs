//! The task table for `service ps` and `node ps`.

use std::collections::HashMap;

use serde::Deserialize;
use serde_json::Value;
use waxseal_client::Client;

use super::Service;
use crate::{
    failure::Failure,
    objects::Node,
    output::{ListFormat, Table, ago, by_name, decode_response},
};

/// The task fields that the CLI displays.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Task {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    pub(crate) slot: u64,
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    pub(crate) status: TaskStatus,
    pub(crate) desired_state: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskStatus {
    timestamp: String,
    pub(crate) state: String,
    pub(crate) message: String,
    pub(crate) err: String,
    pub(crate) container_status: Option<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerStatus {
    #[serde(rename = "PID")]
    pub(crate) pid: i64,
}

/// Service and node names by ID, used to build task names.
#[derive(Debug, Default)]
pub(super) struct Names {
    services: HashMap<String, String>,
    nodes: HashMap<String, String>,
}

impl Names {
    pub(super) async fn read(client: &Client) -> Result<Names, Failure> {
        let services: Vec<Service> = client.get("/services").await?;
        let nodes: Vec<Node> = client.get("/nodes").await?;
        Ok(Names {
            services: services
                .into_iter()
                .map(|service| (service.id.clone(), service.name().to_owned()))
                .collect(),
            nodes: nodes
                .into_iter()
                .map(|node| (node.id, node.description.hostname))
                .collect(),
        })
    }

    /// Returns a node's hostname, falling back to its ID.
    pub(super) fn node<'a>(&'a self, id: &'a str) -> &'a str {
        self.nodes
            .get(id)
            .filter(|name| !name.is_empty())
            .map_or(id, String::as_str)
    }

    pub(super) fn service<'a>(&'a self, id: &'a str) -> &'a str {
        self.services.get(id).map_or(id, String::as_str)
    }

    /// Returns a task name such as `web.2`, or `web.<node>` for a global service.
    pub(super) fn task(&self, task: &Task) -> String {
        let service = self.service(&task.service_id);
        match task.slot {
            0 => format!("{service}.{}", task.node_id),
            slot => format!("{service}.{slot}"),
        }
    }
}

pub(crate) async fn show(client: &Client, path: &str, format: ListFormat) -> Result<(), Failure> {
    let mut tasks: Vec<Value> = client.get(path).await?;
    let names = match Names::read(client).await {
        Err(failure) if format.is_table() => return Err(failure),
        // A role may be allowed to list tasks but not nodes.
        names => names.unwrap_or_default(),
    };
    for raw in &mut tasks {
        let task: Task = decode_response(raw.clone())?;
        raw["TaskName"] = names.task(&task).into();
        raw["NodeName"] = names.node(&task.node_id).into();
    }
    // The newest task in each slot comes first.
    tasks.sort_by(|a, b| b["CreatedAt"].as_str().cmp(&a["CreatedAt"].as_str()));
    let tasks = format.print_or_decode(by_name(tasks.into(), "/TaskName"), |tasks: &Vec<Task>| {
        tasks.iter().map(|task| task.id.clone()).collect()
    });
    let Some(tasks) = tasks? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "NODE", "DESIRED", "CURRENT", "ERROR"]);
    for task in &tasks {
        table.row([
            task.id.clone(),
            names.task(task),
            names.node(&task.node_id).to_owned(),
            task.desired_state.clone(),
            format!("{} {}", task.status.state, ago(&task.status.timestamp)),
            task.status.err.clone(),
        ]);
    }
    table.print()
}
