//! Access control: a token when one is configured, otherwise loopback only, or else a credential.
//!
//! Deny by default: with a token every path requires it, users' routes too; only the routes with
//! [`Permission::Public`] are open. Without a token the node listens on loopback alone, and serves
//! only its own account and root, which can read its files anyway. It also rejects those who borrow such an account:
//! the clients of a proxy, and web pages, which DNS rebinding lets reach this machine under their own host name.
//!
//! A credential opens the routes that a service needs, and those of its role. It is checked even if the node needs no token.

use std::fmt;
use std::net::IpAddr;

use axum::http::{HeaderMap, StatusCode, header};
use subtle::ConstantTimeEq;
use tidings_actors::instance::Secret;
use tidings_api::Permission;
use tidings_api::error_codes;
use tidings_node::credentials::refused_services::RefusedService;
use tidings_node::handle::NodeHandle;
use tidings_types::credential::Role;
use tidings_types::limits::TOKEN_BYTES_MIN;

use crate::caller::{Action, Caller, invalid_secret};
use crate::identity::Identity;
use crate::local_accounts::LocalAccounts;
use crate::params::{group, topic};
use crate::problem::Problem;
use crate::routes::Matched;

/// The headers in which a proxy names its client.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// The bearer token that requests must send.
#[derive(Clone)]
pub(crate) struct Token(String);

impl Token {
    /// Checks a token, and returns `None` if it is too short or cannot be sent in a header.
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

/// Who is an operator.
#[derive(Debug)]
pub(crate) enum AccessControl {
    /// Whoever sends this token.
    Token(Token),
    /// The node's own account and root, or every account if the system cannot tell them apart.
    Local(Option<LocalAccounts>),
}

impl AccessControl {
    /// Identifies the caller, or fails with the problem to respond with. A caller with a credential must
    /// still be [authorized](authorize).
    pub(crate) fn check(
        &self,
        permission: Permission,
        headers: &HeaderMap,
        find_account: impl FnOnce(&LocalAccounts) -> Option<u32>,
    ) -> Result<Caller, Problem> {
        if permission == Permission::Public {
            return Ok(Caller::Operator);
        }
        let shown = bearer_token(headers);
        // Constant time, so that timing does not reveal a matching prefix. It may reveal the length.
        let is_token = |token: &Token, shown| bool::from(token.0.as_bytes().ct_eq(shown));
        match (self, shown) {
            (Self::Token(token), Ok(shown)) if is_token(token, shown) => Ok(Caller::Operator),
            (_, Ok(shown)) if shown.starts_with(Secret::PREFIX.as_bytes()) => {
                let secret = String::from_utf8_lossy(shown).parse::<Secret>();
                let malformed = |error| Problem::new(error_codes::NO_TOKEN, format!("{error}"));
                secret.map(Caller::Service).map_err(malformed)
            }
            (Self::Token(_), Ok(_)) => {
                Err(Problem::new(error_codes::NO_TOKEN, "token is not the node's"))
            }
            (Self::Token(_), Err(problem)) => Err(problem),
            (Self::Local(accounts), _) => {
                check_host(headers)?;
                check_direct(headers)?;
                if let Some(accounts) = accounts {
                    check_account(accounts, find_account(accounts))?;
                }
                Ok(Caller::Operator)
            }
        }
    }
}

/// What a request or a native frame accesses.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) permission: Permission,
    /// The topic or service that the permission refers to, if any.
    pub(crate) name: &'a str,
    /// Whether the node must first catch up with the leader, so that it knows the credential's latest change.
    pub(crate) needs_leader: bool,
}

impl<'a> Target<'a> {
    pub(crate) fn of(matched: Matched, path: &'a str) -> Self {
        let permission = matched.permission;
        let param = match permission {
            Permission::Publisher | Permission::TopicReader | Permission::TopicOwner => "{topic}",
            _ => "{service}",
        };
        // Monitoring matters most while there is no leader.
        Self {
            permission,
            name: matched.param(path, param),
            needs_leader: !matched.is_monitoring(),
        }
    }
}

