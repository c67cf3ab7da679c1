//! `tidings credential`: create, list, change, rotate and revoke the credentials of services and people.

use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroU64};
use std::str::FromStr;
use std::time::Duration;

use clap::Subcommand;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use tidings::api::routes::{
    CreateCredential, ListCredentials, RevokeCredential, RotateCredential, SetExpiry,
    SetPermissions, ShowCaller, ShowCredential,
};
use tidings::api::{
    CallerInfo, CredentialInfo, IssuedCredential, NewCredential, NewExpiry, PermissionsInfo,
    RotateRequest,
};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, table};
use tidings_config::quantity::parse_duration;
use tidings_types::credential::{Permissions, Role, TopicPattern};
use tidings_types::name::{BadName, CredentialName, GroupName, service_of};
use tidings_types::seam::millis;

use crate::command::audit;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a credential, and print its secret once
    #[command(after_help = CREATE_EXAMPLE)]
    Create {
        #[command(flatten)]
        grants: Grants,
        /// What the credential may do besides using its services and topics
        #[arg(long, default_value = "service", value_parser = role_parser())]
        role: Role,
        /// Cluster-wide limit on published and emitted events per second
        #[arg(long, value_name = "EVENTS", default_value = UNLIMITED)]
        publish_rate: Rate,
        /// Lifetime, counted from now and from each rotation, such as 90d
        #[arg(long, value_name = "DURATION", default_value = NEVER)]
        expires_in: Lifetime,
    },
    /// List credentials with their permissions
    Ls,
    /// Show your own name, role and permissions
    Whoami,
    /// Change a credential's role
    Role {
        /// Name of the credential
        #[arg(value_parser = parse_name)]
        name: CredentialName,
        /// What the credential may do besides using its services and topics
        #[arg(value_parser = role_parser())]
        role: Role,
    },
    /// Add permissions; also applies to running instances
    Allow(Grants),
    /// Remove permissions; also applies to running instances
    Deny(Grants),
    /// Set or remove the publish rate limit; also applies to running instances
    Limit {
        /// Name of the credential
        #[arg(value_parser = parse_name)]
        name: CredentialName,
        /// Cluster-wide limit on published and emitted events per second, or 'unlimited'
        #[arg(long, value_name = "EVENTS")]
        publish_rate: Rate,
    },
    /// Set or remove the expiry without changing the secret
    Expire {
        /// Name of the credential
        #[arg(value_parser = parse_name)]
        name: CredentialName,
        /// Lifetime, counted from now and from each rotation, such as 90d; or 'never' to remove the expiry
        #[arg(long = "in", value_name = "DURATION")]
        lifetime: Lifetime,
    },
    /// Replace the secret, renew the expiry, and print the new secret once
    Rotate {
        /// Name of the credential
        #[arg(value_parser = parse_name)]
        name: CredentialName,
        /// How long the old secret stays valid, such as 24h. With 0s, instances that have only the old
        /// secret exit
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep_old: Duration,
    },
    /// Delete a credential; its instances exit, and its leases, requests and schemas end
    Revoke {
        /// Name of the credential
        #[arg(value_parser = parse_name)]
        name: CredentialName,
    },
    /// Show who changed what
    Audit(audit::Args),
}

const CREATE_EXAMPLE: &str = "Examples:
  tidings credential create ann --role viewer --expires-in 90d > ann.token
  tidings credential create bob --role team --consume billing=orders --own invoices > bob.token
  secret=$(tidings credential create billing --consume billing=orders,payments --publish invoices)
  TIDINGS_CONNECT=127.0.0.1:7272 TIDINGS_CREDENTIAL=$secret ./billing";

const UNLIMITED: &str = "unlimited";
const NEVER: &str = "never";

const HEADER: [&str; 10] = [
    "CREDENTIAL",
    "CONSUME",
    "PUBLISH",
    "OWN",
    "INSTANCES",
    "ISSUED",
    "EXPIRES",
    "OLD-SECRET-UNTIL",
    "PUBLISH-RATE",
    "ROLE",
];

/// A credential, and permissions that it gains or loses.
#[derive(Debug, clap::Args)]
pub(crate) struct Grants {
    /// Name of the credential, usually that of the program or person using it
    #[arg(value_parser = parse_name)]
    name: CredentialName,
    /// A service and the topics that it reads; repeat the flag for more services. A service that has only cron schedules
    /// reads tidings.schedules
    #[arg(long, value_name = "SERVICE=TOPIC,...")]
    consume: Vec<Consume>,
    /// Topics to publish to. Every flag also accepts a topic prefix such as 'orders.*'
    #[arg(long, value_name = "TOPIC,...", value_delimiter = ',')]
    publish: Vec<TopicPattern>,
    /// Topics that the credential owns: it can publish to them, and its schemas take precedence. The team role can also
    /// read, change and remove them
    #[arg(long, value_name = "TOPIC,...", value_delimiter = ',')]
    own: Vec<TopicPattern>,
}

