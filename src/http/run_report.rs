//! Run reports: lists of runs, and the steps of one, for `dynamo workflows` and the page.
//!
//! The JSON is a stable interface: fields may only be added.

use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::workflow::{RunDescription, RunSummary};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RunsPage {
    /// In ring order.
    pub(crate) runs: Vec<RunRow>,
    /// The cursor of the next page; `None` after the last.
    pub(crate) next: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RunRow {
    /// `WORKFLOW/KEY`.
    pub(crate) run: String,
    #[serde(flatten)]
    pub(crate) summary: RunSummary,
}

/// A run with some of its steps.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StepsPage {
    #[serde(flatten)]
    pub(crate) run: RunDescription,
    /// The cursor of the next steps; `None` after the last.
    pub(crate) next: Option<String>,
}
