//! The task table for `service ps` and `node ps`.

use std::{cmp::Reverse, collections::HashMap};

use serde::Deserialize;
use waxseal_client::Client;

use super::Service;
use crate::{
    failure::Failure,
    objects::Node,
    output::{ListFormat, Table, ago},
};

/// The task fields that the CLI displays.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Task {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    created_at: String,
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
    let tasks = format.print_or_decode(client.get(path).await?, |tasks: &Vec<Task>| {
        let ids = sorted(tasks).into_iter().map(|task| task.id.as_str());
        ids.collect()
    });
    let Some(tasks) = tasks? else {
        return Ok(());
    };
    let names = Names::read(client).await?;
    let mut table = Table::new(&["ID", "NAME", "NODE", "DESIRED", "CURRENT", "ERROR"]);
    for task in sorted(&tasks) {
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

/// Sorts tasks by service and slot, with the newest task in each slot first.
fn sorted(tasks: &[Task]) -> Vec<&Task> {
    let mut tasks: Vec<&Task> = tasks.iter().collect();
    tasks.sort_by_key(|task| (&task.service_id, task.slot, Reverse(&task.created_at)));
    tasks
}
