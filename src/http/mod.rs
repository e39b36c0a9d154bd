//! http, read-only: health, status, metrics and the page.
//!
//! - `/health`: 200 while the process serves.
//! - `/ready`: 200 while the node serves every range that it keeps, else 503 and why not.
//! - `/status`: [`StatusPage`] as JSON: how the node is, and the ring as it sees it.
//! - `/metrics`: the same and more, as Prometheus reads it.
//! - `/flow`: flow records in memory as lines of JSON; `?request=`, `?key=`, `?since=`, …
//! - `/`: the page that watches the ring (`site`), and below `/view/` what it asks for (`view`).
//!
//! With a password all but `/health` ask for it: basic authentication with any user name, or
//! `Authorization: Bearer PASSWORD`. Users come in by name and password, too, and see what their rights allow (`guard`).
//!
//! axum, because it is hyper with routes and nothing else.
//!
//! Connections are bounded by `CONNECTIONS_MAX`; idle ones give way to new ones (`door`).

pub(crate) mod ask;
mod exposition;
mod flow;
mod guard;
mod listener;
mod metrics;
mod page;
mod ready;
mod sample;
mod site;
mod view;

pub use page::{LinkRow, Row, StatusPage};
pub use sample::Load;

use crate::{config::Node, tls::TlsPort, users::Users};
use actix::{MailboxError, Recipient};
use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use guard::Shows;
use simpledynamo_actors::{
    common::{
        metrics::Metrics,
        peer_status::{ASK_EVERY, PeerStatuses},
    },
    flow::Reader,
    messages::{AskStatus, AskTable, AskTraffic, LocalGet, NodeHandle, Status, Table, Traffic},
    storage::damaged_stores,
};
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{net::TcpListener, sync::watch, time::timeout};

/// Connections at a time.
const CONNECTIONS_MAX: usize = 64;
/// How long the node may take to say how it is: its threads are busy longer only when it is ill.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// A peer's status counts for this long: the peer has been asked several times since.
const CONDITION_AGE_MAX: Duration = ASK_EVERY.saturating_mul(5);

/// Whom the pages ask; a part of [`NodeHandle`].
#[derive(Clone)]
pub struct Asked {
    /// The membership table.
    pub status: Recipient<AskStatus>,
    /// The membership table.
    pub table: Recipient<AskTable>,
    /// The membership table.
    pub traffic: Recipient<AskTraffic>,
    /// The replica store.
    pub local_get: Recipient<LocalGet>,
    /// How the other nodes are.
    pub peers: PeerStatuses,
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// What was taken down of recent requests.
    pub flow: Reader,
}

impl From<&NodeHandle> for Asked {
    fn from(node: &NodeHandle) -> Asked {
        Asked {
            status: node.status.clone(),
            table: node.table.clone(),
            traffic: node.traffic.clone(),
            local_get: node.local_get.clone(),
            peers: node.peers.clone(),
            metrics: node.metrics.clone(),
            flow: node.flow.clone(),
        }
    }
}

/// What the pages must know of the cluster.
#[derive(Clone, Debug)]
pub struct HttpSettings {
    /// The node they belong to.
    pub me: NodeId,
    /// The node's data directory.
    pub dir: PathBuf,
    /// Where keys live.
    pub ring: Ring,
    /// Every node, with the http address at which this one reaches it, as the configuration says at the moment.
    pub nodes: watch::Receiver<Vec<Node>>,
    /// Who may see what. The other nodes are given the ring's password.
    pub users: Users,
    /// The types of entities that the node knows.
    pub entities: EntityTypes,
    /// How connections are encrypted; none: they are not.
    pub tls: Option<TlsPort>,
}

#[derive(Clone)]
struct Site {
    node: Asked,
    settings: Arc<HttpSettings>,
    load: sample::LoadHandle,
    watched: view::Watched,
    stop: watch::Receiver<bool>,
    /// Unix seconds.
    started: u64,
}

/// Serves until `stop` turns true or its sender is gone.
///
/// # Errors
/// The listener's.
pub async fn serve(
    listener: TcpListener,
    node: Asked,
    settings: HttpSettings,
    mut stop: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let site = Site {
        node,
        settings: Arc::new(settings),
        load: sample::LoadHandle::default(),
        watched: view::Watched::default(),
        stop: stop.clone(),
        started: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
    };
    let door = listener::Door::new(listener, site.settings.tls.clone(), CONNECTIONS_MAX);
    let sampling = sample::run(site.node.metrics.clone(), site.load.clone());
    let watching = view::run(site.clone());
    let server = axum::serve(door, routes(site)).into_future();
    // Not axum's graceful shutdown: it waits for idle connections, and nothing here needs finishing.
    tokio::select! {
        ended = server => ended,
        _ = stop.wait_for(|stop| *stop) => Ok(()),
        // Neither ends by itself.
        () = sampling => Ok(()),
        () = watching => Ok(()),
    }
}

