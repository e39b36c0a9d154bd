//! The web server of each node. It keeps no state, so a page can continue at any other node.

use crate::room::{Create, Directory, History, LIVE, Line, List, NAME_CHARS, ROOMS_MAX};
use crate::room::{Room, Say, check};
use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Path, Query, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{Html, IntoResponse, Response, Sse, sse::Event},
    routing::get,
};
use futures::{Stream, StreamExt, stream};
use serde::Serialize;
use simpledynamo::{Failed, Ring, Stopping};
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    time::Duration,
};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

/// An idle stream has an event this often, so that the page notices a node that hangs.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The pause before a room whose updates have ended is followed again.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// A stop waits this long for requests in flight. The page repeats the others.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// The longest line fits, even if JSON escapes each character.
const BODY_BYTES: usize = 32 * 1024;
/// A UUID fits.
const IDEMPOTENCY_KEY_CHARS: usize = 64;
const OWN_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];

type Reply<T> = Result<T, (StatusCode, String)>;

/// The page shows this error to its user.
fn invalid(why: String) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, why)
}

/// The page repeats the request at another node.
fn unavailable(failed: Failed) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, failed.to_string())
}

fn room_name(Path(room): Path<String>) -> Reply<String> {
    let is_plain = room.chars().all(|c| c.is_alphanumeric() || c == '-');
    check("a room's name", &room, NAME_CHARS).map_err(invalid)?;
    is_plain.then_some(room).ok_or(invalid("a room's name has only letters, digits and -".into()))
}

async fn rooms(State(ring): State<Ring>) -> Reply<Json<Vec<String>>> {
    ring.get::<Directory>("all").look(List).await.map(Json).map_err(unavailable)
}

async fn create(State(ring): State<Ring>, Json(room): Json<String>) -> Reply<()> {
    let message = Create(room_name(Path(room))?);
    let fits = ring.get::<Directory>("all").ask(message).await.map_err(unavailable)?;
    fits.then_some(()).ok_or(invalid(format!("there are already {ROOMS_MAX} rooms")))
}

async fn history(
    State(ring): State<Ring>,
    room: Path<String>,
    Query(history): Query<History>,
) -> Reply<Json<Vec<(u64, Line)>>> {
    ring.get::<Room>(room_name(room)?).look(history).await.map(Json).map_err(unavailable)
}

async fn say(
    State(ring): State<Ring>,
    room: Path<String>,
    headers: HeaderMap,
    Json(say): Json<Say>,
) -> Reply<()> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or("");
    check("Idempotency-Key", key, IDEMPOTENCY_KEY_CHARS).and(say.check()).map_err(invalid)?;
    ring.get::<Room>(room_name(room)?).once(key).ask(say).await.map_err(unavailable)
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "type", content = "rows")]
pub(crate) enum Update {
    /// The end of the history, newest first.
    Newest(Vec<(u64, Line)>),
    /// A published line, which `Newest` may have had already. A heartbeat has none.
    Live(Vec<(u64, Line)>),
}

/// Returns a room's newest lines, and then each new one. The stream ends at a gap in the topic, or
/// if this node has lost its quorum.
pub(crate) async fn follow(ring: Ring, room: String) -> Result<impl Stream<Item = Update>, Failed> {
    // The position is read first: a line that the history lacks is published after it.
    let topic = ring.topic(LIVE, &room);
    let subscription = topic.subscribe_after(topic.last_position().await?);
    let newest = ring.get::<Room>(room).look(History { before: u64::MAX }).await?;
    let live = stream::unfold((topic, subscription), |(topic, mut subscription)| async move {
        let rows = match timeout(HEARTBEAT, subscription.next()).await {
            Ok(published) => vec![published.ok()?.1],
            Err(_idle) => topic.last_position().await.map(|_| Vec::new()).ok()?,
        };
        Some((Update::Live(rows), (topic, subscription)))
    });
    Ok(stream::iter([Update::Newest(newest)]).chain(live))
}

#[derive(Serialize)]
struct RoomUpdate {
    room: String,
    #[serde(flatten)]
    update: Update,
}

