//! Access control: a token when one is configured, otherwise loopback only, or else a credential.
//!
//! Deny by default: with a token every path requires it, users' routes too; only the routes with
//! [`Permission::Public`] are open. Without a token the node listens on loopback alone. Web pages
//! in a local browser are then the threat: DNS rebinding lets them reach this machine under their own
//! host name, so every host name but localhost is refused.
//!
//! A credential opens only the few routes that a service needs. It is checked even if the node needs no token.

use std::fmt;
use std::net::IpAddr;

use axum::http::{HeaderMap, header};
use subtle::ConstantTimeEq;
use tidings_api::Permission;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::LeaseId;
use tidings_node::lifecycle::instance::Secret;

use crate::caller::{Action, Caller};
use crate::error_codes;
use crate::limits::TOKEN_BYTES_MIN;
use crate::params::{group, topic};
use crate::problem::Problem;
use crate::routes::Matched;

/// The bearer token that requests must send.
#[derive(Clone)]
pub(crate) struct Token(String);

impl Token {
    /// `None` if it is too short or cannot be sent in a header.
    pub(crate) fn new(token: String) -> Option<Self> {
        let is_good = token.len() >= TOKEN_BYTES_MIN && token.bytes().all(|b| b.is_ascii_graphic());
        is_good.then_some(Self(token))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// Checks the token or the host name of each request.
#[derive(Debug)]
pub(crate) struct AccessControl {
    token: Option<Token>,
}

impl AccessControl {
    pub(crate) fn new(token: Option<Token>) -> Self {
        Self { token }
    }

    /// Identifies the caller, or fails with the problem to respond with. A caller with a credential must
    /// still be [authorized](authorize).
    pub(crate) fn check(
        &self,
        permission: Permission,
        headers: &HeaderMap,
    ) -> Result<Caller, Problem> {
        if permission == Permission::Public {
            return Ok(Caller::Operator);
        }
        let shown = bearer_token(headers);
        // Constant time, so that timing does not reveal a matching prefix. It may reveal the length.
        let is_token = |token: &Token, shown| bool::from(token.0.as_bytes().ct_eq(shown));
        match (&self.token, shown) {
            (Some(token), Ok(shown)) if is_token(token, shown) => Ok(Caller::Operator),
            (_, Ok(shown)) if shown.starts_with(Secret::PREFIX.as_bytes()) => {
                let secret = String::from_utf8_lossy(shown).parse::<Secret>();
                let malformed = |error| Problem::new(error_codes::NO_TOKEN, format!("{error}"));
                secret.map(Caller::Service).map_err(malformed)
            }
            (Some(_), Ok(_)) => Err(Problem::new(error_codes::NO_TOKEN, "token is not the node's")),
            (Some(_), Err(problem)) => Err(problem),
            (None, _) => check_host(headers).map(|()| Caller::Operator),
        }
    }
}

/// Checks that the caller's credential, if it has sent one, is valid and allows this route.
pub(crate) async fn authorize(
    caller: &Caller,
    matched: Matched,
    path: &str,
    node: &NodeHandle,
) -> Result<(), Problem> {
    let Caller::Service(secret) = caller else { return Ok(()) };
    // This node may not have applied the latest change of the credential yet.
    node.catch_up().await?;
    if let Some(action) = action_of(matched, path)? {
        return caller.check(node, action).await;
    }
    caller.check(node, Action::Authenticate).await?;
    let detail = format!(
        "credential {} may only publish, lease, report, register schemas, and show its groups and the state of their keys; \
         this request needs the token of an operator",
        secret.name()
    );
    Err(Problem::new(error_codes::FORBIDDEN, detail))
}

/// The action of a route that credentials may use. Its handler checks the topics in the body.
fn action_of(matched: Matched, path: &str) -> Result<Option<Action>, Problem> {
    let param = |name| matched.param(path, name).to_owned();
    Ok(Some(match matched.permission {
        Permission::Public | Permission::Credential => Action::Authenticate,
        Permission::Publisher => Action::Publish(topic(param("{topic}"))?),
        Permission::Member => Action::ShowGroup(group(param("{group}"))?),
        Permission::Consumer => Action::Consume(group(param("{group}"))?, Vec::new()),
        Permission::LeaseHolder => {
            Action::Consume(param("{lease}").parse::<LeaseId>()?.group, Vec::new())
        }
        Permission::Operator => return Ok(None),
    }))
}

fn bearer_token(headers: &HeaderMap) -> Result<&[u8], Problem> {
    let no_token = |detail| Err(Problem::new(error_codes::NO_TOKEN, detail));
    let Some(shown) = headers.get(header::AUTHORIZATION) else {
        return no_token("request has no authorization header");
    };
    let Some((scheme, shown)) = shown.as_bytes().split_at_checked("Bearer ".len()) else {
        return no_token("authorization is not of the form `Bearer TOKEN`");
    };
    if !scheme.eq_ignore_ascii_case(b"Bearer ") {
        return no_token("authorization is not of the form `Bearer TOKEN`");
    }
    Ok(shown.trim_ascii())
}

fn check_host(headers: &HeaderMap) -> Result<(), Problem> {
    // HTTP/1.0 has no such header, and browsers always send it.
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let host = host.to_str().unwrap_or_default();
    if is_local(without_port(host)) {
        return Ok(());
    }
    let shown: String = host.chars().take(80).collect();
    let detail = format!("host {shown:?} is not localhost or an address");
    Err(Problem::new(error_codes::FOREIGN_HOST, detail))
}

fn without_port(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    }
}

fn is_local(name: &str) -> bool {
    let is_below =
        || name.rsplit('.').next().is_some_and(|top| top.eq_ignore_ascii_case("localhost"));
    name.parse::<IpAddr>().is_ok() || is_below()
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue, Method};
    use tidings_api::routes::Route;

    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn permission(path: &str) -> Permission {
        Matched::of(&Method::GET, path).permission
    }

