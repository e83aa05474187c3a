//! Searches the audit log, which the daemon returns in pages.

use std::io::{self, IsTerminal};

use waxseal_api_types::audit::AuditRecord;
use waxseal_client::{Client, segment};
use waxseal_cluster::counted;

use crate::{failure::Failure, output, point_in_time::PointInTime};

/// Maximum number of records that the daemon returns per request.
const PAGE_RECORDS: usize = 1000;

/// A search that starts with the newest records.
pub(super) struct Search<'a> {
    client: &'a Client,
    /// The filters, each with a leading `&`.
    query: String,
    /// Where the search starts. Afterward, where it stopped, or `None` if it reached the oldest
    /// record.
    pub(super) before: Option<u64>,
    /// The number of records that weren't searched, because the manager doesn't have them.
    pub(super) missing: u64,
}

impl<'a> Search<'a> {
    pub(super) fn new(client: &'a Client, query: String, before: Option<u64>) -> Search<'a> {
        Search {
            client,
            query,
            before,
            missing: 0,
        }
    }

    /// Converts the latest `limit` matches, and returns them oldest first.
    pub(super) async fn latest<T>(
        &mut self,
        limit: usize,
        convert: impl Fn(AuditRecord) -> T,
    ) -> Result<Vec<T>, Failure> {
        let mut found = Vec::new();
        loop {
            let wanted = (limit - found.len()).min(PAGE_RECORDS);
            let mut query = format!("limit={wanted}{}", self.query);
            query.extend(self.before.map(|before| format!("&before={before}")));
            let page = self.client.audit_records().query(&query).await?;
            let is_short = page.records.len() < wanted;
            found.extend(page.records.into_iter().map(&convert));
            self.before = page.before;
            self.missing = self.missing.saturating_add(page.missing);
            let Some(before) = self.before.filter(|_| found.len() < limit) else {
                found.reverse();
                return Ok(found);
            };
            if is_short && io::stderr().is_terminal() {
                output::note(format!("searching the records before {before}"));
            }
        }
    }
}

/// Returns the sequence number at which an export must start to include every record since a time.
/// Returns `None` if that is the oldest record.
pub(super) async fn first_since(
    client: &Client,
    time: PointInTime,
) -> Result<Option<u64>, Failure> {
    let Some(last) = last_until(client, time).await? else {
        return Ok(None);
    };
    // Earlier records can have the same time, or a later one if a leader's clock was ahead.
    let query = format!("&since={}", segment(&time.rfc3339()));
    let mut search = Search::new(client, query, Some(last + 1));
    let earlier = search.latest(usize::MAX, |record| record.seq).await?;
    Ok(Some(earlier.first().copied().unwrap_or(last + 1)))
}

/// Warns if the log no longer goes back to `since`.
pub(super) async fn warn_about_deleted_records(
    client: &Client,
    since: PointInTime,
) -> Result<(), Failure> {
    if !client.audit_goes_back_to(&since.rfc3339()).await? {
        output::note(format!(
            "warning: the log doesn't go back to {}, because it no longer contains the first {}",
            since.rfc3339(),
            counted(client.audit_status().await?.first, "record")
        ));
    }
    Ok(())
}

/// Returns the sequence number of the last record that isn't later than `time`.
async fn last_until(client: &Client, time: PointInTime) -> Result<Option<u64>, Failure> {
    let query = format!("&until={}", segment(&time.rfc3339()));
    let mut search = Search::new(client, query, None);
    Ok(search.latest(1, |record| record.seq).await?.pop())
}