fn routes(site: Site) -> Router {
    // What shows keys or values is also kept from pages of other origins.
    let shown = Router::new()
        .route("/flow", get(flow::records))
        .merge(site::routes())
        .merge(view::routes())
        .layer(axum::middleware::from_fn_with_state(site.clone(), guard::own_name));
    let figures = Router::new().route("/status", get(status)).route("/metrics", get(metrics_text));
    let for_users = |routes: Router<Site>, shows| {
        let state = (site.clone(), shows);
        routes.layer(axum::middleware::from_fn_with_state(state, guard::user))
    };
    for_users(Router::new().route("/ready", get(ready)), Shows::Readiness)
        .merge(for_users(figures, Shows::Figures))
        .merge(for_users(shown, Shows::Keys))
        .route("/health", get(|| async { "ok\n" }))
        .fallback(|| async {
            let what = "not found: there are /, /health, /ready, /status, /metrics and /flow\n";
            (StatusCode::NOT_FOUND, what)
        })
        .layer(axum::middleware::map_response(guard::strict))
        .with_state(site)
}

async fn ready(State(site): State<Site>) -> Response {
    let Some(told) = site.told().await else { return unavailable() };
    match ready::why_not(&told.status, &told.table) {
        None => {
            let disk = ready::disk_short(&told.traffic.disk);
            let disk = disk.map(|what| format!("{what}\n")).unwrap_or_default();
            format!("ready\n{disk}").into_response()
        }
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

/// What the node says of itself.
struct NodeReport {
    status: Status,
    table: Table,
    traffic: Traffic,
}

impl Site {
    /// None: the node does not answer.
    async fn told(&self) -> Option<NodeReport> {
        let all = async {
            let status = self.node.status.send(AskStatus).await?;
            let table = self.node.table.send(AskTable).await?;
            let traffic = self.node.traffic.send(AskTraffic).await?;
            Ok::<_, MailboxError>(NodeReport { status, table, traffic })
        };
        timeout(ANSWER_TIME, all).await.ok()?.ok()
    }

    /// None: the node does not answer.
    async fn status_page(&self) -> Option<StatusPage> {
        let told = self.told().await?;
        let page = StatusPage::new(&told, self.node.peers.differences(), self.load.get());
        let certificate = self.settings.tls.as_ref().and_then(|tls| tls.expiry().1);
        let learner_blocked = ready::learner_blocked(&told.status, &self.peers_without_vote());
        let store_damaged = ready::store_damaged(&damaged_stores(&self.settings.dir), &told.status);
        Some(StatusPage { certificate, learner_blocked, store_damaged, ..page })
    }

    /// The peers that have said lately that they do not vote.
    fn peers_without_vote(&self) -> Vec<NodeId> {
        let says_so = |peer: &NodeId| {
            let known = self.node.peers.of(*peer);
            known.is_some_and(|it| !it.condition.ready && it.heard.elapsed() < CONDITION_AGE_MAX)
        };
        self.settings.ring.nodes().filter(says_so).collect()
    }
}

async fn status(State(site): State<Site>) -> Response {
    site.status_page().await.map_or_else(unavailable, |page| Json(page).into_response())
}

async fn metrics_text(State(site): State<Site>) -> Response {
    let Some(NodeReport { status, table, traffic }) = site.told().await else {
        return unavailable();
    };
    let text = metrics::render(&metrics::Figures {
        status: &status,
        table: &table,
        traffic: &traffic,
        clocks: site.node.peers.clocks(),
        certificate_end: site.settings.tls.as_ref().map(|tls| tls.expiry().0),
        damaged_stores: damaged_stores(&site.settings.dir).len(),
        metrics: &site.node.metrics,
        flow: site.node.flow.counts(),
        started: site.started,
        resident: crate::resp::resident_bytes(),
        streams: site.watched.streams(),
    });
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

fn unavailable() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, "the node does not answer: it stops or is overloaded\n")
        .into_response()
}

#[cfg(test)]
mod tests;
