//! Counts the sign-ups where a user would look for them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tidings::api::routes::ListGroups;
use tidings::api::{GroupInfo, Request};
use tidings::axum::http::Method;
use tidings_actors::status::bridge::bridge_name;
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};
use tidings_config::config::Config;

use crate::demo::story::{OUTBOX, readable};
use crate::demo::traffic::Counts;

/// Where the results of all nodes are.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) urls: Vec<String>,
    clients: Vec<NodeClient>,
    outboxes: Vec<PathBuf>,
    /// A broker stores the sign-ups, so other processes may send some of the mails.
    pub(crate) is_shared: bool,
}

impl Place {
    /// Takes the configuration of each node, with itself as the only server of clients.
    pub(crate) fn new(nodes: &[Config]) -> Self {
        Self {
            urls: nodes.iter().flat_map(Config::server_urls).collect(),
            clients: nodes.iter().map(NodeClient::new).collect(),
            outboxes: nodes.iter().map(|it| it.node.data_dir.join(OUTBOX)).collect(),
            is_shared: nodes.iter().any(|it| {
                it.broker.topics.contains_key("users") || it.cell.topics.contains_key("users")
            }),
        }
    }
}

/// The counts at one time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DemoCounts {
    mails: u64,
    analytics: u64,
    dead_letters: u64,
}

#[derive(Deserialize)]
struct Signups {
    total: u64,
}

#[derive(Deserialize)]
struct Mail {
    event_id: String,
}

impl DemoCounts {
    pub(crate) async fn look(place: &Place) -> Result<Self, CliError> {
        let mut analytics = u64::MAX;
        let mut dead_letters = 0;
        for client in &place.clients {
            // Each node counts all sign-ups.
            let Signups { total } =
                client.call(Request::new(Method::GET, "/analytics/signups".to_owned())).await?;
            analytics = analytics.min(total);
            let groups = client.call(ListGroups::request()).await?;
            dead_letters = groups.iter().map(|group| group.dead_letters).sum();
        }
        Ok(Self { mails: mails(&place.outboxes)?, analytics, dead_letters })
    }

    /// The difference to `before`, next to the load client's own count.
    pub(crate) fn since(&self, before: &Self, counts: Counts) -> DemoReport {
        let Counts { signed_up, refused, unknown } = counts;
        DemoReport {
            signed_up,
            mails: self.mails.saturating_sub(before.mails),
            analytics: self.analytics.saturating_sub(before.analytics),
            dead_letters: self.dead_letters.saturating_sub(before.dead_letters),
            refused,
            unknown,
        }
    }
}

/// Number of different events in the outboxes. A partly written last line does not count yet.
fn mails(outboxes: &[PathBuf]) -> Result<u64, CliError> {
    let mut ids = BTreeSet::new();
    for path in outboxes {
        let unreadable =
            |error: io::Error| CliError::File { path: path.clone(), reason: error.to_string() };
        let file = match File::open(readable(path)) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(error)),
        };
        for line in BufReader::new(file).split(b'\n') {
            let line = line.map_err(unreadable)?;
            if let Ok(Mail { event_id }) = serde_json::from_slice(&line) {
                ids.insert(event_id);
            }
        }
    }
    Ok(ids.len() as u64)
}

/// Result of a run. Scripts rely on the first four names.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct DemoReport {
    /// Stored sign-ups: 201 responses, and requests without a response that were found in the topic.
    signed_up: u64,
    /// Different events in the outbox.
    pub(crate) mails: u64,
    /// Sign-ups that analytics reports, on the node that reports the fewest.
    analytics: u64,
    dead_letters: u64,
    refused: u64,
    unknown: u64,
}

impl DemoReport {
    /// Whether every acknowledged sign-up was handled by both services. There may be more: the user's own. Only
    /// analytics counts if other processes have sent the rest of the mails.
    pub(crate) fn is_settled(&self, is_shared: bool) -> bool {
        (is_shared || self.mails >= self.signed_up) && self.analytics >= self.signed_up
    }

    pub(crate) fn verdict(&self, is_shared: bool) -> Result<(), CliError> {
        if self.is_settled(is_shared) {
            return Ok(());
        }
        let what = format!(
            "not all {} were handled here in time: {self}",
            count_noun(self.signed_up, "sign-up")
        );
        let help = "`tidings service ls` and `tidings dead ls` show where they are".to_owned();
        Err(CliError::Node { exit: 1, code: "T0610", what, help })
    }
}

impl fmt::Display for DemoReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { signed_up, mails, analytics, dead_letters, refused, unknown } = *self;
        let [signed_up, mails, analytics] = [signed_up, mails, analytics].map(count);
        write!(f, "signed up {signed_up}   mails {mails}   analytics {analytics}   ")?;
        write!(f, "dead letters {dead_letters}   refused {refused}   unknown {unknown}")
    }
}

/// One line of progress.
pub(crate) async fn line(client: &NodeClient, per_second: u64) -> Result<String, CliError> {
    let groups = client.call(ListGroups::request()).await?;
    let of_group = |group: &GroupInfo| {
        format!("   {} lag {} retrying {}", group.name, count(group.lag), count(group.retrying))
    };
    let services = groups.iter().filter(|group| bridge_name(&group.name).is_none());
    let lags: String = services.map(of_group).collect();
    let dead_letters: u64 = groups.iter().map(|group| group.dead_letters).sum();
    Ok(format!("  users {per_second}/s{lags}   dead letters {dead_letters}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A torn last line is ignored, and a duplicate mail counts once.
    #[test]
    fn mails_are_counted_by_event() {
        let dir = tempfile::tempdir().unwrap();
        let outboxes = ["outbox.jsonl", "none"].map(|name| dir.path().join(name));
        assert_eq!(mails(&outboxes).unwrap(), 0);
        let mail = |id: &str| format!("{{\"to\":\"a@b\",\"event_id\":\"{id}\"}}\n");
        let text = [mail("1"), mail("2"), mail("1")].concat() + "{\"to\":\"c";
        std::fs::write(dir.path().join(OUTBOX), text).unwrap();
        assert_eq!(mails(&outboxes).unwrap(), 2);
    }

    #[test]
    fn a_run_is_settled_when_both_services_have_handled_all() {
        let before = DemoCounts { mails: 5, analytics: 5, dead_letters: 1 };
        let counts = Counts { signed_up: 10, ..Counts::default() };
        let late = DemoCounts { mails: 14, analytics: 15, dead_letters: 1 }.since(&before, counts);
        assert!(!late.is_settled(false) && late.verdict(false).is_err());
        assert!(late.verdict(true).is_ok(), "another process has sent one of the mails");
        let done = DemoCounts { mails: 15, analytics: 15, dead_letters: 1 }.since(&before, counts);
        assert!(done.is_settled(false) && done.verdict(false).is_ok());
        assert_eq!(done.dead_letters, 0);
    }
}