/// Checks that the caller's credential, if it has sent one, is valid and allows the target. Returns the caller with its
/// current role.
pub(crate) async fn authorize(
    caller: &Caller,
    target: Target<'_>,
    node: &NodeHandle,
) -> Result<(Caller, Identity), Problem> {
    let Some(secret) = caller.sent_secret() else {
        let is_checked = target.permission != Permission::Public;
        return Ok((
            Caller::Operator,
            if is_checked { Identity::of_token() } else { Identity::default() },
        ));
    };
    let decide = || {
        let credential = node.authenticate(secret).ok_or_else(|| invalid_secret(node, secret))?;
        let permissions = credential.permissions.clone();
        let identity = Identity { name: Some(secret.name().clone()), permissions };
        check_role(&identity, target).map(|action| (identity, action))
    };
    let (identity, action) = match (!target.needs_leader).then(decide) {
        Some(Ok(allowed)) => allowed,
        _ => {
            // This node may not have applied the latest change of the credential yet.
            node.catch_up().await?;
            decide()?
        }
    };
    let caller = Caller::with_role(secret.clone(), identity.role());
    if let Some(action) = action
        && let Err(problem) = caller.check(node, action).await
    {
        if target.permission == Permission::Consumer && problem.status() == StatusCode::FORBIDDEN {
            node.refused_services().note(RefusedService {
                credential: secret.name().clone(),
                group: group(target.name.to_owned())?,
                reason: problem.detail().to_owned(),
            });
        }
        return Err(problem);
    }
    Ok((caller, identity))
}

/// Checks the role, and returns the action that the permissions must allow too. Handlers check the topics in a body.
fn check_role(identity: &Identity, target: Target<'_>) -> Result<Option<Action>, Problem> {
    let Identity { permissions, .. } = identity;
    let name = || target.name.to_owned();
    let consume = |group| Ok(Some(Action::Consume(group, Vec::new())));
    let needed = match (target.permission, identity.role()) {
        (_, Role::Admin)
        | (Permission::Public | Permission::Credential, _)
        | (Permission::Metrics, Role::Metrics | Role::Viewer | Role::Reader | Role::Team)
        | (Permission::Viewer | Permission::Member, Role::Viewer | Role::Reader | Role::Team)
        | (
            Permission::KeyReader | Permission::TopicReader | Permission::ServiceReader,
            Role::Reader,
        ) => return Ok(None),
        (Permission::Publisher, _) => return Ok(Some(Action::Publish(topic(name())?))),
        (Permission::Consumer, _) => return consume(group(name())?),
        (Permission::Metrics, _) => "the role metrics, viewer, reader, team or admin".to_owned(),
        (Permission::Viewer, _) => "the role viewer, reader, team or admin".to_owned(),
        (Permission::Admin, _) => "the role admin".to_owned(),
        (needed @ (Permission::Member | Permission::KeyReader), _) => {
            let group = group(name())?;
            if permissions.may_join(&group) {
                return Ok(None);
            }
            let role = if needed == Permission::Member { Role::Viewer } else { Role::Reader };
            format!("the role {role} or admin, or a credential with the service {group}")
        }
        (needed @ (Permission::ServiceReader | Permission::ServiceOwner), role) => {
            let group = group(name())?;
            if role == Role::Team && permissions.may_join(&group) {
                return consume(group);
            }
            let roles =
                if needed == Permission::ServiceReader { "reader or admin" } else { "admin" };
            format!("the role {roles}, or a team that has the service {group}")
        }
        (Permission::TopicReader, _) => {
            return identity.clear_topic(&topic(name())?).map(|_| None);
        }
        (Permission::TopicOwner, _) => {
            let topic = topic(name())?;
            if identity.can_operate_topic(&topic) {
                return Ok(None);
            }
            format!("the role admin, or a team that owns the topic {topic}")
        }
    };
    Err(identity.refusal(&needed))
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

fn check_account(accounts: &LocalAccounts, account: Option<u32>) -> Result<(), Problem> {
    match account {
        Some(account) if accounts.is_trusted(account) => Ok(()),
        Some(account) => Err(stranger(&format!("comes from the account with the UID {account}"))),
        None => Err(stranger("comes from no account of this machine")),
    }
}

fn check_direct(headers: &HeaderMap) -> Result<(), Problem> {
    match PROXY_HEADERS.into_iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(stranger(&format!("comes through a proxy, which has set {name}"))),
        None => Ok(()),
    }
}