/// The value of one `--consume`.
#[derive(Clone, Debug)]
struct Consume {
    group: GroupName,
    topics: BTreeSet<TopicPattern>,
}

/// The value of `--publish-rate`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate(Option<NonZeroU32>);

/// The milliseconds until a credential expires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lifetime(Option<NonZeroU64>);

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let client = context.client()?;
    let output = &context.output;
    match command {
        Command::Create { grants, role, publish_rate: Rate(publish_rate), expires_in } => {
            let permissions =
                grants.added_to(Permissions { publish_rate, role, ..Permissions::default() });
            let new = NewCredential {
                expires_in_ms: expires_in.0,
                ..NewCredential::new(&grants.name, &permissions)
            };
            print_secret(output, &client.call(CreateCredential::request(&new)).await?)?;
            explain_use(output, &grants.name, &permissions);
        }
        Command::Ls => {
            let credentials = client.call(ListCredentials::request()).await?;
            output.list(&credentials, &HEADER, cells)?;
            output.next(&[if credentials.is_empty() {
                "tidings credential create NAME --consume SERVICE=TOPIC --publish TOPIC"
            } else {
                "tidings service instances"
            }]);
        }
        Command::Whoami => output.one(&client.call(ShowCaller::request()).await?, caller_text)?,
        Command::Role { name, role } => {
            change(context, &name, |now| Ok(Permissions { role, ..now })).await?;
        }
        Command::Allow(grants) => {
            change(context, grants.checked_name()?, |now| Ok(grants.added_to(now))).await?
        }
        Command::Deny(grants) => {
            change(context, grants.checked_name()?, |now| grants.taken_from(now)).await?
        }
        Command::Limit { name, publish_rate: Rate(publish_rate) } => {
            change(context, &name, |now| Ok(Permissions { publish_rate, ..now })).await?;
        }
        Command::Expire { name, lifetime: Lifetime(expires_in_ms) } => {
            let expiry = NewExpiry { expires_in_ms, cancel_expiry: expires_in_ms.is_none() };
            let request = SetExpiry::request(name.as_str(), &expiry);
            output.one(&client.call(request).await?, |changed| match &changed.expires_at {
                Some(time) => format!("credential {name} expires at {time}"),
                None => format!("credential {name} is valid until it is revoked"),
            })?;
            output.next(&["tidings credential ls"]);
        }
        Command::Rotate { name, keep_old } => {
            let terms = RotateRequest { keep_old_ms: millis(keep_old) };
            let rotated = client.call(RotateCredential::request(name.as_str(), &terms)).await?;
            print_secret(output, &rotated)?;
            output.hint(&match &rotated.credential.old_secret_expires_at {
                Some(time) => format!("the old secret is valid until {time}"),
                None => "the old secret is no longer valid".to_owned(),
            });
            output.hint(
                "write the new secret to TIDINGS_CREDENTIAL_FILE, or restart the instances with it",
            );
            output.next(&["tidings service instances"]);
        }
        Command::Revoke { name } => {
            output.one(&client.call(RevokeCredential::request(name.as_str())).await?, |it| {
                format!(
                    "credential {name} is revoked; it had {}",
                    count_noun(it.instances, "instance")
                )
            })?;
            output.next(&["tidings service instances"]);
        }
        Command::Audit(args) => audit::run(context, args).await?,
    }
    Ok(())
}

fn explain_use(output: &Output, name: &CredentialName, permissions: &Permissions) {
    if permissions.role != Role::Service {
        output.hint(
            "use it as the token: in the dashboard, with --token-file, or in TIDINGS_CLIENT__TOKEN",
        );
        output.next(&["tidings credential ls"]);
    } else if permissions.n_names() == 0 {
        output.hint("it allows nothing yet");
        output.next(&[&format!("tidings credential allow {name} --consume SERVICE=TOPIC")]);
    } else {
        output
            .hint("start the program with TIDINGS_CONNECT=HOST:PORT and TIDINGS_CREDENTIAL=SECRET");
        output
            .hint("in Python and TypeScript, TIDINGS_CLIENT__SERVER=URL replaces TIDINGS_CONNECT");
        output.next(&["tidings service instances"]);
    }
}

/// Prints the secret of a credential. Standard output gets the secret alone, so that a shell can capture it.
fn print_secret(output: &Output, issued: &IssuedCredential) -> Result<(), CliError> {
    output.one(issued, |issued| issued.secret.clone())?;
    let name = &issued.credential.name;
    output.hint(&format!("save this secret for the credential {name}: it cannot be shown again"));
    if let Some(time) = &issued.credential.expires_at {
        output.hint(&format!("it expires at {time}, and `tidings status` warns before that"));
    }
    Ok(())
}

