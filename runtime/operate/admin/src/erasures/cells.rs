//! An erasure in all cells, in the order that lets no event on its way bring a key back.
//!
//! ```text
//!   find the owners ─▶ erase in all other cells ─▶ flush all cells ─▶ ask the owners again ─▶ erase in the owners
//! ```
//!
//! The second RPC to a partition comes after all flushed events, so its owner has them when it erases. Until then, it
//! gives the events to the cells with read models, so only those erase a second time. A cell that fails keeps no other
//! cell from erasing.
//!
//! Keyed copies go from the owner to any cell. If the cells exchange some, all erase again once those have arrived.
//!
//! Only the cell that has given out a ticket knows the key of its request. So the answers to tickets are delivered first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use tidings_actors::messages::rpc::Rpc;
use tidings_api::{
    BrokerCopyInfo, CellErasureInfo, EraseInfo, EraseRequest, ranges_text, time_text,
};
use tidings_node::handle::cell_calls::{CellCall, CellError};
use tidings_node::handle::cell_rpcs::Barrier;
use tidings_types::cell::{Cell, Channel};
use tidings_types::seam::millis;

use crate::cell_facts::is_link;
use crate::erasures::eraser::{Asker, Eraser};
use crate::error::EraseError;
use crate::rpcs::cells::{Erase, FlushLink, FlushTicketAnswers, HasMirrors, SharesCopies};

/// The cell that owns each partition, as far as it has answered.
type Owners = BTreeMap<u16, u16>;

/// What the cells have done so far.
#[derive(Default)]
struct Progress {
    sum: EraseInfo,
    /// A sentence for each cell or partition that has failed.
    failures: BTreeSet<String>,
    /// The unhandled events for which cells have refused the erasure.
    unhandled: Vec<String>,
    failed_cells: BTreeSet<u16>,
}

impl Eraser {
    pub(super) async fn run_in_cells(&self, cell: Cell) -> Result<EraseInfo, EraseError> {
        let mut progress = Progress::default();
        let mut cells = self.admin.node.other_cells().await.unwrap_or_else(|error| {
            progress.failures.insert(error.to_string());
            Vec::new()
        });
        cells.push(cell.number);
        let (owners, undelivered) = tokio::join!(
            self.find_owners(self.partitions(cell), &mut progress),
            self.deliver_ticket_answers(&cells)
        );
        progress.failures.extend(undelivered);
        let keys_of = |number: u16, is_owner: bool| -> Vec<String> {
            let owns = |key: &str| owners.get(&cell.partition_of(key.as_bytes())) == Some(&number);
            self.request.keys.iter().filter(|key| owns(key) == is_owner).cloned().collect()
        };
        self.erase_in(cells.iter().map(|&it| (it, keys_of(it, false))).collect(), &mut progress)
            .await;
        if !self.request.dry_run {
            self.flush(&cells, &mut progress).await;
            self.check_owners(&owners, &mut progress).await;
        }
        self.erase_in(owners.values().map(|&it| (it, keys_of(it, true))).collect(), &mut progress)
            .await;
        if !self.request.dry_run {
            let reached = if self.do_owners_share_copies(&owners).await {
                self.flush(&cells, &mut progress).await;
                // An owner answers only after it has stored the flushed copies.
                self.find_owners((0..cell.n_partitions).collect(), &mut progress).await;
                cells.iter().copied().filter(|cell| !progress.failed_cells.contains(cell)).collect()
            } else {
                self.cells_with_mirrors(&cells, &progress).await
            };
            let keys = reached.into_iter().map(|it| (it, keys_of(it, false))).collect();
            self.erase_in(keys, &mut progress).await;
            self.check_owners(&owners, &mut progress).await;
        }
        progress.finish(&self.request)
    }

    fn partitions(&self, cell: Cell) -> BTreeSet<u16> {
        self.request.keys.iter().map(|key| cell.partition_of(key.as_bytes())).collect()
    }

    async fn find_owners(&self, partitions: BTreeSet<u16>, progress: &mut Progress) -> Owners {
        let ask = |&it: &u16| self.call(Channel::Partition(it), &Barrier);
        let answers = join_all(partitions.iter().map(ask).collect::<Vec<_>>()).await;
        let mut owners = Owners::new();
        let mut silent = Vec::new();
        for (partition, answer) in partitions.into_iter().zip(answers) {
            match answer {
                Ok(owner) => drop(owners.insert(partition, owner)),
                Err(_) => silent.push(partition),
            }
        }
        if !silent.is_empty() {
            let silent = ranges_text(&silent);
            progress.failures.insert(format!("no owner answers for the partitions {silent}"));
        }
        owners
    }

