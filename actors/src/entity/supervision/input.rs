//! An owned copy of a handler's input, for another thread or process.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_data::entity::{
    BodyForm, Handled, Handler, Handling, HandlingError, MessageType, Room, SpanId, Waiter,
};
use simpledynamo_data::types::tables::LoadedRows;
use simpledynamo_protocol::record::Value;
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
pub(super) struct HandlerInput {
    name: String,
    now: u64,
    state: Option<(u64, Value)>,
    body: Value,
    is_json: bool,
    span: u64,
    rows: Option<Arc<LoadedRows>>,
    room: Room,
    failure: Option<String>,
    is_dry_run_incomplete: bool,
}

impl HandlerInput {
    pub(super) fn of(handling: &Handling<'_>) -> HandlerInput {
        HandlerInput {
            name: handling.name.to_owned(),
            now: handling.now,
            span: handling.span.0,
            rows: handling.rows.cloned(),
            room: handling.room,
            failure: handling.failure.map(str::to_owned),
            is_dry_run_incomplete: handling.is_dry_run_incomplete,
            state: handling.state.map(|(version, state)| (version, state[..].into())),
            body: handling.body.into(),
            is_json: handling.form == BodyForm::Json,
        }
    }

    pub(super) fn execute(self, handler: Handler) -> Result<Handled, HandlingError> {
        let HandlerInput {
            name,
            now,
            state,
            body,
            is_json,
            span,
            rows,
            room,
            failure,
            is_dry_run_incomplete,
        } = self;
        super::IS_SUPERVISED.set(true);
        let state = state.map(|(version, state)| (version, Bytes::from_owner(state)));
        handler(&Handling {
            name: &name,
            now,
            state: state.as_ref().map(|(version, state)| (*version, state)),
            body: &body,
            form: if is_json { BodyForm::Json } else { BodyForm::Binary },
            message: &MessageType::new("", handler),
            waiter: Waiter::Unlimited,
            is_suspect: false,
            tries_left: None,
            span: SpanId(span),
            rows: rows.as_ref(),
            room,
            failure: failure.as_deref(),
            is_dry_run_incomplete,
        })
    }
}
