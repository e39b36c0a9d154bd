//! The read-only HTTP server: health, status, metrics and the web page.
//!
//! - `/health`: 200 while the process runs.
//! - `/ready`: 200 while the node can serve all of its ranges and is not stopping, otherwise 503
//!   with the reason.
//! - `/in-sync`: like `/ready`, but the node must also vote and have a quorum's data.
//! - `/status`: [`StatusPage`] as JSON.
//! - `/metrics`: Prometheus metrics.
//! - `/flow`: the flow records in memory as JSON Lines; `?request=`, `?key=`, `?since=`, …
//! - `/flow/spans`: the spans of messages to entities, likewise.
//! - `/`: the web page (`site`), which gets its data from `/view/` (`view`).
//!
//! If a password is set, all routes except `/health` require it: basic authentication with any user
//! name, or `Authorization: Bearer PASSWORD`. ACL users can also log in, and see what their
//! permissions allow (`auth`).
//!
//! At `CONNECTIONS_MAX`, new connections evict idle ones (`listener`).

mod auth;
mod backlogs;
pub(crate) mod client;
mod entities;
pub(crate) mod entity_report;
mod exposition;
mod flow;
mod listener;
mod load;
mod metrics;
mod overload;
mod ready;
mod remote_actors;
mod ring_waits;
mod run_counts;
pub(crate) mod run_report;
mod site;
mod status;
mod verdict;
mod view;

pub(crate) use backlogs::Backlogs;
pub(crate) use entities::{EntityOverview, EntityStatus};
pub(crate) use overload::AdmissionReport;
pub(crate) use remote_actors::RemoteActorRow;
#[cfg(test)]
pub(crate) use status::LinkRow;
pub(crate) use status::StatusPage;
pub(crate) use verdict::QuorumRules;
pub(crate) use verdict::{ClusterVerdict, Health, StatusAnswer};
pub(crate) use view::hex;

use crate::{config::Node, resp::InternalClient, tls::TlsPort, users::Users};
use actix::{MailboxError, Recipient};
use auth::Access;
use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use simpledynamo_actors::{
    common::{
        admission::AdmissionControl,
        current_ring::CurrentRing,
        metrics::Metrics,
        peer_status::{PeerStatuses, STATUS_INTERVAL},
    },
    flow::{Reader, SpanLog},
    messages::{
        AskRingProgress, AskStatus, AskTable, AskTraffic, CountWaiting, LocalGet, NodeHandle,
        RemoteInboxes, Status, Table, Traffic,
    },
    storage::{damaged_stores, newest_unrestored},
};
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_protocol::{
    node::founding::PeerFounding,
    ring::{NodeId, Ring},
};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{net::TcpListener, sync::watch, time::timeout};

const CONNECTIONS_MAX: usize = 64;
/// Timeout for the node's actors. Only an unhealthy node takes longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time-out of a poll of `/status`, for a node that is near and not busy.
pub(crate) const STATUS_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The same for any node. It exceeds the time that the node allows its actors.
pub(crate) const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// A peer's status is stale after five poll intervals.
const PEER_STATUS_AGE_MAX: Duration = STATUS_INTERVAL.saturating_mul(5);
/// A peer's status proves for two poll intervals that the peer votes. The verdict trusts that proof
/// over a silent HTTP port, so this is how long it can count a stalled node.
const PEER_VOTE_AGE_MAX: Duration = STATUS_INTERVAL.saturating_mul(2);

/// The parts of [`NodeHandle`] that the HTTP server queries.
#[derive(Clone)]
pub(crate) struct HttpDeps {
    pub status: Recipient<AskStatus>,
    pub table: Recipient<AskTable>,
    pub traffic: Recipient<AskTraffic>,
    pub local_get: Recipient<LocalGet>,
    pub peers: PeerStatuses,
    pub ring: CurrentRing,
    pub progress: Recipient<AskRingProgress>,
    pub metrics: Arc<Metrics>,
    pub admission: AdmissionControl,
    pub flow: Reader,
    pub spans: SpanLog,
    pub waiting: CountWaiting,
    pub oldest_jobs: CountWaiting,
    pub inboxes: RemoteInboxes,
}

