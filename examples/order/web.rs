//! The routes of the shop's customers, and the carrier's webhook.

use crate::checkout::{Checkout, Order, SHIPPED};
use axum::{
    Router,
    body::Bytes,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use serde::de::DeserializeOwned;
use simpledynamo::{Failed, FailureKind, Ring, RunStatus, Stopping};
use std::io;
use tokio::net::TcpListener;

type Response = Result<String, (StatusCode, String)>;

pub(crate) async fn serve(ring: Ring, id: u32, stopping: Stopping) -> io::Result<()> {
    // The nodes of `up` share a host, so each needs its own port.
    let listener = TcpListener::bind(format!("127.0.0.1:{}", 8000 + id % 1000)).await?;
    let routes = Router::new()
        .route("/orders/{key}", post(place).get(show).delete(cancel))
        .route("/orders/{key}/shipped", post(shipped));
    axum::serve(listener, routes.with_state(ring)).with_graceful_shutdown(stopping).await
}

async fn place(State(ring): State<Ring>, Path(key): Path<String>, body: Bytes) -> Response {
    let order: Order = parse(&body)?;
    let is_new = ring.workflow::<Checkout>(key).start(order).await.map_err(error)?;
    Ok(if is_new { "placed\n" } else { "placed earlier\n" }.to_owned())
}

async fn shipped(State(ring): State<Ring>, Path(key): Path<String>, body: Bytes) -> Response {
    let is_open = ring.workflow::<Checkout>(key).signal(SHIPPED, parse(&body)?).await;
    noted(is_open.map_err(error)?)
}

async fn cancel(State(ring): State<Ring>, Path(key): Path<String>) -> Response {
    noted(ring.workflow::<Checkout>(key).cancel().await.map_err(error)?)
}

async fn show(State(ring): State<Ring>, Path(key): Path<String>) -> Response {
    let run = ring.workflow::<Checkout>(key);
    match run.status().await.map_err(error)? {
        RunStatus::NotStarted => Err((StatusCode::NOT_FOUND, "no such order\n".to_owned())),
        RunStatus::Running | RunStatus::Stuck => Ok("in progress\n".to_owned()),
        _ => Ok(match run.output().await.map_err(error)? {
            Ok(parcel) => format!("shipped as {parcel}\n"),
            Err(error) => format!("{error}\n"),
        }),
    }
}

fn noted(is_open: bool) -> Response {
    let closed = (StatusCode::CONFLICT, "the order is not open\n".to_owned());
    is_open.then(|| "noted\n".to_owned()).ok_or(closed)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, (StatusCode, String)> {
    serde_json::from_slice(body).map_err(|why| (StatusCode::BAD_REQUEST, format!("{why}\n")))
}

fn error(failed: Failed) -> (StatusCode, String) {
    let status = match failed.kind() {
        FailureKind::Refused => StatusCode::CONFLICT,
        FailureKind::Busy | FailureKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        FailureKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, format!("{failed}\n"))
}
