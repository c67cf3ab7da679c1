//! Admission: which proposals a leader takes while disks are full, stores cannot flush fast enough, or memory is low.
//!
//! Only the proposals that need the missing resource wait, so the commands that free it always pass.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_log::DiskSpace;
use tidings_types::cron::ScheduleChange;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::Acks;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions};
use tidings_types::layout::merged_transaction::MergedTransaction;
use tidings_types::layout::records::Records;
use tidings_types::layout::transaction::Transaction;
use tidings_types::layout::transfer::MoveCommand;
use tidings_types::limits::{LOW_MEMORY_BYTES_PER_SECOND, STORE_BUFFER_BYTES_MAX};

use crate::disk_health::BufferLevel;
use crate::interface::Proposal;
use crate::options::LAST_LOG_BYTES;

/// The fraction of the buffer's size that each writer may add while the buffer is high.
const ALLOWANCE_FRACTION: usize = 32;
/// The approximate memory that an entry takes in a buffer besides its key, its name and its value.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// The disk space that a proposal needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// It adds data that stays.
    Growth,
    /// It adds a dead letter, which also lets its group go on. The state machine decides whether there is capacity.
    DeadLetter,
    /// It lets groups go on, so that retention can delete their events.
    Delivery,
    /// It lets processes start and join their groups.
    Control,
    /// It frees space, or must come before a command that frees space.
    Relief,
}

/// Whether a proposal may use a log that can take `n_left` bytes without a new segment.
pub(crate) fn has_disk_space(proposal: &Proposal, space: DiskSpace, n_left: u64) -> bool {
    space == DiskSpace::Available
        || match need(proposal) {
            Need::Growth => false,
            Need::Delivery | Need::DeadLetter => space == DiskSpace::PublishPaused,
            Need::Control => space == DiskSpace::PublishPaused || n_left > LAST_LOG_BYTES,
            Need::Relief => true,
        }
}

/// Whether the proposal is a command that adds rows or events.
pub(crate) fn is_growing_command(proposal: &Proposal) -> bool {
    proposal.kind == SectionKind::Command
        && matches!(need(proposal), Need::Growth | Need::DeadLetter)
}

fn need(proposal: &Proposal) -> Need {
    let is_removal = |it: &KeyTransaction| {
        it.events.is_empty() && it.write.as_ref().is_some_and(|write| write.row.is_empty())
    };
    match proposal.kind {
        SectionKind::Records => Need::Growth,
        SectionKind::Acks | SectionKind::Transaction | SectionKind::MergedTransaction => {
            Need::Delivery
        }
        // The dispatcher proposes no larger row on a full disk.
        SectionKind::KeyTransactions => match KeyTransactions::parse(proposal.body.clone()) {
            Ok(section) if section.transactions.iter().all(is_removal) => Need::Relief,
            _ => Need::Delivery,
        },
        SectionKind::Command => {
            Command::parse(&proposal.body).map_or(Need::Control, |it| need_of(&it))
        }
    }
}

