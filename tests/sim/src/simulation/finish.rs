//! The end of a run: waits until all work is done, then reads every node's log into the history.

use bytes::Bytes;
use tidings_checker::history::HistoryEvent;
use tidings_core::Leader;
use tidings_log::Block;
use tidings_node_core::task::journals::read_step;
use tidings_replica::Replica;
use tidings_state_machine::GroupView;
use tidings_store::StoreError;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::records::Records;
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table};

use crate::check::jobs::check_step_rows;
use crate::event_queue::SimEvent;
use crate::node::{Node, Store};
use crate::payload;
use crate::simulation::instances::CLOSING_US;
use crate::simulation::{DRAIN_US, MS, Simulation};
use crate::workers::GroupEvent;

/// Bytes per read of a node's log.
const READ_BYTES: usize = 64 * 1024;

impl Simulation {
    /// Ends the run if all work is done. Otherwise checks again later, up to a time limit.
    pub(crate) fn check_finished(&mut self) {
        let is_closing = self.instances.is_closing;
        if !is_closing && !self.plan.deploys_late() {
            self.forget_unhandled_type();
        }
        let unfinished = if self.may_fork { self.unsettled_fork() } else { self.unfinished() };
        // At the lowest rate limit, or with memory for one event at a time, the backlog of a busy run takes longer than
        // any recovery.
        let workload = &self.plan.workload;
        let is_slowed = workload.limit.rate.is_some() || workload.payload_bytes == 1;
        let drain_us = if is_slowed { 2 * DRAIN_US } else { DRAIN_US };
        // After a shortage, the work is finished twice: before and after the disks get their space back.
        let drain_us = if self.plan.shortage.is_some() { 2 * drain_us } else { drain_us };
        let drain_us = drain_us + if is_closing { CLOSING_US } else { 0 };
        match unfinished {
            None if self.may_fork => {
                let has_leader = self.nodes.iter().any(Node::leads);
                self.stats.stalls += u64::from(!has_leader);
                self.is_done = true;
            }
            None if self.plan.closes_instances && !is_closing => {
                self.close_all_instances();
                self.after(100 * MS, SimEvent::CheckFinished);
            }
            None => self.finish(),
            Some(why) if self.now_us > self.plan.load_us + drain_us => {
                self.fail(format!("{} s after the last fault, {why}", drain_us / 1_000_000));
            }
            Some(_) => self.after(100 * MS, SimEvent::CheckFinished),
        }
    }

    /// Describes work that is not done yet.
    fn unfinished(&mut self) -> Option<String> {
        if self.stores().into_iter().any(|at| self.node(at).has_bit_rot) {
            let is_late = self.now_us > self.plan.load_us + DRAIN_US;
            return if is_late {
                self.unhealed()
            } else {
                Some("a node has not healed".to_owned())
            };
        }
        let stores = self.stores();
        let leaders: Vec<usize> =
            stores.iter().copied().filter(|at| self.node(*at).leads()).collect();
        let [leader] = *leaders.as_slice() else {
            let replicas: String = stores.iter().map(|at| self.describe_replica(*at)).collect();
            return Some(format!("{} replicas lead{replicas}", leaders.len()));
        };
        if let Some(alarm) = self.false_stall() {
            return Some(alarm);
        }
        if let Some(backlog) = self.unworked_backlog(leader) {
            return Some(backlog);
        }
        if !self.admin.is_idle() {
            return Some("a command has no reply".to_owned());
        }
        for at in 0..self.nodes.len() {
            let running = self.node(at).running.as_ref();
            let is_searching = running.is_none_or(|it| it.process.leader() == Leader::Unknown);
            if is_searching && !self.node(at).is_gone {
                return Some(format!("{} has not found the leader", self.id(at)));
            }
        }
        if self.stats.acked < self.plan.acknowledged_min {
            // Too few acknowledged calls prove little, for example because there was no leader.
            self.after(0, SimEvent::Call);
            return Some(format!("{} calls were acknowledged", self.stats.acked));
        }
        if !self.has_final_calls {
            return self.make_final_calls();
        }
        if self.calls.n_open() > 0 {
            return Some(format!("{} calls have no result", self.calls.n_open()));
        }
        if let Some(call) =
            self.final_calls.iter().copied().find(|call| !self.calls.is_stored(*call))
        {
            // A disk fault that was injected earlier can still end a process now.
            self.make_final_calls();
            return Some(format!("call {call} was not stored, although all faults have ended"));
        }
        let status = self.status(leader)?;
        for at in stores {
            let Some(other) = self.status(at) else { continue };
            if !self.node(at).store().is_some_and(Store::is_written) {
                return Some(format!("{} is writing", self.id(at)));
            }
            if other.applied != status.last_index || other.term != status.term {
                return Some(format!("{} is behind the leader: {other:?}", self.id(at)));
            }
        }
        let waiting = self.unpublished().or_else(|| self.unfired()).or_else(|| self.unwiped());
        let waiting = waiting.or_else(|| self.asking.model.unfinished());
        let waiting = waiting.or_else(|| self.undeployed(leader));
        let waiting = waiting.or_else(|| self.undelivered(leader));
        let waiting = waiting.or_else(|| self.unrepaired_archive());
        waiting.or_else(|| self.unswept(leader)).or_else(|| self.unclosed(leader))
    }