    /// A partition that moves during the erasure can take a key to a cell that has finished.
    async fn check_owners(&self, before: &Owners, progress: &mut Progress) {
        for (partition, owner) in self.find_owners(before.keys().copied().collect(), progress).await
        {
            if before.get(&partition) != Some(&owner) {
                progress.failures.insert(format!("partition {partition} moved in the meantime"));
            }
        }
    }

    /// Returns a sentence for each cell whose answers to tickets may still be on their way.
    async fn deliver_ticket_answers(&self, cells: &[u16]) -> Vec<String> {
        if self.request.dry_run {
            return Vec::new();
        }
        let deliveries: Vec<_> =
            cells.iter().map(|&cell| self.deliver_ticket_answers_of(cell)).collect();
        join_all(deliveries).await.into_iter().flatten().collect()
    }

    async fn deliver_ticket_answers_of(&self, cell: u16) -> Option<String> {
        let is_delivered = if cell == self.admin.node.cell_number() {
            Ok(self.admin.cells().flush_ticket_answers().await)
        } else {
            self.call(Channel::Cell(cell), &FlushTicketAnswers).await
        };
        match is_delivered {
            Ok(true) => None,
            Ok(false) => Some(format!("cell {cell} could not deliver its answers to tickets")),
            Err(error) => Some(error.to_string()),
        }
    }

    async fn flush(&self, cells: &[u16], progress: &mut Progress) {
        let cells: Vec<_> =
            cells.iter().copied().filter(|it| !progress.failed_cells.contains(it)).collect();
        let flushes: Vec<_> = cells.iter().map(|&cell| self.flush_cell(cell)).collect();
        for (cell, result) in cells.into_iter().zip(join_all(flushes).await) {
            progress.failures.extend(match result {
                Ok(true) => None,
                Ok(false) => {
                    Some(format!("the broker has not accepted the events from cell {cell}"))
                }
                Err(error) => Some(error.to_string()),
            });
        }
    }

    async fn flush_cell(&self, cell: u16) -> Result<bool, CellError> {
        if cell == self.admin.node.cell_number() {
            return Ok(self.admin.cells().flush_link().await);
        }
        self.call(Channel::Cell(cell), &FlushLink).await
    }

    /// An owner that does not answer is too old for copies, or has failed the erasure anyway.
    async fn do_owners_share_copies(&self, owners: &Owners) -> bool {
        for &cell in BTreeSet::from_iter(owners.values()) {
            let shares_copies = if cell == self.admin.node.cell_number() {
                self.admin.cells().shares_copies().await
            } else {
                self.call(Channel::Cell(cell), &SharesCopies).await.unwrap_or(false)
            };
            if shares_copies {
                return true;
            }
        }
        false
    }

    /// A cell that does not answer counts too, so that its erasure reports the failure.
    async fn cells_with_mirrors(&self, cells: &[u16], progress: &Progress) -> Vec<u16> {
        let cells: Vec<_> =
            cells.iter().copied().filter(|it| !progress.failed_cells.contains(it)).collect();
        let calls: Vec<_> = cells.iter().map(|&cell| self.has_mirrors(cell)).collect();
        let answers = cells.into_iter().zip(join_all(calls).await);
        answers.filter_map(|(cell, has_mirrors)| has_mirrors.then_some(cell)).collect()
    }

    async fn has_mirrors(&self, cell: u16) -> bool {
        if cell == self.admin.node.cell_number() {
            return self.admin.cells().has_mirrors().await;
        }
        self.call(Channel::Cell(cell), &HasMirrors).await.unwrap_or(true)
    }

    /// Lets each cell erase its keys, all cells at once.
    async fn erase_in(&self, mut keys: BTreeMap<u16, Vec<String>>, progress: &mut Progress) {
        keys.retain(|_, keys| !keys.is_empty());
        let cells: Vec<_> = keys.keys().copied().collect();
        let erasures: Vec<_> =
            keys.into_iter().map(|(cell, keys)| self.erase_in_cell(cell, keys)).collect();
        for (cell, result) in cells.into_iter().zip(join_all(erasures).await) {
            match result {
                Ok(info) => progress.add(cell, info),
                Err(EraseError::Unhandled { places }) => {
                    progress.unhandled.push(format!("{places} in cell {cell}"));
                }
                Err(error) => {
                    progress.failed_cells.insert(cell);
                    progress.failures.insert(match error {
                        EraseError::Cells { failures } => failures,
                        error => format!("cell {cell}: {error}"),
                    });
                }
            }
        }
    }

