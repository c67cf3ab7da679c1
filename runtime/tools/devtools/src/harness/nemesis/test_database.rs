//! Lets the database of a test service fail for one process or for all, and waits until the service works again.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings::api::routes::ShowService;
use tidings::api::{ServiceInfo, WorkersState};
use tidings_checker::history::Impact;
use tidings_client::Connection;
use tokio::time::Instant;

use super::{Nemesis, NodeFailure, nth};
use crate::harness::database::{Database, Health};
use crate::harness::services::DEPENDENT_GROUP;

/// The longest back-off of a supervisor, and time for the news to arrive.
const RESUME_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Nemesis {
    /// Makes every call to the database fail in the process that `choice` decides. Calls take time in the other
    /// processes, so the broken process always looks the least busy. Returns a description for the user.
    pub(super) async fn break_process(
        &mut self,
        choice: u64,
        lasts: Duration,
    ) -> Result<String, NodeFailure> {
        let Some(process) = nth(&self.hosts(), choice) else {
            return Ok("no instance is running, so a fault is skipped".to_owned());
        };
        self.fault(process, "broken process", Some(Impact::Database));
        let health = |host| if host == process { Health::Refusing } else { Health::Slow };
        self.fail_database(health, lasts).await?;
        Ok(format!(
            "{}  broken: each call to its database fails for {lasts:.1?}",
            self.name(process)
        ))
    }

    /// Takes the database down for all processes. The next fault waits until the service has recovered, because a
    /// restart would hide a service that has given up.
    pub(super) async fn outage(&mut self, lasts: Duration) -> Result<String, NodeFailure> {
        let hosts = self.hosts();
        if hosts.is_empty() {
            return Ok("no instance is running, so a fault is skipped".to_owned());
        }
        self.record_fault(None, "outage of the database".to_owned(), Some(Impact::Database));
        self.fail_database(|_| Health::Down, lasts).await?;
        let ended = Instant::now();
        let n_before = self.n_succeeded();
        // On a busy machine, a single response seldom has news of all processes.
        let mut complete = BTreeSet::new();
        while ended.elapsed() < RESUME_TIMEOUT {
            self.idle_until(Instant::now() + POLL_INTERVAL).await?;
            let Some(group) = self.dependent_group().await else { continue };
            let running =
                group.workers_by_node.into_iter().filter(|it| it.state == WorkersState::Running);
            complete.extend(running.filter(|it| it.running == it.workers).map(|it| it.node));
            if complete.len() >= hosts.len() && (group.lag == 0 || self.n_succeeded() > n_before) {
                return Ok(format!(
                    "the database is down for {lasts:.1?}; all workers are back {:.1?} later",
                    ended.elapsed()
                ));
            }
        }
        Err(NodeFailure::NotResumed { group: DEPENDENT_GROUP, waited: RESUME_TIMEOUT })
    }

    /// The processes that run the test services.
    fn hosts(&self) -> Vec<u32> {
        if self.services.is_empty() { self.members() } else { self.instances() }
    }

    async fn fail_database(
        &mut self,
        health: impl Fn(u32) -> Health,
        lasts: Duration,
    ) -> Result<(), NodeFailure> {
        let mut databases = Vec::new();
        for host in self.hosts() {
            let database = Database::beside(&self.node(host).setup.journal);
            database.set_health(health(host))?;
            databases.push(database);
        }
        let waited = self.idle_until(Instant::now() + lasts).await;
        databases.iter().try_for_each(|database| database.set_health(Health::Up))?;
        waited
    }

    fn n_succeeded(&self) -> u64 {
        self.journal.summary().groups.get(DEPENDENT_GROUP).map_or(0, |group| group.n_succeeded)
    }

    async fn dependent_group(&self) -> Option<ServiceInfo> {
        let port = self.journal.address(*self.members().first()?).port?;
        Connection::local(port).call(ShowService::request(DEPENDENT_GROUP)).await.ok()
    }
}