async fn change(
    context: &Context,
    name: &CredentialName,
    edit: impl FnOnce(Permissions) -> Result<Permissions, CliError>,
) -> Result<(), CliError> {
    let client = context.client()?;
    let shown = client.call(ShowCredential::request(name.as_str())).await?.permissions;
    let permissions = edit(shown.parse().ok_or_else(|| CliError::Usage {
        what: format!("this version does not know the role of {name}; nothing was changed"),
        help: "use the version of tidings that the nodes run",
    })?)?;
    let changed = client.call(SetPermissions::request(name.as_str(), &permissions.into())).await?;
    context.output.one(&changed, |changed| table(&HEADER, [cells(changed)].into_iter()))?;
    context.output.hint("the permissions apply to running instances too");
    context.output.next(&["tidings service instances"]);
    Ok(())
}

impl Grants {
    /// The credential to change, if any permission is named.
    fn checked_name(&self) -> Result<&CredentialName, CliError> {
        if self.consume.is_empty() && self.publish.is_empty() && self.own.is_empty() {
            let what = "no permission was specified".to_owned();
            return Err(CliError::Usage {
                what,
                help: "add --consume SERVICE=TOPIC, --publish TOPIC or --own TOPIC",
            });
        }
        Ok(&self.name)
    }

    fn added_to(&self, mut permissions: Permissions) -> Permissions {
        for Consume { group, topics } in &self.consume {
            permissions.consume.entry(group.clone()).or_default().extend(topics.iter().cloned());
        }
        permissions.publish.extend(self.publish.iter().cloned());
        permissions.own.extend(self.own.iter().cloned());
        permissions
    }

    /// Returns the permissions without those that the flags name. A group without topics is withdrawn too.
    fn taken_from(&self, mut permissions: Permissions) -> Result<Permissions, CliError> {
        for Consume { group, topics } in &self.consume {
            let granted = permissions.consume.entry(group.clone()).or_default();
            self.withdraw(&format!("--consume {group}="), topics, granted)?;
            if granted.is_empty() {
                permissions.consume.remove(group);
            }
        }
        self.withdraw(
            "--publish ",
            &self.publish.iter().cloned().collect(),
            &mut permissions.publish,
        )?;
        self.withdraw("--own ", &self.own.iter().cloned().collect(), &mut permissions.own)?;
        for topic in &self.publish {
            if let Some(owned) = permissions.own.iter().find(|it| it.includes(topic.as_str())) {
                let name = &self.name;
                return Err(CliError::Usage {
                    what: format!(
                        "credential {name} would still allow `--publish {topic}` through `--own {owned}`; \
                         nothing was changed"
                    ),
                    help: "an owner may publish, so deny `--own` too",
                });
            }
        }
        Ok(permissions)
    }

    /// Fails unless the topics are really forbidden afterwards, so that an operator never relies on a denial that
    /// has no effect.
    fn withdraw(
        &self,
        flag: &str,
        topics: &BTreeSet<TopicPattern>,
        granted: &mut BTreeSet<TopicPattern>,
    ) -> Result<(), CliError> {
        let remaining = &*granted - topics;
        for topic in topics {
            let covers = |pattern: &&TopicPattern| {
                pattern
                    .to_string()
                    .strip_suffix('*')
                    .is_some_and(|start| topic.to_string().starts_with(start))
            };
            let fault = match remaining.iter().find(covers) {
                Some(pattern) => format!("would still allow `{flag}{topic}` through `{pattern}`"),
                None if granted.contains(topic) => continue,
                None => format!("does not have `{flag}{topic}`"),
            };
            return Err(CliError::Usage {
                what: format!("credential {} {fault}; nothing was changed", self.name),
                help: "name permissions as `tidings credential ls` shows them",
            });
        }
        *granted = remaining;
        Ok(())
    }
}

impl FromStr for Consume {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (group, topics) = text
            .split_once('=')
            .ok_or("expected SERVICE=TOPIC, such as billing=orders,payments")?;
        if let (service, Some(_)) = service_of(group) {
            return Err(format!(
                "name the service {service}, which covers the copies in all its instances"
            ));
        }
        let topics: Result<_, _> = topics.split(',').map(str::parse).collect();
        Ok(Self {
            group: GroupName::new(group).map_err(|error| format!("service {error}"))?,
            topics: topics.map_err(|error| format!("topic {error}"))?,
        })
    }
}