    /// A line with the facts that decide an election.
    pub(crate) fn describe_replica(&self, at: usize) -> String {
        let id = self.id(at);
        let Some(replica) = self.node(at).replica() else { return format!("\n{id} does not run") };
        let status = replica.status();
        let members = replica.members();
        let awaited = replica.awaited();
        format!("\n{id}: {status:?}, members {members:?}, awaits {awaited:?}")
    }

    /// Publishes to each topic at each node. All of these events must be stored.
    fn make_final_calls(&mut self) -> Option<String> {
        self.has_final_calls = true;
        self.final_calls.clear();
        let topics = self.admin.topics().to_vec();
        for at in 0..self.nodes.len() {
            for topic in &topics {
                if self.node(at).running.is_some() {
                    let call = self.publish(at, *topic, 1);
                    self.has_final_calls &= call.is_some();
                    self.final_calls.extend(call);
                }
            }
            self.run_process(at);
        }
        Some("the final calls are in flight".to_owned())
    }

    /// Describes the lag of a group, if there is one.
    pub(crate) fn undelivered(&self, leader: usize) -> Option<String> {
        let replica = self.node(leader).replica()?;
        if self.plan.is_served() {
            for group in replica.state().groups().all() {
                for subscription in &group.subscriptions {
                    if subscription.lag > 0 {
                        return Some(self.lag_text(
                            leader,
                            group.id,
                            &format!("{subscription:?}, members {:?}", group.members),
                        ));
                    }
                }
                if group.n_redriven > 0 {
                    return Some(format!("{} has redriven events", group.name));
                }
            }
        }
        None
    }

    /// Describes where the unsettled events of a group are.
    fn lag_text(&self, leader: usize, group: GroupId, subscription: &str) -> String {
        let running = self.node(leader).running.as_ref();
        let seen = running.and_then(|running| running.process.as_node()?.observe(group));
        let mut text = format!("{group} lags: {subscription}, on the leader {seen:?}");
        for (at, node) in self.nodes.iter().enumerate() {
            let Some(running) = &node.running else { continue };
            let may_start = self.mono(at) < running.member_lease_end;
            let workers = running.workers.iter().filter(|(key, _)| key.group == group);
            let held: Vec<_> = workers
                .map(|(_, worker)| {
                    (worker.is_up, worker.batches.running().is_some(), worker.batches.is_idle())
                })
                .collect();
            text += &format!("; {:?} may start {may_start}", running.process.leader());
            text += &format!(", workers (up, running, idle) {held:?}");
        }
        text
    }

