//! Router statistics for status and metrics.

use super::Router;
use crate::messages::{AskRequestStats, RequestStats};
use actix::{Context, Handler, MessageResult};

impl Handler<AskRequestStats> for Router {
    type Result = MessageResult<AskRequestStats>;

    fn handle(&mut self, _: AskRequestStats, _: &mut Context<Self>) -> Self::Result {
        MessageResult(RequestStats {
            in_flight: self.routing.in_flight() as u64,
            hedges: self.routing.hedges(),
            coordinators: self.pool.len() as u64,
            ..self.stats
        })
    }
}
