//! A cluster as its link sees it: reads are late or fail, and commands are late, lost, or applied without a result.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tidings_cells::host::{Host, HostError, Query};
use tidings_log::Block;
use tidings_store::{Page, Read};
use tidings_types::effect::CommandReply;
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table};
use tokio::sync::{oneshot, watch};

use crate::cells::cell_log::CellLog;
use crate::cells::cluster::CommandResult;
use crate::cells::world::{CellParts, Sim};

/// The longest time from the start of a command to its proposal.
const COMMAND_DELAY_MAX_MS: u64 = 4_000;

/// The node that has led a cell in one term.
pub(super) struct SimHost {
    pub(super) sim: Sim,
    pub(super) cell: u16,
    pub(super) term: u64,
    pub(super) changes: watch::Receiver<()>,
}

/// What happens to a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Applied,
    Slow,
    Lost,
    /// Its link hears of a failure, and the command is proposed at any later time.
    Unknown,
}

fn unavailable() -> HostError {
    HostError::Unavailable("the node does not answer".to_owned())
}

impl SimHost {
    fn has_fault(&self) -> bool {
        let env = &mut self.sim.world().env;
        env.count_request();
        env.rng.percent(env.faults.host_percent)
    }

    /// Whether the node runs, and learns of new entries.
    fn is_connected(&self) -> bool {
        self.sim.with_cell(self.cell, |CellParts { cluster, .. }| {
            cluster.is_up()
                && cluster.leaders.get(&self.term).is_some_and(|it| it.cut_off.is_none())
        })
    }

    /// Reads what the node has applied. The result can be old by the time that it is returned.
    async fn read<T>(&self, read: impl FnOnce(&CellLog, bool) -> T) -> Result<T, HostError> {
        let is_faulty = self.has_fault();
        let result = self.sim.with_cell(self.cell, |CellParts { cluster, env, .. }| {
            let leader = cluster.leaders.get(&self.term)?;
            if is_faulty && env.rng.percent(20) {
                env.stats.failed_reads += 1;
                return None;
            }
            Some(read(leader.cut_off.as_ref().unwrap_or(&cluster.log), env.rng.percent(30)))
        });
        self.sim.pause(0, if is_faulty { 100 } else { 1 }).await;
        result.ok_or_else(unavailable)
    }
}

impl Host for SimHost {
    fn inspect(&self, query: Query) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(self.read(|log, _| query(&log.state)))
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            let is_connected = self.is_connected();
            self.sim.pause(1, 2).await;
            is_connected.then_some(()).ok_or_else(unavailable)
        })
    }

    fn run(&self, command: Command) -> BoxFuture<'_, Result<CommandReply, HostError>> {
        Box::pin(async move {
            let is_faulty = self.has_fault();
            let (result, applied) = oneshot::channel();
            let fate = self.sim.with_cell(self.cell, |CellParts { cluster, env, .. }| {
                let faults = [Fate::Slow, Fate::Lost, Fate::Unknown];
                let fate = match cluster.leaders.get(&self.term) {
                    None => Fate::Lost,
                    Some(leader) if leader.cut_off.is_some() => Fate::Unknown,
                    Some(_) => env.rng.pick(&faults).filter(|_| is_faulty).unwrap_or(Fate::Applied),
                };
                env.stats.lost_commands += u64::from(fate == Fate::Lost);
                if fate != Fate::Lost {
                    let sim = self.sim.clone();
                    self.sim.spawn(propose(sim, self.cell, cluster.life, command, fate, result));
                }
                fate
            });
            if matches!(fate, Fate::Lost | Fate::Unknown) {
                self.sim.pause(1, 1_000).await;
                return Err(unavailable());
            }
            let result = applied.await.ok().filter(|_| self.is_connected());
            Ok(result.ok_or_else(unavailable)??)
        })
    }

    fn read_events(
        &self,
        topic: TopicId,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Block>, HostError>> {
        Box::pin(self.read(move |log, is_short| {
            let mut n_bytes = 0;
            let fits = |block: &&Block| {
                let fits = n_bytes < if is_short { 1 } else { bytes_max.max(1) };
                n_bytes += block.records.n_bytes();
                fits
            };
            log.blocks_from(topic, from).iter().take_while(fits).cloned().collect()
        }))
    }

    fn read_rows(
        &self,
        table: Table,
        keys: KeyRange,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Read<Page>, HostError>> {
        Box::pin(self.read(move |log, is_short| {
            // So the few rows of a run take several pages, like many large rows.
            let bytes_max = if is_short { bytes_max.min(100) } else { bytes_max };
            Read {
                applied: log.state.applied(),
                value: log.scan(table, &keys, n_rows_max, bytes_max),
            }
        }))
    }

    fn get_rows(
        &self,
        table: Table,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Option<Bytes>>, HostError>> {
        Box::pin(self.read(move |log, _| keys.iter().map(|key| log.get(table, key)).collect()))
    }

    fn spare_bytes(&self) -> u64 {
        1 << 40
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }

    /// The call is a key, which its owner returns.
    fn answer(&self, call: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let owns = self.read(|log, _| {
                log.state.cells().ownership().is_some_and(|it| it.check_key(&call).is_ok())
            });
            (owns.await == Ok(true)).then_some(call)
        })
    }

    fn wall_ms(&self) -> u64 {
        self.sim.world().env.wall_ms()
    }
}

/// Takes a command to the leader of its time, unless the cluster is lost before.
async fn propose(
    sim: Sim,
    cell: u16,
    life: u64,
    command: Command,
    fate: Fate,
    result: oneshot::Sender<CommandResult>,
) {
    if fate != Fate::Applied {
        let is_late = sim.world().env.rng.percent(30);
        sim.world().env.stats.late_commands += u64::from(is_late);
        if is_late { sim.pause(1_000, COMMAND_DELAY_MAX_MS).await } else { sim.pause(0, 50).await }
    }
    let applied = sim.with_cell(cell, |CellParts { cluster, env, .. }| {
        (cluster.life == life).then(|| cluster.propose(command.into(), env))
    });
    let Some(applied) = applied else { return };
    let Ok(reply) = applied.await else { return };
    let stats = &mut sim.world().env.stats;
    stats.refused_commands += u64::from(reply.is_err());
    stats.lost_results += u64::from(reply.is_ok() && fate == Fate::Unknown);
    _ = result.send(reply);
}