fn need_of(command: &Command) -> Need {
    match command {
        Command::AddDeadLetter { .. } => Need::DeadLetter,
        // A full disk is a reason to move partitions away.
        Command::Cell(CellCommand::Move(command)) => match **command {
            MoveCommand::Import { .. } => Need::Growth,
            MoveCommand::Abort | MoveCommand::DropImport { .. } | MoveCommand::Clean { .. } => {
                Need::Relief
            }
            _ => Need::Control,
        },
        Command::Schedule { .. }
        | Command::AppendFromSource { .. }
        | Command::EditDeadLetter { .. }
        | Command::Redrive { .. } => Need::Growth,
        Command::RemoveScheduled { released, .. } if !released.is_empty() => Need::Delivery,
        Command::FireTimers { .. }
        | Command::RecordStep(_)
        | Command::ChangeCron(ScheduleChange::Tick { .. })
        | Command::ExpireTickets { .. }
        | Command::DeliverAnswers { .. }
        | Command::LoadAsks { .. }
        | Command::SendRequests { .. } => Need::Delivery,
        Command::Checkpoint
        | Command::CreateAuditTopic
        | Command::AppendAudit { .. }
        | Command::Trim { .. }
        | Command::Purge { .. }
        | Command::SetRetention { .. }
        | Command::RemoveTopic { .. }
        | Command::ChangeCron(ScheduleChange::Remove { .. })
        | Command::RemoveScheduled { .. }
        | Command::ChangeCredential { .. }
        | Command::SetPaused { .. }
        | Command::SetStateLimit { .. }
        | Command::SetDeadLetterQuota { .. }
        | Command::LeaveGroup { .. }
        | Command::CloseInstance { .. }
        | Command::RemoveGroup { .. }
        | Command::Unsubscribe { .. }
        | Command::Seek { .. }
        | Command::ResetState { .. }
        | Command::Cancel(_)
        | Command::SkipEvents { .. }
        | Command::GiveUpEvents { .. }
        | Command::Erase { .. }
        | Command::DiscardAsks { .. }
        | Command::DiscardJournals { .. }
        | Command::DiscardDeadLetters { .. } => Need::Relief,
        _ => Need::Control,
    }
}

/// Slows down the proposals that add data, while a node is low on memory.
///
/// It does not stop them, because a service in the node's process may hold the memory, and would then stop the cluster
/// for good.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// The time until which the admitted bytes have used up the rate.
    busy_until: Duration,
}

impl Throttle {
    /// How far ahead of the rate proposals may be, so that small ones can share a log entry.
    const BURST: Duration = Duration::from_millis(100);

    pub(crate) fn admit(&mut self, proposal: &Proposal, now: Duration) -> bool {
        if need(proposal) != Need::Growth {
            return true;
        }
        if self.busy_until > now + Self::BURST {
            return false;
        }
        let n_bytes = u32::try_from(proposal.body.len()).expect("a proposal fits into an entry");
        let cost = Duration::from_secs(1) * n_bytes / LOW_MEMORY_BYTES_PER_SECOND;
        self.busy_until = self.busy_until.max(now) + cost;
        true
    }
}

/// The party that waits if it writes many rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    Group(GroupId),
    /// The publishers that schedule events of a topic.
    Topic(TopicId),
    /// The leader, which removes due and cancelled events of all topics.
    Releaser,
    /// The leader, which stores and deletes the rows of partitions that move.
    Mover,
    /// The cell link, whose notes carry other cells' replies.
    CellLink,
    /// The leader, which loads spilled asks, so that others spill in their place.
    AskLoader,
}

/// Shares the write buffers of the stores among the writers of rows.
#[derive(Debug)]
pub(crate) struct BufferQuotas {
    allowance_bytes: usize,
    /// The bytes of each writer since the buffers were last low.
    written: BTreeMap<Writer, usize>,
}

impl BufferQuotas {
    pub(crate) fn new(buffer_bytes_max: usize) -> Self {
        // The buffer that is high may belong to a follower with the smallest store.
        let allowance_bytes = buffer_bytes_max.min(STORE_BUFFER_BYTES_MAX) / ALLOWANCE_FRACTION;
        Self { allowance_bytes, written: BTreeMap::new() }
    }

    /// Whether a proposal may pass now. Once a group has to wait, all its outcomes wait, which keeps their order.
    pub(crate) fn admit(&mut self, proposal: &Proposal, level: BufferLevel) -> bool {
        if level == BufferLevel::Low {
            self.written.clear();
            return true;
        }
        let Some((writer, has_rows)) = writer_of(proposal) else { return true };
        if !has_rows && !self.written.contains_key(&writer) {
            return true;
        }
        let n_bytes = self.written.entry(writer).or_default();
        let is_admitted = level == BufferLevel::High && *n_bytes < self.allowance_bytes;
        *n_bytes += if is_admitted && has_rows { buffered_bytes(proposal) } else { 0 };
        is_admitted
    }
}