    fn finish(&mut self) {
        for at in self.stores() {
            self.record_status(at);
            self.record_state(at);
            self.check_all_wiped(at);
            self.require(self.check_jobs_ended(at));
            if let Some(error) = self.compare_rows(at) {
                self.fail(format!("{} cannot read its rows: {error}", self.id(at)));
            }
            for topic in self.admin.topics().to_vec() {
                self.read_topic(at, topic);
            }
            if self.plan.is_stateful {
                self.read_topic(at, TopicId::new(self.plan.timer_topic()));
                self.check_rows(at);
                self.require(self.check_asks_are_gone(at));
            }
        }
        if self.plan.deploys_late() {
            let checked = self.check_caught_up();
            self.require(checked);
        }
        self.record(HistoryEvent::End);
        self.is_done = true;
    }

    /// Checks that a replica has steps only in its dead letters and its history, once all events are settled.
    fn check_jobs_ended(&self, at: usize) -> Result<(), String> {
        let replica = self.node(at).replica().filter(|_| self.plan.workload.job_percent > 0);
        let Some(replica) = replica else { return Ok(()) };
        let loads = replica.state().steps().loads();
        if !loads.is_empty() {
            return Err(format!(
                "I51: all events are settled, and {} keeps {loads:?}",
                self.id(at)
            ));
        }
        for group in replica.state().groups().all() {
            for row in dead_letters(replica, &group).map_err(|why| why.to_string())? {
                let event = GroupEvent { group: group.id, topic: row.topic, offset: row.offset };
                let mut steps = Vec::new();
                if let Some(journal) = &row.journal {
                    for number in 0..journal.outlines().len() as u16 {
                        let read = read_step(replica.store(), group.id, row.topic, journal, number);
                        steps.extend(read.map_err(|why| why.to_string())?);
                    }
                }
                self.jobs.check_dead_letter(event, &steps)?;
            }
            let table = Table::Steps(group.id);
            let page = replica.store().scan(table, &KeyRange::ALL, usize::MAX, usize::MAX);
            let rows = page.map_err(|why| why.to_string())?.value.rows;
            check_step_rows(rows, replica.state().steps().disk_bytes(group.id))
                .map_err(|what| format!("I51: {} has {what}", self.id(at)))?;
        }
        Ok(())
    }

    /// Checks that stores with the same last write have the same rows. Returns why the rows cannot be read.
    pub(crate) fn compare_rows(&mut self, at: usize) -> Option<StoreError> {
        let rows = &self.node(at).store()?.rows;
        let page = match rows.export(Bytes::new(), usize::MAX) {
            Ok(page) => page,
            Err(error) => return Some(error),
        };
        if let Some(next) = page.next() {
            // A page also ends early after a failed sync, because the store then reads nothing more from its file.
            let is_unreadable = self.node(at).has_bit_rot || rows.export(next, usize::MAX).is_err();
            assert!(is_unreadable, "the rows of a run fit into one page");
            return Some(StoreError::Corrupted {
                why: "only its first rows can be read".to_owned(),
            });
        }
        let index = page.last_write.index.get();
        let compared = self.agreement.rows(self.id(at), index, page.rows);
        self.stats.row_checks += u64::from(index > 0 && compared == Ok(true));
        self.require(compared.map(drop));
        None
    }

