//! Collects the books of a cluster over HTTP: follows its topic, and reads all accounts at the end.

use std::convert::Infallible;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings::Event;
use tidings::api::PageQuery;
use tidings::api::routes::{ReadEvents, ShowService, ShowTopic};
use tidings_client::{Connection, JSON};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::NoAnswer;
use crate::harness::bank::account::{Account, Receipt};
use crate::harness::bank::books::{Books, Logged, wall_ms};
use crate::harness::bank::service::{GROUP, TOPIC};
use crate::harness::bank::transfers::HOLD_MS_MAX;
use crate::harness::inspect::PAGE_EVENTS;
use crate::harness::load::Address;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node that needs longer for a page may be suspended or cut off.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time without progress after which an unsettled event is stuck and a pending timer is lost.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
const PAGE_ACCOUNTS: usize = 250;

/// Reads one cluster.
pub(super) struct Auditor {
    pub(super) books: Books,
    n_accounts: u32,
    client: Connection,
}

impl Auditor {
    /// Continues the log of these books.
    pub(super) fn new(books: Books, n_accounts: u32) -> Self {
        Self { books, n_accounts, client: Connection::local(0) }
    }

    /// Reads new events from any node that answers, before retention deletes them. It ends when it is dropped.
    /// There is one auditor for each cell.
    pub(super) async fn follow(
        all: &mut [Self],
        addresses: watch::Receiver<Vec<Address>>,
    ) -> Infallible {
        let mut turns = vec![0_usize; all.len()];
        loop {
            let nodes = addresses.borrow().clone();
            let cells = nodes.chunks(nodes.len() / all.len());
            for ((auditor, turn), nodes) in all.iter_mut().zip(&mut turns).zip(cells) {
                let ports: Vec<_> = nodes.iter().filter_map(|it| it.port).collect();
                let Some(&port) = ports.get(*turn % ports.len().max(1)) else { continue };
                if !matches!(timeout(PAGE_TIMEOUT, auditor.read_log(port)).await, Ok(Ok(()))) {
                    *turn += 1;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until nothing happens any more, and completes the books with the accounts of these nodes. Each node
    /// has its name and its port.
    pub(super) async fn close(&mut self, nodes: &[(String, u16)]) -> Result<(), NoAnswer> {
        let &(_, port) = nodes.first().ok_or("no node is running")?;
        sleep(Duration::from_millis(HOLD_MS_MAX)).await;
        let mut progress = (0, 0);
        let mut progress_at = Instant::now();
        loop {
            let is_last_try = progress_at.elapsed() > PATIENCE;
            match self.try_close(port, nodes, is_last_try).await {
                Ok(None) => return Ok(()),
                Ok(Some(lag)) if progress != (self.books.log.len(), lag) => {
                    progress = (self.books.log.len(), lag);
                    progress_at = Instant::now();
                }
                result if is_last_try => return result.map(drop),
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the number of unsettled events if the books may still change.
    async fn try_close(
        &mut self,
        port: u16,
        nodes: &[(String, u16)],
        is_last_try: bool,
    ) -> Result<Option<u64>, NoAnswer> {
        self.read_log(port).await?;
        let n_events = self.books.log.len();
        let group = self.at(port).call(ShowService::request(GROUP)).await?;
        self.books.n_dead_letters = group.dead_letters;
        if group.lag > 0 && !is_last_try {
            return Ok(Some(group.lag));
        }
        for (name, port) in nodes {
            let accounts = self.read_accounts(*port).await?;
            self.books.accounts.insert(name.clone(), accounts);
        }
        self.read_log(port).await?;
        let has_holds = self.books.accounts.values().flatten().any(|it| !it.holds.is_empty());
        Ok((has_holds || self.books.log.len() > n_events).then_some(group.lag))
    }

    /// The offset of the first event that is retained.
    pub(super) async fn log_start(&mut self, port: u16) -> Result<usize, NoAnswer> {
        let topic = self.at(port).call(ShowTopic::request(TOPIC)).await?;
        Ok(topic.start as usize)
    }

    /// Reads the topic up to its end, and in a cell also the receipts.
    pub(super) async fn read_log(&mut self, port: u16) -> Result<(), NoAnswer> {
        let Self { books, client, .. } = self;
        client.switch_to(port);
        let logged = |posting| Logged { posting, seen_ms: wall_ms() };
        read_topic(client, TOPIC, &mut books.log, logged).await?;
        if let Some(cell) = &mut books.cell {
            read_topic(client, Receipt::TOPIC, &mut cell.receipts, |receipt| receipt).await?;
        }
        Ok(())
    }

    async fn read_accounts(&mut self, port: u16) -> Result<Vec<Account>, NoAnswer> {
        let mut accounts = Vec::new();
        let own: Vec<u32> = (0..self.n_accounts).filter(|it| self.books.owns(*it)).collect();
        for page in own.chunks(PAGE_ACCOUNTS) {
            let numbers = serde_json::to_string(page)?;
            let response = self.at(port).post("/accounts", JSON, numbers).await?;
            accounts.extend(response.json::<Vec<Account>>()?);
        }
        Ok(accounts)
    }

    fn at(&mut self, port: u16) -> &mut Connection {
        self.client.switch_to(port);
        &mut self.client
    }
}

/// Continues `all`, which has one item for each earlier event of the topic.
async fn read_topic<E: DeserializeOwned, T>(
    client: &mut Connection,
    topic: &str,
    all: &mut Vec<T>,
    to_item: impl Fn(E) -> T,
) -> Result<(), NoAnswer> {
    loop {
        let from = all.len() as u64;
        let page = ReadEvents::request(topic, &PageQuery::forwards(from, PAGE_EVENTS));
        let events = client.call(page).await?.events;
        for (offset, event) in (from..).zip(&events) {
            let data = event.data.as_ref().filter(|_| event.offset == offset);
            let data = data.ok_or_else(|| format!("{topic} has no data at offset {offset}"))?;
            all.push(to_item(serde_json::from_str(data.get())?));
        }
        if events.len() < PAGE_EVENTS {
            return Ok(());
        }
    }
}
