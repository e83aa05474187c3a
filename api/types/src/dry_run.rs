//! Requests that are tried on a copy of the cluster's state.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Concealed;

/// Tries a request without changing anything. The response is that request's response.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DryRunRequest {
    /// Up to 100 changes that are tried first, so that `request` sees their effects.
    pub earlier: Vec<DryRunStep>,
    /// A GET route that doesn't support dry runs responds as usual, without the earlier changes.
    pub request: DryRunStep,
}

impl DryRunRequest {
    /// A dry run has its own route, because an older daemon would ignore a parameter or a header
    /// and make the change.
    pub const ROUTE: &str = "/waxseal/v1/dry-run";
    /// A header in every response from [`Self::ROUTE`]. It lets a client distinguish a missing
    /// object from a missing route.
    pub const HEADER: &str = "waxseal-dry-run";
    /// The daemon repeats the earlier changes for each request, so their number is limited.
    pub const MAX_EARLIER: usize = 100;
}

/// One request in a dry run.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DryRunStep {
    /// The HTTP method.
    pub method: String,
    /// The path and the query.
    pub path: String,
    /// The body as text, or an empty string.
    pub body: Concealed,
}