    /// Adds digest, ack floors and dead letters of a node to the history.
    fn record_state(&mut self, at: usize) {
        let node = self.id(at).get();
        let Some(replica) = self.node(at).replica() else { return };
        let state = replica.state();
        let is_leader = self.node(at).leads();
        let index = state.applied().get();
        let digest = state.digest();
        let mut seen = vec![HistoryEvent::Digest { node, index, digest }];
        for group in state.groups().all().collect::<Vec<_>>() {
            let id = group.id.get();
            for subscription in &group.subscriptions {
                let topic = subscription.topic.get();
                let floor = subscription.floor.get();
                seen.push(HistoryEvent::Floor { node, group: id, topic, floor });
            }
            match dead_letters(replica, &group) {
                Ok(rows) if is_leader => seen.extend(rows.iter().map(|row| dead_letter(id, row))),
                Ok(_) => {}
                Err(why) => {
                    return self.fail(format!("n{node}, dead letters of {}: {why}", group.name));
                }
            }
        }
        let agrees = self.agreement.state(self.id(at), index, digest);
        self.require(agrees);
        let is_dead_letter = |seen: &&HistoryEvent| matches!(seen, HistoryEvent::DeadLetter { .. });
        self.stats.dead_letters += seen.iter().filter(is_dead_letter).count() as u64;
        seen.into_iter().for_each(|seen| self.record(seen));
    }

    /// Adds all retained events of a topic in a node's log to the history.
    fn read_topic(&mut self, at: usize, topic: TopicId) {
        let node = self.id(at).get();
        let Some(replica) = self.node(at).replica() else { return };
        let Some(view) = replica.state().topic(topic) else { return };
        let reader = replica.reader();
        let mut from = view.start;
        while from < view.end {
            let blocks = match reader.read(topic, from, READ_BYTES) {
                Ok(blocks) if !blocks.is_empty() => blocks,
                Ok(_) => return self.fail(format!("n{node} has no event of {topic} at {from}")),
                Err(error) => return self.fail(format!("n{node} cannot read {topic}: {error}")),
            };
            for block in &blocks {
                self.record_block(node, block, from);
                from = from.max(block.offset_range.first.plus(block.offset_range.n_events.into()));
            }
        }
        let start = view.start.get();
        let end = view.end.get();
        self.record(HistoryEvent::ReadThrough { node, topic: topic.get(), start, end });
    }

    fn record_block(&mut self, node: u32, block: &Block, from: Offset) {
        if block.is_gap() {
            return self.record_gap(node, block, from);
        }
        let topic = block.offset_range.topic.get();
        for (event, offset) in
            block.records.events().flatten().zip(block.offset_range.first.get()..)
        {
            if offset >= from.get() {
                let content = payload::decode(event.payload());
                let event = content.event;
                let is_whole = content.is_whole;
                self.record(HistoryEvent::Read { node, topic, offset, event, is_whole });
            }
        }
    }
}

/// The dead letters of a group in the store, which must have the totals that the state machine knows.
pub(super) fn dead_letters(
    replica: &Replica,
    group: &GroupView,
) -> Result<Vec<DeadLetterRow>, Box<dyn std::error::Error>> {
    let table = Table::DeadLetters(group.id);
    let page = replica.store().scan(table, &KeyRange::ALL, group.n_dead + 1, usize::MAX)?.value;
    let rows = page.rows.iter().map(|(_, value)| DeadLetterRow::parse(value));
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let stored = (rows.len(), rows.iter().map(DeadLetterRow::n_bytes).sum::<u64>());
    let counted = (group.n_dead, group.dead_letter_bytes);
    if stored != counted {
        return Err(
            format!("the store has {stored:?} rows and bytes instead of {counted:?}").into()
        );
    }
    Ok(rows)
}

/// A dead letter as the node lists it. An unreadable one gets event 0, which does not exist.
fn dead_letter(group: u32, dead: &DeadLetterRow) -> HistoryEvent {
    let records = Records::parse(dead.records.clone()).ok();
    let event = records.and_then(|records| records.events().next()?.ok());
    let content = event.map(|event| payload::decode(event.payload()));
    HistoryEvent::DeadLetter {
        group,
        topic: dead.topic.get(),
        offset: dead.offset.get(),
        event: content.filter(|content| content.is_whole).map_or(0, |content| content.event),
        attempts: dead.attempts,
        is_fatal: dead.reason != DeadReason::AttemptsExhausted,
    }
}