    async fn erase_in_cell(&self, cell: u16, keys: Vec<String>) -> Result<EraseInfo, EraseError> {
        let mut request =
            EraseRequest { keys, this_cell: true, ..EraseRequest::clone(&self.request) };
        if cell == self.admin.node.cell_number() {
            let mut own = Self::new(Arc::clone(&self.admin), request, Asker::OtherCell).await?;
            own.n_searched = Arc::clone(&self.n_searched);
            return own.run_steps().await;
        }
        let mut audit = self.asker.audit();
        let mut n_counted = 0;
        loop {
            let rpc = Erase { request: request.clone(), audit: audit.take() };
            let answer = self.call(Channel::Cell(cell), &rpc).await;
            let answer =
                answer.map_err(|error| EraseError::Cells { failures: error.to_string() })?;
            let info = answer?;
            self.count_searched(info.searched.saturating_sub(n_counted) as usize);
            n_counted = info.searched;
            if info.cursor.is_none() {
                return Ok(info);
            }
            request.cursor = info.cursor;
        }
    }

    /// Tries twice, because an RPC is lost if its cell elects a leader meanwhile.
    async fn call<R: Rpc>(&self, channel: Channel, rpc: &R) -> Result<R::Reply, CellError> {
        let call = CellCall::repeatable(channel);
        if let Ok(reply) = self.admin.node.call_cell(call, rpc).await {
            return Ok(reply);
        }
        self.admin.node.call_cell(call, rpc).await
    }

    /// What the channels of the cells still have of the keys, and until when.
    pub(super) async fn copies_in_channels(
        &self,
        cell: Cell,
        topics: &[String],
    ) -> Vec<BrokerCopyInfo> {
        let Some(bridge) = self.admin.reports.node().bridges.into_values().find(is_link) else {
            return Vec::new();
        };
        let shared = topics.iter().filter(|topic| self.admin.node.is_shared_topic(topic));
        let topic = shared.map(String::as_str).collect::<Vec<_>>().join(", ");
        let partitions = Vec::from_iter(self.partitions(cell));
        let mut places = vec![(
            vec![Channel::Cell(cell.number)],
            "the channels of the cells".to_owned(),
            "replies, events for read models, states that another cell has read, and the keys of erasures in all cells",
        )];
        if !topic.is_empty() {
            places.push((
                partitions.iter().copied().map(Channel::Partition).collect(),
                format!("the channels of the partitions {}", ranges_text(&partitions)),
                "packs with the events of the keys, and reads and edits of their states",
            ));
            places.push((
                vec![Channel::Moves(cell.number)],
                "the channels of moves".to_owned(),
                "the states and events of the keys, if their partitions have moved",
            ));
        }
        let mut copies = Vec::new();
        for (channels, place, contents) in places {
            copies.push(BrokerCopyInfo {
                topic: topic.clone(),
                url: bridge.url.clone(),
                remote: format!("{place} of {}", bridge.remote),
                is_source: false,
                contents: Some(contents.to_owned()),
                kept_until: self.kept_until(&channels).await,
            });
        }
        copies
    }

    /// When the broker may delete all that these channels have now. `None` if it has no limit, or does not tell.
    async fn kept_until(&self, channels: &[Channel]) -> Option<String> {
        let link = self.admin.node.cell_link()?;
        let extents: Vec<_> = channels.iter().map(|&it| link.broker().extent(it)).collect();
        let retentions = join_all(extents).await.into_iter().map(|it| it.ok()?.retention);
        let longest = retentions.collect::<Option<Vec<_>>>()?.into_iter().max()?;
        Some(time_text(self.admin.node.wall_ms().saturating_add(millis(longest))))
    }
}

impl Progress {
    fn add(&mut self, cell: u16, mut info: EraseInfo) {
        info.cells.extend(info.id.map(|id| CellErasureInfo { cell, id }));
        self.sum.add(info);
    }

    fn finish(self, request: &EraseRequest) -> Result<EraseInfo, EraseError> {
        let Self { sum, mut failures, unhandled, .. } = self;
        let refusal =
            (!unhandled.is_empty()).then(|| EraseError::Unhandled { places: unhandled.join(", ") });
        if failures.is_empty() {
            return refusal.map_or(Ok(EraseInfo { keys: request.keys.len() as u64, ..sum }), Err);
        }
        failures.extend(refusal.map(|it| it.to_string()));
        Err(EraseError::Cells { failures: Vec::from_iter(failures).join("; ") })
    }
}
