//! HTTP authentication, authorization and browser security headers.
//!
//! Every route except `/health` requires a user. Routes that show keys or values require permission
//! to read all keys, except the key browser, which checks each command. The page's routes are also
//! protected against DNS rebinding: without a password, the `Host` header must be an IP address or
//! `localhost`.

use super::HttpState;
use crate::users::{CLUSTER_USER, DEFAULT, User, UserRules, Users};
use axum::{
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use simpledynamo_data::acl::{Categories, CommandAccess, WildcardRead};
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Content security policy: only resources from this node, and no inline script or style, framing
/// or form submission.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// How long a request waits for the node to confirm its users, as after a start or a pause.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRMATION_POLL: Duration = Duration::from_millis(20);

pub(super) async fn security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let mut set = |name, value| headers.insert(name, HeaderValue::from_static(value));
    set(header::CONTENT_SECURITY_POLICY, POLICY);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::REFERRER_POLICY, "no-referrer");
    set(header::CACHE_CONTROL, "no-store");
    set(header::HeaderName::from_static("cross-origin-resource-policy"), "same-origin");
    set(header::HeaderName::from_static("cross-origin-opener-policy"), "same-origin");
    response
}

/// Prevents DNS rebinding: without a password, rejects a `Host` other than an IP or `localhost`.
pub(super) async fn check_host(
    State(state): State<HttpState>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST).map(|host| host.to_str().unwrap_or("?"));
    let is_guarded = !state.settings.users.default_is_open();
    if is_guarded || host.is_none_or(is_ip_or_localhost) {
        return next.run(request).await;
    }
    let what = "address this node by its IP address or as localhost, or set a password\n";
    (StatusCode::MISDIRECTED_REQUEST, what).into_response()
}

/// Whether a `Host` header is an IP address or `localhost`, with or without a port.
fn is_ip_or_localhost(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    bare.parse::<IpAddr>().is_ok() || name.eq_ignore_ascii_case("localhost")
}

/// The class of data that a route shows, which determines the required permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Any user.
    Readiness,
    /// Any user. The route checks the user's permissions for each key.
    OwnKeys,
    /// Users who may run INFO.
    Statistics,
    /// Users who may run INFO and read every key.
    Keys,
}

impl Access {
    pub(super) fn is_allowed(self, rules: &UserRules) -> bool {
        let info = CommandAccess {
            name: "info".into(),
            categories: Categories::of("info", &[], "server"),
            ..CommandAccess::default()
        };
        match self {
            Access::Readiness | Access::OwnKeys => true,
            Access::Statistics => rules.permissions.check(&info).is_ok(),
            Access::Keys => {
                let reads_any = Some(WildcardRead::Command);
                rules.permissions.check(&CommandAccess { reads_any, ..info }).is_ok()
            }
        }
    }

    pub(super) fn needs(self) -> &'static str {
        match self {
            Access::Readiness | Access::OwnKeys => "a user",
            Access::Statistics => "permission to run INFO (+info)",
            Access::Keys => "permission to run INFO and to read every key (+info %R~*)",
        }
    }
}

/// Middleware that authenticates the user and checks the route's permissions.
pub(super) async fn user(
    State((state, access)): State<(HttpState, Access)>,
    mut request: Request,
    next: Next,
) -> Response {
    let given = request.headers().get(header::AUTHORIZATION).map(|value| value.as_bytes());
    let users = &state.settings.users;
    let log_in = || {
        let default = users.default_user();
        let user = given.and_then(|given| authenticate(given, users));
        user.or_else(|| default.rules().is_open().then_some(default))
    };
    // Operators need the status of a node without a quorum.
    let is_exempt = |user: &User| {
        let is_anonymous = *user.name() == DEFAULT && user.rules().is_open();
        *user.name() == CLUSTER_USER
            || (is_anonymous && !matches!(access, Access::OwnKeys | Access::Keys))
    };
    let began = Instant::now();
    while users.are_unconfirmed() && log_in().is_some_and(|user| !is_exempt(&user)) {
        if began.elapsed() >= CONFIRMATION_TIMEOUT {
            let what = "this node reaches no quorum and cannot confirm its users: use the \
                        cluster's password, or another node\n";
            return (StatusCode::SERVICE_UNAVAILABLE, what).into_response();
        }
        sleep(CONFIRMATION_POLL).await;
    }
    let Some(user) = log_in() else {
        return unauthorized(
            "authentication required: use curl --user any:PASSWORD, or a user's name and \
             password\n",
        );
    };
    if access.is_allowed(&user.rules()) {
        request.extensions_mut().insert(user);
        return next.run(request).await;
    }
    let name = String::from_utf8_lossy(user.name());
    let what = format!("user {name} may not see this page: it needs {}\n", access.needs());
    // A request without credentials gets 401, so that the browser prompts for them.
    if given.is_none() { unauthorized(what) } else { (StatusCode::FORBIDDEN, what).into_response() }
}

pub(super) fn unauthorized(what: impl IntoResponse) -> Response {
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"SimpleDynamo\"")];
    (StatusCode::UNAUTHORIZED, challenge, what).into_response()
}

/// Returns the user of an `Authorization` header. The cluster's password works with any user name.
/// A bearer token is that password, or one of `default`.
fn authenticate(given: &[u8], users: &Users) -> Option<Arc<User>> {
    let space = given.iter().position(|byte| *byte == b' ')?;
    let (scheme, rest) = given.split_at(space);
    let rest = rest.trim_ascii();
    let cluster_user =
        |password: &[u8]| users.is_cluster_password(password).then(|| users.cluster_user());
    if scheme.eq_ignore_ascii_case(b"bearer") {
        return cluster_user(rest).or_else(|| users.log_in(&DEFAULT, rest));
    }
    if !scheme.eq_ignore_ascii_case(b"basic") {
        return None;
    }
    let pair = STANDARD.decode(rest).ok()?;
    let (name, password) = pair.split_at(pair.iter().position(|byte| *byte == b':')?);
    let password = password.get(1..)?;
    cluster_user(password).or_else(|| users.log_in(name, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ip_addresses_and_localhost_pass() {
        for own in
            ["127.0.0.1:13108", "127.0.0.1", "localhost:1", "LOCALHOST", "[::1]:13108", "[::1]"]
        {
            assert!(is_ip_or_localhost(own), "{own}");
        }
        for other in
            ["evil.example:13108", "evil.example", "localhost.evil.example", "", "?", "a:b"]
        {
            assert!(!is_ip_or_localhost(other), "{other}");
        }
    }
}
