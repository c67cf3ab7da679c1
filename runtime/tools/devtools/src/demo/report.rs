//! The demo's verdict: whether every acknowledged sign-up reached both services.
//!
//! It trusts only the services' own results: the mails in their outboxes, and each node's analytics. A sign-up without a
//! result is lost, unless its service still holds it in the backlog or as a dead letter.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tidings::api::routes::{ListServices, ShowService};
use tidings::api::{Request, ServiceInfo};
use tidings::axum::http::Method;
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun};
use tidings_config::config::Config;
use tidings_types::seam::millis;
use tokio::time::sleep;

use crate::demo::story::{OUTBOX, readable};
use crate::demo::traffic::SignUps;
use crate::interruption;

/// The final check gives up after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Where the services on all nodes keep their results.
#[derive(Debug)]
pub(crate) struct Results {
    clients: Vec<NodeClient>,
    outboxes: Vec<PathBuf>,
    /// A broker stores the sign-ups, so other processes may send some of the mails.
    is_shared: bool,
}

/// The events that a service still holds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) n_waiting: u64,
    pub(crate) n_dead: u64,
}

/// What the services have done with one run's sign-ups.
#[derive(Debug, Default)]
struct Observed {
    /// The addresses that were sent a mail.
    mailed: BTreeSet<String>,
    /// The lowest count in any node's analytics.
    n_counted: u64,
    /// The events that each service has waiting or as dead letters.
    n_held_by_notifications: u64,
    n_held_by_analytics: u64,
}

/// The result of a run. Scripts rely on the names.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DemoReport {
    verdict: Verdict,
    kills: u64,
    /// Sign-ups that got a 201. Each is either handled, waiting or lost.
    acknowledged: u64,
    handled: u64,
    /// Still in a backlog, or dead letters.
    waiting: u64,
    lost: u64,
    /// Requests that got no 201, and so no promise.
    unacknowledged: u64,
    longest_pause_ms: u64,
    /// Why the run is inconclusive.
    inconclusive: Vec<InconclusiveReason>,
}

/// Why a run without a loss does not pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
enum InconclusiveReason {
    Interrupted,
    NoSignUp,
    Unhandled,
    NoKill,
}

impl From<InconclusiveReason> for &'static str {
    fn from(reason: InconclusiveReason) -> Self {
        match reason {
            InconclusiveReason::Interrupted => interruption::REASON,
            InconclusiveReason::NoSignUp => "no sign-up was acknowledged, so nothing was checked",
            InconclusiveReason::Unhandled => "the services have not handled every sign-up",
            InconclusiveReason::NoKill => "no leader was killed",
        }
    }
}

impl InconclusiveReason {
    fn error(self) -> CliError {
        let help = match self {
            Self::Interrupted => return interruption::error(),
            Self::NoSignUp => "run the demo with a higher --rate, or a longer --for",
            Self::Unhandled => "run the demo again, and check `tidings status` meanwhile",
            Self::NoKill => "run the demo with a --for that is longer than --kill-every",
        };
        CliError::inconclusive(self.into(), help)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Pass,
    Fail,
    Inconclusive,
}

#[derive(Deserialize)]
struct Analytics {
    by_domain: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Mail {
    to: String,
}

impl Backlog {
    pub(crate) async fn of_notifications(client: &NodeClient) -> Result<Self, CliError> {
        Ok(Self::of(&client.call(ShowService::request("notifications")).await?))
    }

    const fn of(group: &ServiceInfo) -> Self {
        Self { n_waiting: group.lag + group.redriven, n_dead: group.dead_letters }
    }
}

impl Results {
    /// Takes the configuration of each node, with itself as the only server of clients.
    pub(crate) fn new(nodes: &[Config]) -> Self {
        Self {
            clients: nodes.iter().map(NodeClient::new).collect(),
            outboxes: nodes.iter().map(|it| it.node.data_dir.join(OUTBOX)).collect(),
            is_shared: nodes.iter().any(|it| {
                it.broker.topics.contains_key("users") || it.cell.topics.contains_key("users")
            }),
        }
    }