impl From<&NodeHandle> for HttpDeps {
    fn from(node: &NodeHandle) -> HttpDeps {
        HttpDeps {
            status: node.status.clone(),
            table: node.table.clone(),
            traffic: node.traffic.clone(),
            local_get: node.local_get.clone(),
            peers: node.peers.clone(),
            ring: node.ring.current.clone(),
            progress: node.ring.progress.clone(),
            metrics: node.metrics.clone(),
            admission: node.admission.clone(),
            flow: node.flow.clone(),
            spans: node.transactions.spans.clone(),
            waiting: node.waiting.clone(),
            oldest_jobs: node.oldest_jobs.clone(),
            inboxes: node.remote.inboxes.clone(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct HttpSettings {
    pub me: NodeId,
    pub dir: PathBuf,
    /// The configured quorums. The node's current ring map replaces their ring.
    pub quorums: QuorumRules,
    /// Runs the key browser's commands.
    pub commands: InternalClient,
    /// The current addresses of all nodes. A configuration reload updates them.
    pub nodes: watch::Receiver<Vec<Node>>,
    /// The ACL users. Requests to other nodes use the cluster's password.
    pub users: Users,
    pub entities: EntityTypes,
    pub tls: Option<TlsPort>,
    /// See [`StatusPage::settings`].
    pub start_settings: BTreeMap<String, String>,
    /// Becomes true at the first step of a stop. The server runs until the last one.
    pub is_stopping: watch::Receiver<bool>,
}

#[derive(Clone)]
struct HttpState {
    node: HttpDeps,
    settings: Arc<HttpSettings>,
    load: load::LoadHandle,
    admission: watch::Receiver<AdmissionReport>,
    feed: view::StatusFeed,
    browser: view::BrowserSlots,
    ring_waits: ring_waits::CachedWaits,
    stop: watch::Receiver<bool>,
    /// The start time in Unix seconds.
    started: u64,
}

/// Serves until `stop` becomes true or its sender is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    node: HttpDeps,
    settings: HttpSettings,
    mut stop: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let (reports, admission) = watch::channel(AdmissionReport::default());
    let state = HttpState {
        node,
        settings: Arc::new(settings),
        load: load::LoadHandle::default(),
        admission,
        feed: view::StatusFeed::default(),
        browser: view::BrowserSlots::default(),
        ring_waits: ring_waits::CachedWaits::default(),
        stop: stop.clone(),
        started: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
    };
    let bounded =
        listener::BoundedListener::new(listener, state.settings.tls.clone(), CONNECTIONS_MAX);
    let sampling = load::run(state.node.clone(), state.load.clone());
    let detecting =
        overload::run(state.node.admission.clone(), state.node.metrics.clone(), reports);
    let watching = view::run(state.clone());
    let server = axum::serve(bounded, routes(state)).into_future();
    // axum's graceful shutdown would wait for idle connections, and no request needs to finish.
    tokio::select! {
        ended = server => ended,
        _ = stop.wait_for(|stop| *stop) => Ok(()),
        // The samplers and the status poller never return. They are here only to be polled.
        () = sampling => Ok(()),
        () = detecting => Ok(()),
        () = watching => Ok(()),
    }
}

fn routes(state: HttpState) -> Router {
    // The page and the routes that show keys or values also get the DNS rebinding check.
    let checked = |routes: Router<HttpState>| {
        routes.layer(axum::middleware::from_fn_with_state(state.clone(), auth::check_host))
    };
    let shown = Router::new()
        .route("/flow", get(flow::records))
        .route("/flow/spans", get(flow::spans))
        .merge(view::key_routes());
    let stats = Router::new().route("/status", get(status)).route("/metrics", get(metrics_text));
    let for_users = |routes: Router<HttpState>, access| {
        let state = (state.clone(), access);
        routes.layer(axum::middleware::from_fn_with_state(state, auth::user))
    };
    let probes = Router::new()
        .route("/ready", get(ready))
        .route("/in-sync", get(in_sync))
        .route_layer(axum::middleware::map_response_with_state(state.clone(), unless_stopping));
    for_users(checked(site::routes()).merge(probes), Access::Readiness)
        .merge(for_users(checked(view::user_routes()), Access::OwnKeys))
        .merge(for_users(stats.merge(checked(view::load_routes())), Access::Statistics))
        .merge(for_users(checked(shown), Access::Keys))
        .route("/health", get(|| async { "ok\n" }))
        .fallback(|| async {
            let what = "not found: try /, /health, /ready, /in-sync, /status, /metrics or /flow\n";
            (StatusCode::NOT_FOUND, what)
        })
        .layer(axum::middleware::map_response(auth::security_headers))
        .with_state(state)
}

/// A program's own server closes at the first step of a stop, so a load balancer must leave then.
async fn unless_stopping(State(state): State<HttpState>, response: Response) -> Response {
    if *state.settings.is_stopping.borrow() {
        return (StatusCode::SERVICE_UNAVAILABLE, "this node is stopping\n").into_response();
    }
    response
}

async fn ready(State(state): State<HttpState>) -> Response {
    let Some(report) = state.report().await else { return unavailable() };
    let (me, ring) = (state.settings.me, &report.ring);
    let leaving = || ring.is_drained(me).then(|| "this node is leaving the cluster".to_owned());
    let without_vote = state.peers_without_vote();
    match ready::not_ready_reason(&report.status, (me, ring), &without_vote).or_else(leaving) {
        None => {
            let disk = ready::disk_short(&report.traffic.disk);
            let disk = disk.map(|what| format!("{what}\n")).unwrap_or_default();
            format!("ready\n{disk}").into_response()
        }
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

async fn in_sync(State(state): State<HttpState>) -> Response {
    let Some(page) = state.status_page().await else { return unavailable() };
    match page.unfit_for_clients() {
        None => "in sync\n".into_response(),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

/// The replies of the node's actors to one status query.
struct ActorReplies {
    status: Status,
    table: Table,
    traffic: Traffic,
    ring: Ring,
    /// The measured round trips to the peers that answer.
    round_trips: BTreeMap<NodeId, Duration>,
}

impl HttpState {
    /// Queries the node's actors. Returns `None` if they do not answer in time.
    async fn report(&self) -> Option<ActorReplies> {
        let all = async {
            let status = self.node.status.send(AskStatus).await?;
            let table = self.node.table.send(AskTable).await?;
            let traffic = self.node.traffic.send(AskTraffic).await?;
            Ok::<_, MailboxError>(ActorReplies {
                status,
                table,
                traffic,
                ring: self.node.ring.get(),
                round_trips: self.node.admission.round_trips(),
            })
        };
        timeout(RESPONSE_TIMEOUT, all).await.ok()?.ok()
    }

    async fn status_page(&self) -> Option<StatusPage> {
        let report = self.report().await?;
        let without_vote = self.peers_without_vote();
        let page =
            StatusPage::new(&report, &without_vote, self.node.peers.differences(), self.load.get());
        let certificate = self.settings.tls.as_ref().and_then(|tls| tls.expiry().1);
        let learner_blocked = ready::learner_blocked(&report.status, &without_vote).or_else(|| {
            ready::learner_blocked_by_move(
                &report.status,
                (self.settings.me, &report.ring),
                &without_vote,
            )
        });
        let store_damaged =
            ready::store_damaged(&damaged_stores(&self.settings.dir), &report.status);
        let entities = EntityStatus::read(self).await;
        let heard = self.heard_peers(&report.traffic);
        let votes = |peer: &u32| {
            let last = self.node.peers.of(NodeId(*peer));
            last.is_some_and(|it| it.status.ready && it.heard.elapsed() < PEER_VOTE_AGE_MAX)
        };
        let page = StatusPage {
            voting_peers: heard.iter().copied().filter(votes).collect(),
            heard,
            ..page
        };
        let users_file = self.settings.users.file_error();
        let founding = self.node.peers.foundings().own;
        let foreign = self.node.peers.foundings().with(&report.ring, PeerFounding::Foreign);
        let admission = self.admission.borrow().clone();
        Some(StatusPage {
            caught_up_with_quorum: self.node.metrics.caught_up_with_quorum.get() > 0,
            settings: self.settings.start_settings.clone(),
            overloaded: admission.warning(),
            admission,
            founding: founding.map(|id| format!("{id:016x}")),
            foreign_peers: foreign.iter().map(|peer| peer.0).collect(),
            groups: self.node.metrics.largest_groups.lock().iter().map(Into::into).collect(),
            stores_kept: ready::stores_kept(&self.settings.dir),
            has_unrestored_store: newest_unrestored(&self.settings.dir).is_some(),
            entities,
            remote_actors: remote_actors::rows(&self.node.inboxes),
            certificate,
            users_file,
            learner_blocked,
            store_damaged,
            ..page
        })
    }

    /// The connected peers whose status is not stale. A new connection may have none yet.
    fn heard_peers(&self, traffic: &Traffic) -> Vec<u32> {
        let is_fresh = |peer: &NodeId| {
            self.node.peers.of(*peer).is_none_or(|it| it.heard.elapsed() < PEER_STATUS_AGE_MAX)
        };
        let connected = traffic.links.iter().filter(|link| link.connected).map(|link| link.peer);
        connected.filter(is_fresh).map(|peer| peer.0).collect()
    }

    /// The peers that have recently reported that they do not vote.
    fn peers_without_vote(&self) -> Vec<NodeId> {
        let is_learner = |peer: &NodeId| {
            let peer_status = self.node.peers.of(*peer);
            peer_status
                .is_some_and(|it| !it.status.ready && it.heard.elapsed() < PEER_STATUS_AGE_MAX)
        };
        self.node.ring.get().nodes().filter(is_learner).collect()
    }
}

async fn status(State(state): State<HttpState>) -> Response {
    state.status_page().await.map_or_else(unavailable, |page| Json(page).into_response())
}

async fn metrics_text(State(state): State<HttpState>) -> Response {
    let Some(ActorReplies { status, table, traffic, ring, round_trips }) = state.report().await
    else {
        return unavailable();
    };
    let entities = EntityStatus::read(&state).await;
    let admission = state.admission.borrow().clone();
    let rules = QuorumRules { ring: ring.clone(), ..state.settings.quorums.clone() };
    let text = metrics::render(&metrics::MetricInputs {
        status: &status,
        table: &table,
        traffic: &traffic,
        ring: &ring,
        ring_waits: state.ring_waits.count(&state, &ring).await,
        critical_zones: rules.critical_zones().len(),
        round_trips: &round_trips,
        clocks: state.node.peers.clocks(),
        certificate_end: state.settings.tls.as_ref().map(|tls| tls.expiry().0),
        damaged_stores: damaged_stores(&state.settings.dir).len(),
        metrics: &state.node.metrics,
        admission: &admission,
        entities: &entities,
        remote_actors: &remote_actors::rows(&state.node.inboxes),
        flow: state.node.flow.counts(),
        started: state.started,
        resident: crate::resp::resident_bytes(),
        streams: state.feed.streams(),
    });
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

fn unavailable() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, "the node does not answer: it is stopping or overloaded\n")
        .into_response()
}

#[cfg(test)]
mod tests;
