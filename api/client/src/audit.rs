//! The parts of an audit search that take more than one request.

use waxseal_api_types::audit::AuditRecord;

use crate::{Client, Error, segment};

/// Maximum number of removed nodes with one name whose joins are found. Their IDs go into a URL.
const MAX_REMOVED_NODES: usize = 100;

/// The removed nodes that had one name. Some records have only a node's ID.
#[derive(Debug, Default)]
pub struct RemovedNodes {
    /// The latest nodes' IDs, separated by commas, for the `node_ids` parameter of a search.
    pub ids: String,
    /// True if there are more nodes, whose records such a search can miss.
    pub is_partial: bool,
}

impl Client {
    /// Finds the removed nodes with this name.
    pub async fn removed_nodes(&self, name: &str) -> Result<RemovedNodes, Error> {
        let query = format!("action=node.remove&node={}", segment(name));
        let records = self.latest_records(&query, MAX_REMOVED_NODES + 1).await?;
        let removals = records.iter().take(MAX_REMOVED_NODES).map(|it| &it.details);
        let named = removals.filter(|it| it.get("node").is_some_and(|node| node == name));
        let ids = named.filter_map(|it| it.get("node_id")?.as_str());
        Ok(RemovedNodes {
            ids: Vec::from_iter(ids).join(","),
            is_partial: records.len() > MAX_REMOVED_NODES,
        })
    }

    /// Returns false if records from after this RFC 3339 time may have been deleted.
    pub async fn audit_goes_back_to(&self, time: &str) -> Result<bool, Error> {
        let query = format!("until={}", segment(time));
        Ok(self.audit_status().await?.first == 0
            || !self.latest_records(&query, 1).await?.is_empty())
    }

    /// Searches as much of the log as it takes to find `count` records. Returns the newest first.
    async fn latest_records(&self, query: &str, count: usize) -> Result<Vec<AuditRecord>, Error> {
        let (mut records, mut before) = (Vec::new(), Some(u64::MAX));
        while let Some(end) = before.filter(|_| records.len() < count) {
            let range = format!("limit={}&before={end}", count - records.len());
            let page = self.audit_records().query(query).query(&range).await?;
            records.extend(page.records);
            before = page.before;
        }
        Ok(records)
    }
}