    /// Waits until all sign-ups are handled, or the services make no more progress.
    pub(crate) async fn check(
        &self,
        sign_ups: &SignUps,
        n_kills: u64,
    ) -> Result<DemoReport, CliError> {
        if sign_ups.acknowledged.is_empty() {
            return Ok(DemoReport::new(sign_ups, &Observed::default(), n_kills));
        }
        let mut n_handled = 0;
        let mut progress_at = Instant::now();
        loop {
            let observed = self.observe(sign_ups).await;
            match observed.map(|observed| DemoReport::new(sign_ups, &observed, n_kills)) {
                Ok(report) if report.verdict == Verdict::Pass => return Ok(report),
                Ok(report) if report.handled > n_handled => {
                    n_handled = report.handled;
                    progress_at = Instant::now();
                }
                result if progress_at.elapsed() > STALL_TIMEOUT => return result,
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn observe(&self, sign_ups: &SignUps) -> Result<Observed, CliError> {
        let mut observed = Observed { n_counted: u64::MAX, ..Observed::default() };
        // Backlogs come before results, so an event that is handled meanwhile never seems lost.
        for client in &self.clients {
            for group in client.call(ListServices::request()).await? {
                let n_held = match group.base_service.as_str() {
                    "notifications" => &mut observed.n_held_by_notifications,
                    "analytics" => &mut observed.n_held_by_analytics,
                    _ => continue,
                };
                let Backlog { n_waiting, n_dead } = Backlog::of(&group);
                *n_held = (n_waiting + n_dead).max(*n_held);
            }
        }
        // Other processes' outboxes are out of reach, so an empty backlog has to do.
        observed.mailed = if self.is_shared && observed.n_held_by_notifications == 0 {
            sign_ups.acknowledged.clone()
        } else {
            mailed_addresses(&self.outboxes, &sign_ups.domain)?
        };
        if self.is_shared {
            observed.n_held_by_notifications = u64::MAX;
        }
        for client in &self.clients {
            let request = Request::new(Method::GET, "/analytics/signups".to_owned());
            let Analytics { by_domain } = client.call(request).await?;
            let n_counted = by_domain.get(&sign_ups.domain).copied().unwrap_or(0);
            observed.n_counted = observed.n_counted.min(n_counted);
        }
        Ok(observed)
    }
}

/// The addresses in this domain that the outboxes have a mail for. A partly written last line does not count yet.
fn mailed_addresses(outboxes: &[PathBuf], domain: &str) -> Result<BTreeSet<String>, CliError> {
    let mut addresses = BTreeSet::new();
    for path in outboxes {
        let unreadable =
            |error: io::Error| CliError::File { path: path.clone(), reason: error.to_string() };
        let file = match File::open(readable(path)) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(error)),
        };
        for line in BufReader::new(file).split(b'\n') {
            if let Ok(Mail { to }) = serde_json::from_slice(&line.map_err(unreadable)?)
                && to.ends_with(domain)
            {
                addresses.insert(to);
            }
        }
    }
    Ok(addresses)
}

impl DemoReport {
    fn new(sign_ups: &SignUps, observed: &Observed, kills: u64) -> Self {
        let acknowledged = sign_ups.acknowledged.len() as u64;
        let n_unmailed = sign_ups.acknowledged.difference(&observed.mailed).count() as u64;
        // A failed request may have been stored too. It must not make up for a sign-up that analytics missed.
        let n_stored = sign_ups.acknowledged.union(&observed.mailed).count() as u64;
        let n_uncounted = n_stored.saturating_sub(observed.n_counted).min(acknowledged);
        let n_unhandled = n_unmailed.max(n_uncounted);
        let lost = u64::max(
            n_unmailed.saturating_sub(observed.n_held_by_notifications),
            n_uncounted.saturating_sub(observed.n_held_by_analytics),
        );
        let mut report = Self {
            verdict: if lost > 0 { Verdict::Fail } else { Verdict::Pass },
            kills,
            acknowledged,
            handled: acknowledged - n_unhandled,
            waiting: n_unhandled - lost,
            lost,
            unacknowledged: sign_ups.n_failed,
            longest_pause_ms: millis(sign_ups.longest_pause),
            inconclusive: Vec::new(),
        };
        if acknowledged == 0 {
            report.add_inconclusive(InconclusiveReason::NoSignUp);
        }
        if n_unhandled > 0 {
            report.add_inconclusive(InconclusiveReason::Unhandled);
        }
        report
    }

    /// Adds the reasons for an inconclusive run that the sign-ups do not show.
    pub(crate) fn with_ending(mut self, is_interrupted: bool, needs_kill: bool) -> Self {
        if needs_kill && self.kills == 0 {
            self.add_inconclusive(InconclusiveReason::NoKill);
        }
        if is_interrupted {
            self.add_inconclusive(InconclusiveReason::Interrupted);
        }
        self
    }

    /// Makes this the first reason for an inconclusive run. A loss fails the run whatever else has happened.
    fn add_inconclusive(&mut self, reason: InconclusiveReason) {
        if self.verdict != Verdict::Fail {
            self.verdict = Verdict::Inconclusive;
            self.inconclusive.insert(0, reason);
        }
    }

