//! Disks that change behind a node's back: flipped bits, and old copies that are restored.
//!
//! One corrupted disk must lose nothing. After a rollback of a majority, acknowledged events may be
//! lost, so the checker does not judge such a run. Instead, every node that has applied a lost
//! event must halt, and all other nodes must agree. They must commit again, or say why they cannot.

use tidings_log::Disk;
use tidings_node_core::NodeInput;
use tidings_types::effect::Accepted;
use tidings_types::limits::SEGMENT_HEADER_BYTES;
use tidings_types::offset::TopicOffset;

use crate::disk::SimDisk;
use crate::event_queue::SimEvent;
use crate::fault::{Cut, Fault, FaultTarget};
use crate::node::Store;
use crate::simulation::{MS, SECOND, Simulation};

/// The distance from the end of the log within which a flip often hits the last batch.
const LAST_BATCH_BYTES: u64 = 400;
/// How long nodes may take to find a fork once all faults have ended.
const FORK_FOUND_US: u64 = 8 * SECOND;

impl Simulation {
    /// Whether the cluster has no reserve for another corrupted or lost disk.
    pub(crate) fn has_corrupted_disk(&self) -> bool {
        let is_corrupted = |at: &usize| self.node(*at).is_flipped || self.node(*at).has_bit_rot;
        self.admin.is_changing() || self.stores().iter().any(is_corrupted)
    }

    /// Cuts the power, and then flips a bit of the newest segment.
    pub(crate) fn flip(&mut self, at: usize, down_us: u64) {
        let Some(disk) = self.node(at).disk.clone() else { return };
        if self.leaders.n_terms() == 0 || self.node(at).is_gone || self.has_corrupted_disk() {
            return;
        }
        self.power_failure(at);
        self.after(down_us, SimEvent::Start(at));
        let Some((path, n_bytes)) = newest_segment(&disk) else { return };
        let reach = if self.rng.percent(70) { LAST_BATCH_BYTES.min(n_bytes) } else { n_bytes };
        let bit = 8 * n_bytes - 1 - self.rng.below(8 * reach);
        self.trace.line(self.now_us, || format!("bit {bit} of {path} is flipped"));
        disk.memory().flip(&path, bit);
        self.stats.flips += 1;
        self.node_mut(at).is_flipped = true;
        self.steps.forget(self.id(at));
    }

    /// Starts [`Fault::FlipAfterAck`], and returns the two followers.
    pub(crate) fn prepare_flip(&mut self) -> Vec<usize> {
        let mut followers = self.stores();
        followers.retain(|at| !self.node(*at).leads());
        let [behind, flipped] = *followers else { return Vec::new() };
        self.inject(Fault::Cut(Cut::Alone(FaultTarget::Node(behind)), 400 * MS));
        self.node_mut(flipped).awaits_flip = true;
        followers
    }

    /// Continues [`Fault::FlipAfterAck`] when the acknowledgement has had time to reach a publisher.
    pub(crate) fn flip_after_ack(&mut self, at: usize) {
        let delay = self.rng.between(2 * MS, 12 * MS);
        let cut = Fault::Cut(Cut::Alone(FaultTarget::Leader), 3 * SECOND);
        for fault in [cut, Fault::Flip(FaultTarget::Node(at), 50 * MS)] {
            self.after(delay, SimEvent::Fault(fault));
        }
    }

    /// Lets replicas that have cut their log go on without nodes that are gone, as an operator would.
    pub(crate) fn operate_recoveries(&mut self) {
        for at in self.stores() {
            let Some(replica) = self.node(at).replica() else { continue };
            let Some(mut awaited) = replica.awaited() else {
                // The record of the recovery may be lost, but not the entries before it.
                if self.node(at).store().is_some_and(Store::is_written) {
                    self.node_mut(at).is_flipped = false;
                }
                continue;
            };
            awaited.retain(|id| self.node_index(*id).is_some_and(|it| self.node(it).is_gone));
            if !awaited.is_empty() && self.node(at).suspended_until <= self.now_us {
                self.send_input(at, NodeInput::RecoverWithout(awaited));
                self.run_process(at);
            }
        }
    }