fn stranger(origin: &str) -> Problem {
    let detail = format!(
        "the request {origin}, but a node without a token serves only direct calls from its own account and root; \
         its owner can run `tidings credential create`, or set http.token"
    );
    Problem::new(error_codes::NO_TOKEN, detail)
}

fn check_host(headers: &HeaderMap) -> Result<(), Problem> {
    // HTTP/1.0 has no such header, and browsers always send it.
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let host = host.to_str().unwrap_or_default();
    if is_local(without_port(host)) {
        return Ok(());
    }
    let shown: String = host.chars().take(80).collect();
    let detail = format!("host {shown:?} is not localhost or an IP address");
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
        AccessControl::Token(Token::new(TOKEN.to_owned()).unwrap())
    }

    fn status(access: &AccessControl, path: &str, name: HeaderName, value: &str) -> u16 {
        let headers = HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())]);
        access
            .check(permission(path), &headers, |_| None)
            .map_or_else(|problem| problem.status().as_u16(), |_| 200)
    }

    /// With a token everything but the probes requires it: no token and many wrong tokens are
    /// refused.
    #[test]
    fn the_token_is_demanded_everywhere() {
        let access = access();
        for path in ["/v1/topics", "/metrics", "/users", "/", "/livez/x", "/uix", "/nothing"] {
            let bare = access.check(permission(path), &HeaderMap::new(), |_| None);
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
            assert!(access.check(permission(open), &HeaderMap::new(), |_| None).is_ok());
        }
    }

    /// The router answers HEAD with the handler of GET.
    #[test]
    fn methods_outside_the_table_need_an_administrator() {
        for route in Route::ALL.iter().filter(|it| it.permission() != Permission::Public) {
            let path = route.pattern().replace(['{', '}'], "");
            for other in [Method::HEAD, Method::PATCH] {
                assert_eq!(Matched::of(&other, &path).permission, Permission::Admin);
            }
        }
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
        let access = AccessControl::Local(None);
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
        assert!(access.check(permission("/v1/topics"), &HeaderMap::new(), |_| None).is_ok());
    }

    /// A proxy that runs as root would otherwise open the node to all its clients.
    #[test]
    fn a_proxy_needs_a_token() {
        for name in PROXY_HEADERS.map(HeaderName::from_static) {
            let ask = |path| status(&AccessControl::Local(None), path, name.clone(), "10.0.0.7");
            assert_eq!([ask("/v1/topics"), ask("/readyz")], [401, 200], "{name}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn other_and_unknown_accounts_need_a_credential_except_for_probes() {
        let access = AccessControl::Local(LocalAccounts::open(([127, 0, 0, 1], 0).into()).unwrap());
        let secret = format!("Bearer tidings:shop:{}", "0".repeat(64)).parse().unwrap();
        let with_secret = HeaderMap::from_iter([(header::AUTHORIZATION, secret)]);
        for account in [Some(u32::MAX - 1), None] {
            let ask = |path, headers| access.check(permission(path), headers, |_| account);
            let bare = HeaderMap::new();
            for path in ["/v1/topics", "/v1/socket", "/metrics", "/users"] {
                assert_eq!(ask(path, &bare).err().unwrap().status(), 401, "{path}");
            }
            assert!(ask("/readyz", &bare).is_ok());
            assert!(matches!(ask("/v1/topics", &with_secret), Ok(Caller::Service(_))));
        }
    }
}