impl FromStr for Rate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = text.strip_suffix("/s").unwrap_or(text);
        let rate = (text != UNLIMITED).then(|| number.parse()).transpose();
        rate.map(Self)
            .map_err(|_| "expected at least 1 event per second, such as 500, or 'unlimited'")
    }
}

impl FromStr for Lifetime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == NEVER {
            return Ok(Self(None));
        }
        match NonZeroU64::new(millis(parse_duration(text)?)) {
            Some(lifetime_ms) => Ok(Self(Some(lifetime_ms))),
            None => Err(
                "expected a duration such as 90d; `revoke` invalidates a credential immediately"
                    .to_owned(),
            ),
        }
    }
}

fn parse_name(text: &str) -> Result<CredentialName, BadName> {
    CredentialName::new(text)
}

fn role_parser() -> impl TypedValueParser<Value = Role> {
    let value = |role: Role| {
        PossibleValue::new(role.as_str()).help(match role {
            Role::Service => "Nothing else",
            Role::Metrics => "Read /metrics",
            Role::Viewer => "View the cluster, except payloads, state and error messages",
            Role::Reader => "View the cluster, including payloads, state and error messages",
            Role::Team => {
                "Everything a viewer can do, plus read and operate its own services and topics"
            }
            Role::Admin => "Do everything",
        })
    };
    PossibleValuesParser::new(Role::ALL.map(value)).try_map(|name| name.parse::<Role>())
}

fn caller_text(CallerInfo { name, expires_at, permissions }: &CallerInfo) -> String {
    let header = ["CREDENTIAL", "ROLE", "CONSUME", "PUBLISH", "OWN", "EXPIRES"];
    let [consume, publish, own] = grant_cells(permissions);
    let [name, expires_at] = [name, expires_at].map(|text| text.clone().unwrap_or_default());
    let cells = [name, permissions.role.to_string(), consume, publish, own, expires_at];
    table(&header, [cells.map(or_dash).to_vec()].into_iter())
}

fn cells(credential: &CredentialInfo) -> Vec<String> {
    let PermissionsInfo { publish_rate, role, .. } = &credential.permissions;
    let [consume, publish, own] = grant_cells(&credential.permissions);
    let cells = [
        credential.name.clone(),
        consume,
        publish,
        own,
        count(credential.instances),
        credential.issued_at.clone(),
        credential.expires_at.clone().unwrap_or_default(),
        credential.old_secret_expires_at.clone().unwrap_or_default(),
        publish_rate.map(|rate| format!("{rate}/s")).unwrap_or_default(),
        role.to_string(),
    ];
    cells.map(or_dash).into()
}

fn grant_cells(PermissionsInfo { consume, publish, own, .. }: &PermissionsInfo) -> [String; 3] {
    let list = |topics: &BTreeSet<_>| {
        topics.iter().map(TopicPattern::to_string).collect::<Vec<_>>().join(",")
    };
    let groups: Vec<_> =
        consume.iter().map(|(group, topics)| format!("{group}={}", list(topics))).collect();
    [groups.join(" "), list(publish), list(own)]
}

fn or_dash(cell: String) -> String {
    if cell.is_empty() { "-".to_owned() } else { cell }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn grants(consume: &str, publish: &str) -> Grants {
        Grants {
            name: CredentialName::new("billing").unwrap(),
            consume: consume.split_whitespace().map(|it| it.parse().unwrap()).collect(),
            publish: publish.split_whitespace().map(|it| it.parse().unwrap()).collect(),
            own: Vec::new(),
        }
    }

    #[test]
    fn a_denial_takes_effect_or_fails() {
        let granted = grants("a=x,y b=x a=z", "eu.* eu.paris us").added_to(Permissions::default());
        let deny = |consume, publish| grants(consume, publish).taken_from(granted.clone());
        let expected = json!({"consume": {"a": ["y", "z"]}, "publish": ["us"], "own": [], "publish_rate": null, "role": "service"});
        assert_eq!(json!(deny("a=x b=x", "eu.* eu.paris").unwrap()), expected);
        for (consume, publish, fault) in [
            ("b=y", "", "does not have `--consume b=y`"),
            ("c=x", "", "does not have `--consume c=x`"),
            ("", "eu.paris", "would still allow `--publish eu.paris` through `eu.*`"),
        ] {
            let error = deny(consume, publish).unwrap_err().to_string();
            assert!(error.contains(fault), "{error}");
        }
        let owner = Permissions { own: ["u*".parse().unwrap()].into(), ..granted.clone() };
        let error = grants("", "us").taken_from(owner).unwrap_err().to_string();
        assert!(error.contains("through `--own u*`"), "{error}");
        for invalid in ["a", "a=", "=x", "a=x,", "a.i7=x"] {
            assert!(invalid.parse::<Consume>().is_err(), "{invalid}");
        }
    }
}
