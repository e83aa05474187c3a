//! The task table for `service ps` and `node ps`.

use std::collections::HashMap;

use serde_json::Value;
use waxseal_api_types::docker::TaskSummary;
use waxseal_client::{Client, Request};

use crate::{
    failure::Failure,
    output::{ListFormat, Table, ago, by_name, decode_response},
};

/// Service and node names by ID, used to build task names.
#[derive(Debug, Default)]
pub(super) struct Names {
    services: HashMap<String, String>,
    nodes: HashMap<String, String>,
}

impl Names {
    pub(super) async fn read(client: &Client) -> Result<Names, Failure> {
        let services = client.services().await?;
        let nodes = client.nodes().await?;
        Ok(Names {
            services: services
                .into_iter()
                .map(|service| (service.id, service.spec.name))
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
    pub(super) fn task(&self, task: &TaskSummary) -> String {
        let service = self.service(&task.service_id);
        match task.slot {
            0 => format!("{service}.{}", task.node_id),
            slot => format!("{service}.{slot}"),
        }
    }
}

pub(crate) async fn show(
    client: &Client,
    request: Request<'_, Vec<TaskSummary>>,
    format: ListFormat,
) -> Result<(), Failure> {
    let Value::Array(mut tasks) = request.raw().await? else {
        return Err(Failure::refused(
            "the daemon didn't respond with a list of tasks",
        ));
    };
    let names = match Names::read(client).await {
        Err(failure) if format.is_table() => return Err(failure),
        // A role may be allowed to list tasks but not nodes.
        names => names.unwrap_or_default(),
    };
    for raw in &mut tasks {
        let task: TaskSummary = decode_response(raw.clone())?;
        raw["TaskName"] = names.task(&task).into();
        raw["NodeName"] = names.node(&task.node_id).into();
    }
    // The newest task in each slot comes first.
    tasks.sort_by(|a, b| b["CreatedAt"].as_str().cmp(&a["CreatedAt"].as_str()));
    let raw = by_name(tasks.into(), "/TaskName");
    let tasks = format.print_or_decode(raw, |tasks: &Vec<TaskSummary>| {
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
            task.desired_state.to_string(),
            format!("{} {}", task.status.state, ago(&task.status.timestamp)),
            task.status.err.clone(),
        ]);
    }
    table.print()
}
