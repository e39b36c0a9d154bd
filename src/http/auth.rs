//! Who may see what, and what a browser may do with it.
//!
//! Everything but `/health` is for users, and what shows keys or values is for those who may read all of them. That is
//! guarded twice: a page on the
//! internet can give its own name this node's address (DNS rebinding) and then read as if it were one
//! of ours, so without a password only addresses and `localhost` are taken for the name of this node.

use super::Site;
use crate::users::{User, UserRules, Users};
use axum::{
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use simpledynamo_data::acl::{AnyKey, Categories, Touched};
use std::{net::IpAddr, sync::Arc};

/// Nothing but what this node serves itself: no script or style within the page, none from elsewhere,
/// no frame around it, no form.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The headers that every answer has.
pub(super) async fn strict(mut response: Response) -> Response {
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

/// Lets a request pass if it names this node as only its own pages and people do.
pub(super) async fn own_name(State(site): State<Site>, request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).map(|host| host.to_str().unwrap_or("?"));
    let is_guarded = !site.settings.users.default_is_open();
    if is_guarded || host.is_none_or(is_own_name) {
        return next.run(request).await;
    }
    let what = "call this node by its IP address or as localhost, or set a password\n";
    (StatusCode::MISDIRECTED_REQUEST, what).into_response()
}

/// Whether a `Host` header is an address or this machine, with or without a port.
fn is_own_name(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    bare.parse::<IpAddr>().is_ok() || name.eq_ignore_ascii_case("localhost")
}

/// What a page shows, and so what its reader must be allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shows {
    /// Whether the node is ready: for every user.
    Readiness,
    /// Figures of the ring: for who may run INFO.
    Figures,
    /// Keys or values: for who may also read every key.
    Keys,
}

impl Shows {
    /// Whether rules allow it.
    fn fits(self, rules: &UserRules) -> bool {
        let info = Touched {
            name: "info".into(),
            categories: Categories::of("info", &[], "server"),
            ..Touched::default()
        };
        match self {
            Shows::Readiness => true,
            Shows::Figures => rules.rights.check(&info).is_ok(),
            Shows::Keys => {
                let reads_any = Some(AnyKey::Command);
                rules.rights.check(&Touched { reads_any, ..info }).is_ok()
            }
        }
    }

    fn needs(self) -> &'static str {
        match self {
            Shows::Readiness => "a user",
            Shows::Figures => "the right to INFO (+info)",
            Shows::Keys => "the rights to INFO and to read every key (+info %R~*)",
        }
    }
}

/// Lets a request pass if it comes from a user who may see what it asks for.
pub(super) async fn user(
    State((site, shows)): State<(Site, Shows)>,
    request: Request,
    next: Next,
) -> Response {
    let given = request.headers().get(header::AUTHORIZATION).map(|value| value.as_bytes());
    let users = &site.settings.users;
    let default = users.default_user();
    let user = given.and_then(|given| proven(given, users));
    let Some(user) = user.or_else(|| default.rules().is_open().then_some(default)) else {
        return unknown(
            "the password is needed: curl --user any:PASSWORD, or a user's name and password\n",
        );
    };
    if shows.fits(&user.rules()) {
        return next.run(request).await;
    }
    let name = String::from_utf8_lossy(user.name());
    let what = format!("user {name} may not see this page: it needs {}\n", shows.needs());
    // Who has not said who he is may be somebody else.
    if given.is_none() { unknown(what) } else { (StatusCode::FORBIDDEN, what).into_response() }
}

fn unknown(what: impl IntoResponse) -> Response {
    let ask = [(header::WWW_AUTHENTICATE, "Basic realm=\"SimpleDynamo\"")];
    (StatusCode::UNAUTHORIZED, ask, what).into_response()
}

/// The user whom an `Authorization` header proves. The ring's password is enough, whatever name comes with it.
fn proven(given: &[u8], users: &Users) -> Option<Arc<User>> {
    let space = given.iter().position(|byte| *byte == b' ')?;
    let (scheme, rest) = given.split_at(space);
    let rest = rest.trim_ascii();
    let of_ring = |password: &[u8]| users.is_ring(password).then(|| users.ring());
    if scheme.eq_ignore_ascii_case(b"bearer") {
        return of_ring(rest);
    }
    if !scheme.eq_ignore_ascii_case(b"basic") {
        return None;
    }
    let pair = STANDARD.decode(rest).ok()?;
    let (name, password) = pair.split_at(pair.iter().position(|byte| *byte == b':')?);
    let password = password.get(1..)?;
    of_ring(password).or_else(|| users.log_in(name, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_localhost_are_own_names() {
        for own in
            ["127.0.0.1:13108", "127.0.0.1", "localhost:1", "LOCALHOST", "[::1]:13108", "[::1]"]
        {
            assert!(is_own_name(own), "{own}");
        }
        for other in
            ["evil.example:13108", "evil.example", "localhost.evil.example", "", "?", "a:b"]
        {
            assert!(!is_own_name(other), "{other}");
        }
    }
}