    fn access() -> AccessControl {
        AccessControl::new(Token::new(TOKEN.to_owned()))
    }

    fn status(access: &AccessControl, path: &str, name: HeaderName, value: &str) -> u16 {
        let headers = HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())]);
        access
            .check(permission(path), &headers)
            .map_or_else(|problem| problem.status().as_u16(), |_| 200)
    }

    /// With a token everything but the probes requires it: no token and many wrong tokens are
    /// refused.
    #[test]
    fn the_token_is_demanded_everywhere() {
        let access = access();
        for path in ["/v1/topics", "/metrics", "/users", "/", "/livez/x", "/uix", "/nothing"] {
            let bare = access.check(permission(path), &HeaderMap::new());
            assert_eq!(bare.err().unwrap().status(), 401, "{path}");
            let ask = |value: &str| status(&access, path, header::AUTHORIZATION, value);
            assert_eq!(ask(&format!("Bearer {TOKEN}")), 200);
            assert_eq!(ask(&format!("bearer {TOKEN}")), 200);
            for wrong in [
                "",
                "Bearer",
                "Bearer ",
                TOKEN,
                "Bearer 0123456789abcdeF",
                "Bearer 0123456789abcde",
                "Bearer 0123456789abcdef0",
                "Basic 0123456789abcdef",
            ] {
                assert_eq!(ask(wrong), 401, "{wrong:?}");
            }
        }
        for open in ["/livez", "/readyz", "/startupz", "/ui", "/ui/", "/ui/app.js", "/ui/a/b"] {
            assert!(access.check(permission(open), &HeaderMap::new()).is_ok());
        }
    }

    /// A route that needs no operator must be added here on purpose.
    #[test]
    fn only_these_routes_are_open_to_credentials_or_to_everybody() {
        let (mut open, mut public) = (Vec::new(), Vec::new());
        for route in Route::ALL {
            let path = route.pattern().replace("{lease}", "1.f.group").replace(['{', '}'], "");
            let matched = Matched::of(&route.method(), &path);
            if matched.permission == Permission::Public {
                public.push(path);
                continue;
            }
            let action = action_of(matched, &path).unwrap();
            open.extend(action.map(|it| (format!("{} {}", route.method(), route.pattern()), it)));
            for other in [Method::HEAD, Method::PATCH] {
                assert_eq!(Matched::of(&other, &path).permission, Permission::Operator);
            }
        }
        let name = || group("group".to_owned()).unwrap();
        let expected = [
            ("POST /v1/topics/{topic}/events", Action::Publish(topic("topic".to_owned()).unwrap())),
            ("POST /v1/groups/{group}/lease", Action::Consume(name(), Vec::new())),
            ("POST /v1/leases/{lease}", Action::Consume(name(), Vec::new())),
            ("POST /v1/clients/{client}", Action::Authenticate),
            ("POST /v1/topics", Action::Authenticate),
            ("GET /v1/groups/{group}", Action::ShowGroup(name())),
            ("GET /v1/groups/{group}/state", Action::ShowGroup(name())),
            ("PUT /v1/topics/{topic}/schemas/{type}", Action::Authenticate),
            ("GET /v1/openapi.json", Action::Authenticate),
        ];
        assert_eq!(open, expected.map(|(route, action)| (route.to_owned(), action)));
        assert_eq!(public, ["/livez", "/startupz", "/readyz", "/ui", "/ui/", "/ui/file"]);
        assert_eq!(Matched::of(&Method::HEAD, "/livez").permission, Permission::Public);
    }

    #[test]
    fn weak_tokens_are_refused_and_none_is_shown() {
        for weak in ["", "short", "0123456789abcde", "0123456789 abcdef", "0123456789abcdé\u{e9}"]
        {
            assert!(Token::new(weak.to_owned()).is_none(), "{weak}");
        }
        assert!(!format!("{:?}", access()).contains(TOKEN));
    }

    /// DNS rebinding: a page of another site whose host name points at this machine is refused.
    #[test]
    fn other_names_for_this_machine_are_refused() {
        let access = AccessControl::new(None);
        for (host, expected) in [
            ("127.0.0.1:7270", 200),
            ("localhost:7270", 200),
            ("LOCALHOST", 200),
            ("n1.localhost:7270", 200),
            ("[::1]:7270", 200),
            ("10.0.0.7", 200),
            ("evil.example:7270", 421),
            ("localhost.evil.example", 421),
            ("127.0.0.1.evil.example", 421),
            ("", 421),
        ] {
            assert_eq!(status(&access, "/v1/topics", header::HOST, host), expected, "{host}");
        }
        assert!(access.check(permission("/v1/topics"), &HeaderMap::new()).is_ok());
    }
}
