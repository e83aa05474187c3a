//! The parts of an audit search that take more than one request.

use crate::{Client, Error, segment};

/// Maximum number of removed nodes with one name whose joins are found. Their IDs go into a URL.
const MAX_REMOVED_NODES: usize = 100;

impl Client {
    /// Returns the IDs of the latest removed nodes with this name, separated by commas. A search by
    /// node needs them as its `node_ids` parameter, because some records have only the ID.
    pub async fn removed_node_ids(&self, name: &str) -> Result<String, Error> {
        let query = format!(
            "limit={MAX_REMOVED_NODES}&action=node.remove&node={}",
            segment(name)
        );
        let (mut ids, mut before) = (Vec::new(), Some(u64::MAX));
        while let Some(end) = before.filter(|_| ids.len() < MAX_REMOVED_NODES) {
            let request = self.audit_records().query(&format!("{query}&before={end}"));
            let page = request.await?;
            let removals = page.records.iter().map(|record| &record.details);
            let named = removals.filter(|it| it.get("node").is_some_and(|node| node == name));
            ids.extend(named.filter_map(|it| Some(it.get("node_id")?.as_str()?.to_owned())));
            before = page.before;
        }
        Ok(ids.join(","))
    }
}
