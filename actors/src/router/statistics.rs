//! What a router counts, for people.

use super::Router;
use crate::messages::{AskFigures, RequestFigures};
use actix::{Context, Handler, MessageResult};

impl Handler<AskFigures> for Router {
    type Result = MessageResult<AskFigures>;

    fn handle(&mut self, _: AskFigures, _: &mut Context<Self>) -> Self::Result {
        MessageResult(RequestFigures {
            in_flight: self.routing.in_flight() as u64,
            hedges: self.routing.hedges(),
            coordinators: self.roster.len() as u64,
            ..self.figures
        })
    }
}