/// The approximate bytes that a proposal adds to a buffer. Small entries take many times their size in the log, because
/// each of them repeats its key there.
fn buffered_bytes(proposal: &Proposal) -> usize {
    let of_entries = |transaction: &KeyTransaction| {
        let changes = transaction.write.iter().flat_map(|write| &write.entries);
        let maps = changes.flat_map(|change| change.writes.maps.values());
        let n_writes: usize = maps.map(|of_map| of_map.entries.len()).sum();
        n_writes * (ENTRY_OVERHEAD_BYTES + transaction.key.len())
    };
    let mut n_bytes = proposal.body.len();
    if proposal.kind == SectionKind::KeyTransactions
        && let Ok(section) = KeyTransactions::parse(proposal.body.clone())
    {
        n_bytes += section.transactions.iter().map(of_entries).sum::<usize>();
    }
    n_bytes
}

/// The writer of a proposal, and whether it writes rows. Deleting a whole table takes no capacity in the buffer.
fn writer_of(proposal: &Proposal) -> Option<(Writer, bool)> {
    let body = proposal.body.clone();
    let (group, has_rows) = match proposal.kind {
        SectionKind::Records => return None,
        SectionKind::Acks => (Acks::parse(body).ok()?.group, false),
        SectionKind::Transaction => {
            let transaction = Transaction::parse(body).ok()?;
            let sections = transaction.records().ok()?;
            (transaction.group, sections.iter().any(|it| it.is_scheduled() || it.is_reply()))
        }
        SectionKind::KeyTransactions => (KeyTransactions::parse(body).ok()?.group, true),
        SectionKind::MergedTransaction => {
            let transaction = MergedTransaction::parse(body).ok()?;
            (transaction.group, !transaction.writes.is_empty())
        }
        SectionKind::Command => match Command::parse(&body).ok()? {
            Command::Schedule { records } => {
                return Some((Writer::Topic(Records::parse(records.body).ok()?.topic), true));
            }
            Command::AppendFromSource { sections, .. } => {
                let mut sections = sections.into_iter().flat_map(|it| Records::parse(it.body));
                return Some((Writer::Topic(sections.find(Records::is_scheduled)?.topic), true));
            }
            Command::Cell(CellCommand::Receive(received)) if !received.notes.is_empty() => {
                return Some((Writer::CellLink, true));
            }
            Command::RemoveScheduled { .. } => return Some((Writer::Releaser, true)),
            Command::LoadAsks { .. } => return Some((Writer::AskLoader, true)),
            Command::Cell(CellCommand::Move(command)) => {
                let is_bulk =
                    matches!(*command, MoveCommand::Import { .. } | MoveCommand::Clean { .. });
                return is_bulk.then_some((Writer::Mover, true));
            }
            Command::AddDeadLetter { dead_letter, .. } => (dead_letter.group, true),
            // Even a small result becomes a row when its job finishes.
            Command::RecordStep(record) => (record.group, true),
            Command::FireTimers { group, .. }
            | Command::DiscardJournals { group, .. }
            | Command::Redrive { group, .. }
            | Command::EditDeadLetter { group, .. }
            | Command::DiscardDeadLetters { group, .. } => (group, true),
            _ => return None,
        },
    };
    Some((Writer::Group(group), has_rows))
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{Incarnation, NodeId, Token};
    use tidings_types::layout::command::{CredentialChange, ReplayEmits};
    use tidings_types::layout::entries::EntryWrites;
    use tidings_types::layout::entry_change::{EntryChange, EntryTotals};
    use tidings_types::layout::key_transactions::RowWrite;
    use tidings_types::name::CredentialName;
    use tidings_types::offset::{GroupEpoch, LogIndex};

    use super::*;

    fn proposal(kind: SectionKind, body: Vec<u8>) -> Proposal {
        Proposal { token: Token::new(1), kind, body: body.into(), may_wait: false }
    }

    fn row(group: u32, n_bytes: usize) -> Proposal {
        row_with(group, n_bytes, None)
    }

    fn row_with(group: u32, n_bytes: usize, entries: Option<Box<EntryChange>>) -> Proposal {
        let write = Some(RowWrite {
            old_bytes: 9,
            old_timers: vec![],
            row: vec![0; n_bytes].into(),
            entries,
        });
        let transactions =
            vec![KeyTransaction { key: "k".into(), events: vec![], write, emitted: vec![] }];
        let section =
            KeyTransactions { group: GroupId::new(group), epoch: GroupEpoch::FIRST, transactions };
        proposal(SectionKind::KeyTransactions, section.encode().into())
    }

    #[test]
    fn full_disk_refuses_events_first_and_never_the_way_out() {
        let admitted = |proposal: Proposal| {
            [DiskSpace::PublishPaused, DiskSpace::DeliveryPaused]
                .map(|it| has_disk_space(&proposal, it, 0))
        };
        assert_eq!(admitted(proposal(SectionKind::Records, vec![1])), [false, false]);
        assert_eq!(admitted(proposal(SectionKind::Acks, vec![1])), [true, false]);
        assert_eq!((admitted(row(1, 9)), admitted(row(1, 0))), ([true, false], [true, true]));
        let group = GroupId::new(1);
        let read_at = LogIndex::ZERO;
        let name = CredentialName::new("ledger").unwrap();
        for command in [
            Command::ChangeCredential { name, change: CredentialChange::Revoke },
            Command::SetPaused { group, is_paused: true },
            Command::LeaveGroup { group, node: NodeId::new(1), incarnation: Incarnation::new(1) },
            Command::RemoveGroup { group },
            Command::ResetState { group, emits: ReplayEmits::Once },
            Command::DiscardDeadLetters { group, read_at, dead_letters: vec![] },
            Command::Purge { index: read_at },
        ] {
            assert_eq!(admitted(proposal(SectionKind::Command, command.encode())), [true, true]);
        }
    }

    #[test]
    fn low_memory_slows_down_events_and_lets_outcomes_pass() {
        let events = proposal(SectionKind::Records, vec![0; 10_000]);
        let mut throttle = Throttle::default();
        let mut n_bytes = 0;
        for now in (0..10_000).map(Duration::from_millis) {
            n_bytes += if throttle.admit(&events, now) { 10_000 } else { 0 };
            assert!(throttle.admit(&row(1, 9), now));
        }
        assert_eq!(n_bytes / LOW_MEMORY_BYTES_PER_SECOND, 10);
    }

    #[test]
    fn small_entries_count_with_their_size_in_the_buffer() {
        let mut writes = EntryWrites::default();
        (0..10).for_each(|name| writes.set("m", name.to_string(), None));
        let totals = EntryTotals::default();
        let change = EntryChange { before: totals, after: totals, writes };
        let proposal = row_with(1, 9, Some(Box::new(change)));
        assert!(proposal.body.len() < 200);
        let mut quotas = BufferQuotas::new(ALLOWANCE_FRACTION * 1_000);
        assert!(quotas.admit(&proposal, BufferLevel::High));
        assert!(!quotas.admit(&proposal, BufferLevel::High));
    }

    #[test]
    fn high_buffer_stops_only_the_writer_of_many_rows() {
        let mut quotas = BufferQuotas::new(ALLOWANCE_FRACTION * 1_000);
        let admitted = [(1, 1_000), (1, 9), (2, 9), (2, 9)]
            .map(|(group, n_bytes)| quotas.admit(&row(group, n_bytes), BufferLevel::High));
        assert_eq!(admitted, [true, false, true, true]);
        assert!(!quotas.admit(&row(2, 9), BufferLevel::Critical));
        assert!(quotas.admit(&proposal(SectionKind::Records, vec![1]), BufferLevel::Critical));
        assert!(quotas.admit(&row(1, 9), BufferLevel::Low));
        assert!(quotas.admit(&row(1, 9), BufferLevel::High));
    }
}
