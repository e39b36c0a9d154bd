//! An example of `docs/services.md`.

use axum::{Router, extract::{Path, State}, http::StatusCode, routing::post};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, FailureKind, Handle, JobCx, Ring, Stopping, entity};
use std::{io, process::ExitCode};
use tokio::net::TcpListener;

#[derive(Default, Serialize, Deserialize)]
struct Page { likes: u64 }
#[derive(Serialize, Deserialize)]
struct Like;

impl Handle<Like> for Page {
    type Reply = u64;
    fn handle(&mut self, _: Like, cx: &mut Cx<Self>) -> u64 {
        if cx.key.starts_with("draft-") {
            cx.refuse("a draft takes no likes");
        }
        self.likes += 1;
        if self.likes == 100 {
            cx.job("mail", cx.key.clone());
        }
        self.likes
    }
}

entity!(Page as "page": Like);

async fn like(State(ring): State<Ring>, Path(name): Path<String>) -> (StatusCode, String) {
    match ring.get::<Page>(name).ask(Like).await {
        Ok(likes) => (StatusCode::OK, format!("{likes}\n")),
        Err(failed) => {
            let text = failed.refusal().map_or_else(|| failed.to_string(), str::to_owned);
            (status(&failed), format!("{text}\n"))
        }
    }
}

fn status(failed: &Failed) -> StatusCode {
    match failed.kind() {
        FailureKind::Refused => StatusCode::CONFLICT,
        FailureKind::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        FailureKind::Busy | FailureKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        FailureKind::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        FailureKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

async fn web(ring: Ring, id: u32, stopping: Stopping) -> io::Result<()> {
    // The nodes of `up` share a host, so each needs its own port.
    let listener = TcpListener::bind(format!("127.0.0.1:{}", 8000 + id % 1000)).await?;
    let routes = Router::new().route("/like/{name}", post(like)).with_state(ring);
    axum::serve(listener, routes).with_graceful_shutdown(stopping).await
}

async fn mail(page: String, _: JobCx) -> io::Result<()> {
    println!("{page} has 100 likes");
    Ok(())
}

fn main() -> ExitCode {
    let program = simpledynamo::program().with::<Page>();
    program.job("mail", mail).concurrency("mail", 8).serve(web).main()
}