/// Follows a room, and starts again after each gap or failure. An unavailable room is silent, and
/// does not end the event stream that it shares with others.
fn keep_following(ring: Ring, room: String) -> impl Stream<Item = RoomUpdate> {
    let name = room.clone();
    let attempts = stream::iter([Duration::ZERO]).chain(stream::repeat(RETRY_DELAY));
    let attempts = attempts.then(move |delay| {
        let updates = follow(ring.clone(), room.clone());
        async move {
            sleep(delay).await;
            stream::iter(updates.await).flatten()
        }
    });
    attempts.flatten().map(move |update| RoomUpdate { room: name.clone(), update })
}

/// Merges the updates of rooms whose names are separated by commas.
fn follow_all(ring: &Ring, names: &str) -> Reply<impl Stream<Item = RoomUpdate> + use<>> {
    let names = BTreeSet::from_iter(names.split(','));
    if names.len() > ROOMS_MAX {
        return Err(invalid(format!("a stream has at most {ROOMS_MAX} rooms")));
    }
    let one = |name: &str| Ok(keep_following(ring.clone(), room_name(Path(name.into()))?).boxed());
    names.into_iter().map(one).collect::<Reply<Vec<_>>>().map(stream::select_all)
}

/// Prevents DNS rebinding. A foreign page whose name resolves to this host sends no `Origin` with a
/// GET, but its name as `Host`.
async fn check_host(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let name = host.map(|host| host.rsplit_once(':').map_or(host, |(name, _port)| name));
    if name.is_some_and(|name| OWN_HOSTS.iter().any(|own| name.eq_ignore_ascii_case(own))) {
        return next.run(request).await;
    }
    (StatusCode::MISDIRECTED_REQUEST, "address the messenger as 127.0.0.1 or localhost")
        .into_response()
}

/// Refuses the requests of foreign pages, and lets the pages of other nodes read the responses.
async fn cors(State(ports): State<Vec<u16>>, request: Request, next: Next) -> Response {
    let Some(origin) = request.headers().get(header::ORIGIN).cloned() else {
        return next.run(request).await;
    };
    let is_own = |host| ports.iter().any(|port| origin == format!("http://{host}:{port}"));
    if !OWN_HOSTS.into_iter().any(is_own) {
        return (StatusCode::FORBIDDEN, "only this cluster's pages have access").into_response();
    }
    let allowed = HeaderValue::from_static("content-type, idempotency-key");
    let headers = [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, allowed),
    ];
    match *request.method() {
        Method::OPTIONS => headers.into_response(),
        _ => (headers, next.run(request).await).into_response(),
    }
}

pub(crate) async fn serve(
    ring: Ring,
    id: u32,
    ports: BTreeMap<u32, u16>,
    stopping: Stopping,
) -> Result<(), Box<dyn Error>> {
    let port = *ports.get(&id).ok_or("this node has no [[node]] table")?;
    // The messenger has no login, so it accepts only connections from this host.
    let listener = TcpListener::bind(("127.0.0.1", port)).await;
    let listener =
        listener.map_err(|why| format!("cannot serve the page at port {port}: {why}"))?;

    let page = include_str!("page.html").replace("PORTS", &serde_json::to_string(&ports)?);
    let file = |kind, text: &'static str| get(([(header::CONTENT_TYPE, kind)], text));
    let stop = stopping.clone();
    let events = move |State(ring): State<Ring>, Path(rooms): Path<String>| async move {
        let updates = follow_all(&ring, &rooms)?;
        let events = updates.take_until(stop).map(|update| Event::default().json_data(update));
        Reply::Ok(Sse::new(events))
    };
    let routes = Router::new()
        .route("/", get(Html(page)))
        .route("/page.css", file("text/css", include_str!("page.css")))
        .route("/page.js", file("text/javascript", include_str!("page.js")))
        .route("/events.js", file("text/javascript", include_str!("events.js")))
        .route("/rooms", get(rooms).post(create))
        .route("/rooms/{room}/lines", get(history).post(say))
        .route("/rooms/{room}/events", get(events))
        .layer(DefaultBodyLimit::max(BODY_BYTES))
        .layer(middleware::from_fn_with_state(Vec::from_iter(ports.into_values()), cors))
        .layer(middleware::from_fn(check_host))
        .with_state(ring);
    tokio::select! {
        end = axum::serve(listener, routes).with_graceful_shutdown(stopping.clone()) => Ok(end?),
        () = async { stopping.await; sleep(STOP_GRACE).await } => Ok(()),
    }
}