    /// Prints the report, and fails unless it passes. The verdict outranks a closed pipe, which alone exits with 0.
    pub(crate) fn conclude(&self, output: &Output) -> Result<(), CliError> {
        let printed = output.one(self, Self::text);
        if let Some(reason) = self.inconclusive.first() {
            return Err(reason.error());
        }
        if self.verdict == Verdict::Fail {
            return Err(CliError::Node {
                exit: 1,
                code: "T0610",
                what: "the demo did not pass".to_owned(),
                help: "unless you skipped or discarded events, please report this bug".to_owned(),
            });
        }
        output.next_here(&["tidings new shop --lang rust", "tidings demo --kill-every 0s"]);
        printed
    }

    fn text(&self) -> String {
        let row = |name: &str, value: String| format!("  {name:<14}{value:>9}\n");
        let mut text = "\n".to_owned();
        text += &row("kills", count(self.kills));
        text += &row("acknowledged", count(self.acknowledged));
        text += &row("handled", count(self.handled));
        if self.waiting > 0 {
            text += &row("still waiting", count(self.waiting));
        }
        text += &row("lost", count(self.lost));
        text += &row("longest pause", format!("{} ms", count(self.longest_pause_ms)));
        let verdict = match self.verdict {
            Verdict::Pass => "PASS: every acknowledged sign-up was handled.".to_owned(),
            Verdict::Fail => {
                format!("FAIL: lost {}.", count_noun(self.lost, "acknowledged sign-up"))
            }
            Verdict::Inconclusive => {
                let line = |&reason: &InconclusiveReason| {
                    format!("INCONCLUSIVE: {}.", <&str>::from(reason))
                };
                self.inconclusive.iter().map(line).collect::<Vec<_>>().join("\n")
            }
        };
        format!("{text}\n{verdict}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(list: &str) -> BTreeSet<String> {
        list.split(' ').map(str::to_owned).collect()
    }

    /// The verdict on the acknowledged sign-ups `a` and `b`.
    fn verdict(mailed: &str, n_counted: u64, n_held_by_notifications: u64) -> Verdict {
        let sign_ups = SignUps { acknowledged: addresses("a b"), ..SignUps::default() };
        let observed = Observed {
            mailed: addresses(mailed),
            n_counted,
            n_held_by_notifications,
            n_held_by_analytics: 0,
        };
        DemoReport::new(&sign_ups, &observed, 1).verdict
    }

    #[test]
    fn duplicates_torn_lines_and_other_runs_do_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let outboxes = [OUTBOX, "none"].map(|name| dir.path().join(name));
        let mails = ["a@new", "b@new", "a@new", "c@old"].map(|to| format!("{{\"to\":\"{to}\"}}\n"));
        std::fs::write(&outboxes[0], mails.concat() + "{\"to\":\"d").unwrap();
        assert_eq!(mailed_addresses(&outboxes, "new").unwrap(), addresses("a@new b@new"));
    }

    #[test]
    fn an_unacknowledged_sign_up_never_hides_a_loss() {
        assert_eq!(verdict("a b c", 3, 0), Verdict::Pass);
        assert_eq!(verdict("a c", 3, 0), Verdict::Fail);
        assert_eq!(verdict("a b c", 2, 0), Verdict::Fail);
    }

    #[test]
    fn only_a_finished_run_with_its_kills_and_some_sign_ups_passes() {
        let handled = Observed { mailed: addresses("a"), n_counted: 1, ..Observed::default() };
        let one = SignUps { acknowledged: addresses("a"), ..SignUps::default() };
        let report = |n_kills| DemoReport::new(&one, &handled, n_kills);
        assert_eq!(report(1).with_ending(false, true).verdict, Verdict::Pass);
        assert_eq!(report(0).with_ending(false, false).verdict, Verdict::Pass);
        for (report, reason) in [
            (report(1).with_ending(true, true), InconclusiveReason::Interrupted),
            (report(0).with_ending(false, true), InconclusiveReason::NoKill),
            (
                DemoReport::new(&SignUps::default(), &Observed::default(), 1),
                InconclusiveReason::NoSignUp,
            ),
        ] {
            assert_eq!(report.verdict, Verdict::Inconclusive);
            assert_eq!(report.inconclusive, [reason]);
        }
        let lost = DemoReport::new(&one, &Observed::default(), 0).with_ending(true, true);
        assert_eq!(lost.verdict, Verdict::Fail);
    }

    #[test]
    fn a_backlog_excuses_only_its_own_service() {
        assert_eq!(verdict("a", 2, 1), Verdict::Inconclusive);
        assert_eq!(verdict("a", 1, 1), Verdict::Fail);
    }
}
