//! What a page knows about its request: the client's role, the query, and the time.

use std::collections::BTreeMap;

use http::StatusCode;
use time::OffsetDateTime;
use waxseal_api_types::findings::{Diagnosis, Finding, Severity};
use waxseal_api_types::users::{ClientRole, Role};
use waxseal_client::{Client, Error};

use crate::{
    Options,
    docker::{Labels, Task},
    pages,
};

/// One request for a page.
pub(crate) struct Context<'a> {
    pub(crate) options: &'a Options,
    pub(crate) api: &'a Client,
    pub(crate) now: OffsetDateTime,
    /// The role is empty until the daemon has reported it.
    pub(crate) client: ClientRole,
    /// Empty if the role can't read findings.
    pub(crate) diagnosis: Diagnosis,
    query: BTreeMap<String, String>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(options: &'a Options, query: &str) -> Context<'a> {
        let mut query: BTreeMap<String, String> =
            serde_urlencoded::from_str(query).unwrap_or_default();
        query.retain(|key, value| key != "token" && !value.trim().is_empty());
        Context {
            options,
            api: &options.client,
            now: (options.now)(),
            client: ClientRole::default(),
            diagnosis: Diagnosis::default(),
            query,
        }
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.client.role == Role::Admin
    }

    /// Returns true if the client is an administrator or has one of these roles.
    ///
    /// The daemon enforces roles. The console checks them only to avoid requests that would be
    /// denied, because each denial adds a record to the audit log.
    pub(crate) fn has_role(&self, roles: &[Role]) -> bool {
        self.is_admin() || roles.contains(&self.client.role)
    }

    /// Returns true if there is a page at this path, and the client's role can open it.
    pub(crate) fn can_open(&self, path: &str) -> bool {
        pages::roles(path).is_some_and(|roles| self.has_role(roles))
    }

    /// Returns the findings about the object with this ID, worst first.
    pub(crate) fn findings(&self, id: &str) -> Vec<&Finding> {
        self.findings_where(|finding| !id.is_empty() && finding.subject.id == id)
    }

    /// Returns the findings that pass a test, worst first.
    pub(crate) fn findings_where(&self, test: impl Fn(&Finding) -> bool) -> Vec<&Finding> {
        let all = self.diagnosis.findings.iter();
        all.filter(|finding| test(finding)).collect()
    }

    /// Returns the findings that aren't notices, worst first.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &Finding> {
        let all = self.diagnosis.findings.iter();
        all.filter(|finding| finding.severity != Severity::Notice)
    }

    /// Returns the worst problem of the object with this ID.
    pub(crate) fn problem(&self, id: &str) -> Option<&Finding> {
        self.problems().find(|finding| finding.subject.id == id)
    }

    /// Returns a query parameter, or an empty string.
    pub(crate) fn param(&self, key: &str) -> &str {
        self.query.get(key).map_or("", |value| value.trim())
    }

    /// Returns a link to this page with some parameters changed. An empty value removes one.
    pub(crate) fn link_with(&self, changes: &[(&str, &str)]) -> String {
        let current = self.query.iter().map(|(key, it)| (&**key, &**it));
        let mut query: BTreeMap<&str, &str> = current.chain(changes.iter().copied()).collect();
        query.retain(|_, value| !value.is_empty());
        format!(
            "?{}",
            serde_urlencoded::to_string(query).unwrap_or_default()
        )
    }

    /// Returns true if the search text is in one of the fields or labels, ignoring case.
    pub(crate) fn matches(&self, fields: &[&str], labels: &Labels) -> bool {
        let wanted = self.param("q").to_lowercase();
        let contains = |text: &str| text.to_lowercase().contains(&wanted);
        wanted.is_empty()
            || fields.iter().any(|field| contains(field))
            || (labels.iter()).any(|(key, value)| contains(&format!("{key}={value}")))
    }

    /// Returns an empty value if the role doesn't allow the request, or if the object is gone.
    pub(crate) async fn read_for<T: Default>(
        &self,
        roles: &[Role],
        request: impl IntoFuture<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if !self.has_role(roles) {
            return Ok(T::default());
        }
        match request.await {
            Err(error) if is_not_found(&error) => Ok(T::default()),
            result => result,
        }
    }

    /// Like [`Context::read_for`], for a route that Waxseal 0.5 doesn't have.
    pub(crate) async fn read_if_supported<T: Default>(
        &self,
        roles: &[Role],
        request: impl IntoFuture<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.read_for(roles, request).await {
            Err(error) if error.is_unsupported() => Ok(T::default()),
            result => result,
        }
    }

    /// Like [`Context::read_for`], for a route that only administrators can use.
    pub(crate) async fn read_as_admin<T: Default>(
        &self,
        request: impl IntoFuture<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.read_for(&[], request).await
    }

    /// Returns the tasks of the given nodes or services. `kind` is `node` or `service`.
    pub(crate) async fn tasks(&self, kind: &str, ids: &[&str]) -> Result<Vec<Task>, Error> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        self.api.tasks().filters(&[(kind, ids)]).await
    }
}

fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Rejected { status, .. } if *status == StatusCode::NOT_FOUND)
}

/// Returns options for tests that don't send requests.
#[cfg(test)]
pub(crate) fn test_options() -> Options {
    Options {
        client: Client::new(waxseal_client::Socket::at("/unused")),
        command: "waxseal -c prod".to_owned(),
        now: || time::macros::datetime!(2026-03-01 12:00 UTC),
    }
}