    /// Copies the disk, like a backup, once the topics exist on it.
    pub(crate) fn copy(&mut self, at: usize) {
        let n_topics = self.plan.n_topics as usize;
        let node = self.node_mut(at);
        if node.replica().is_some_and(|it| it.state().topics().all().count() >= n_topics) {
            node.copy = node.disk.as_ref().map(SimDisk::copy);
        }
    }

    /// Cuts the power, and then replaces the disk by its last copy or by an empty one.
    pub(crate) fn roll_back(&mut self, at: usize) {
        self.power_failure(at);
        let node = self.node_mut(at);
        if node.disk.is_some() {
            node.disk = Some(node.copy.take().unwrap_or_else(SimDisk::new));
            node.is_rolled_back = true;
            self.stats.rollbacks += 1;
        }
    }

    /// Stops all nodes, restores the nodes in `restored` that have a copy, and starts each node
    /// after a time of its own, at most `down_us`.
    pub(crate) fn restore(&mut self, restored: &[usize], down_us: u64) {
        self.may_fork = restored.len() > 1;
        for at in 0..self.nodes.len() {
            if restored.contains(&at) && self.node(at).copy.is_some() {
                self.roll_back(at);
            } else {
                self.power_failure(at);
            }
            let down_us = self.rng.below(down_us);
            self.after(down_us, SimEvent::Start(at));
        }
    }

    /// Restores the nodes that have a copy and do not lead, and returns them. Each restarts within `down_us`.
    pub(crate) fn restore_followers(&mut self, down_us: u64) -> Vec<usize> {
        self.may_fork = true;
        let mut followers = self.stores();
        followers.retain(|&at| !self.node(at).leads() && self.node(at).copy.is_some());
        for &at in &followers {
            self.roll_back(at);
            let down_us = self.rng.below(down_us);
            self.after(down_us, SimEvent::Start(at));
        }
        followers
    }

    /// Records a batch that a node has applied. It must never apply another batch in its place.
    pub(crate) fn remember_batch(&mut self, at: usize, accepted: &Accepted, hash: u64) {
        let place = TopicOffset::new(accepted.offset_range.topic, accepted.offset_range.first);
        let earlier = self.node_mut(at).batches.insert(place, (accepted.index, hash));
        if earlier.is_some_and(|(_, earlier)| earlier != hash) {
            self.fail(format!("{} has replaced its committed batch at {place:?}", self.id(at)));
        }
    }

    /// Describes any fact that contradicts the end of a run in which the history may have forked.
    pub(crate) fn unsettled_fork(&mut self) -> Option<String> {
        if self.now_us < self.plan.load_us + FORK_FOUND_US {
            return Some("nodes may not have met yet".to_owned());
        }
        let replicas = || self.nodes.iter().filter_map(|node| Some((node, node.replica()?)));
        let Some((leader, leading)) = replicas().find(|(node, _)| node.leads()) else {
            return self.unexplained_stall();
        };
        for (node, replica) in replicas() {
            let is_lost = |(place, (_, hash)): (&_, &(_, u64))| {
                let &TopicOffset { topic, offset: first } = place;
                leading.state().topic(topic).is_none_or(|topic| topic.end <= first)
                    || leader.batches.get(place).is_some_and(|(_, other)| other != hash)
            };
            if replica.state().digest() != leading.state().digest() {
                return Some(format!("{} runs with another state than the leader", node.id));
            }
            if node.batches.iter().any(is_lost) {
                return Some(format!("{} runs, but a batch that it has applied is lost", node.id));
            }
        }
        self.unproven_commit()
    }
}

/// The path of the newest segment with frames, and its size without the zeros at its end.
fn newest_segment(disk: &SimDisk) -> Option<(String, u64)> {
    let names = disk.list("log").ok()?;
    names.iter().rev().filter(|name| name.ends_with(".seg")).find_map(|name| {
        let path = format!("log/{name}");
        let n_bytes = disk.memory().bytes(&path)?.iter().rposition(|byte| *byte != 0)? as u64 + 1;
        (n_bytes > SEGMENT_HEADER_BYTES).then_some((path, n_bytes))
    })
}
