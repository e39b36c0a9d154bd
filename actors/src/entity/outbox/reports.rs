//! Delivery reports: turns the reply to a delivery or a timer into progress, spans and log lines.

use super::{DeliveryProgress, Outbox};
use crate::flow::{Span, SpanOutcome};
use simpledynamo_data::{
    common::error_code::ErrorCode,
    entity::{self, DeadLetter, Decline, DeliveryOutcome, DeliveryReport},
    frame::Frame,
    value::{Key, database::Database},
};
use simpledynamo_protocol::outcome::{CommandError, Outcome};
use tokio::time::Instant;

impl Outbox {
    /// Awaits a command on an entity, and records the outcomes that it reports. Also returns their
    /// number.
    pub(super) async fn run_step(
        &self,
        key: &Key,
        command: impl Future<Output = Outcome>,
    ) -> (DeliveryProgress, usize) {
        let began = self.clock.wall_micros();
        let reports = match command.await.map_err(CommandError::into_text) {
            // The log names a declined message once no node can handle it.
            Ok(reply) if Decline::of(&reply).is_some() => {
                return (DeliveryProgress::UnknownMessage, 0);
            }
            Ok(Frame::Error(why)) | Err(why) => {
                self.log_limiter.info(|| {
                    let why = why.escape_debug();
                    format!("entity {key}: outgoing messages and timers are delayed: {why}")
                });
                let is_unknown = ErrorCode::Refused.matches(&why);
                return if is_unknown {
                    (DeliveryProgress::UnknownMessage, 0)
                } else {
                    (DeliveryProgress::Delayed, 0)
                };
            }
            Ok(reply) => reply.into_parts().unwrap_or_default(),
        };
        let count = reports.len();
        for report in reports.into_iter().filter_map(DeliveryReport::read) {
            self.record(key, report, began);
        }
        (if count == 0 { DeliveryProgress::NothingDue } else { DeliveryProgress::Made }, count)
    }

    fn record(&self, key: &Key, report: DeliveryReport, began: u64) {
        let id = report.letter.id();
        let DeadLetter { kind, from, to, message, reason, span, parent, .. } = report.letter;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if Database::of(&to).1 == entity::LOG.as_bytes() {
            let line = format!("entity {}: {reason}", text(&from));
            return log::info!("{}", line.replace(char::is_control, " "));
        }
        if report.outcome == DeliveryOutcome::Postponed {
            self.postponements.borrow_mut().note(Instant::now(), key, Key::from(&to[..]), span);
        } else {
            self.postponements.borrow_mut().end(key, &to);
        }
        let (from, to, message) = (text(&from), text(&to), text(entity::handler_name(&message)));
        let outcome = match report.outcome {
            DeliveryOutcome::Handled => SpanOutcome::Handled,
            DeliveryOutcome::Refused => SpanOutcome::Refused,
            DeliveryOutcome::Failed => SpanOutcome::Failed,
            DeliveryOutcome::Postponed => {
                return self.log_limiter.info(|| {
                    let from = from.escape_debug();
                    format!("entity {from}: its {message} waits: {}", reason.escape_debug())
                });
            }
            DeliveryOutcome::Dead => {
                self.log_limiter.warn(|| {
                    let (from, kind, reason) =
                        (from.escape_debug(), kind.name(), reason.escape_debug());
                    format!(
                        "entity {from}: its {kind} {message} is now the dead letter {id}: {reason}"
                    )
                });
                SpanOutcome::DeadLetter
            }
        };
        let took = self.clock.wall_micros().saturating_sub(began);
        let (id, node, request) = (span, self.me, None);
        self.spans.record(Span {
            id,
            parent,
            kind,
            from,
            to,
            message,
            outcome,
            reason,
            node,
            began,
            took,
            request,
        });
    }
}
