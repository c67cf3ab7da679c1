//! Raft membership: replicas are added, removed and replaced.

use tidings_checker::history::HistoryEvent;
use tidings_log::corruption_marker::mark;
use tidings_replica::Corruption;
use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;
use tidings_types::offset::LogIndex;

use crate::event_queue::ProcessEvent;
use crate::node::Node;
use crate::simulation::Simulation;
use crate::simulation::admin::AdminRequest;

impl Simulation {
    /// Destroys a node's disk and replaces the node by a new node with a new id.
    pub(crate) fn replace(&mut self, at: usize) {
        // Skipped before the first election, which needs every voter, and while another change is
        // running, because two lost disks can be a majority.
        if self.leaders.n_terms() == 0
            || self.node(at).disk.is_none()
            || self.node(at).is_gone
            || self.has_corrupted_disk()
        {
            return;
        }
        self.stats.other_faults += 1;
        self.power_failure(at);
        self.replace_node(at);
    }

    /// A replica reports that its log is corrupted, which is valid only after a rollback. It stops,
    /// and the operator replaces it, unless the history may have forked.
    pub(crate) fn corrupted(&mut self, at: usize, corruption: &Corruption) {
        let id = self.id(at);
        if !self.node(at).is_rolled_back && !self.may_fork {
            return self.fail(format!("{id} reports corruption: {corruption}"));
        }
        self.trace.line(self.now_us, || format!("{id} is corrupted: {corruption}"));
        self.stats.corruptions += 1;
        self.kill(at);
        let disk = self.node(at).disk.as_ref();
        let marked = disk.map(|disk| mark(disk, &corruption.to_string()));
        if self.may_fork {
            self.node_mut(at).is_gone = true;
            return;
        }
        assert!(matches!(marked, Some(Ok(()))), "no fault is planned for its disk");
        self.start(at);
        if self.node(at).running.is_some() {
            return self.fail(format!("{id} restarts although it is corrupted"));
        }
        self.replace_node(at);
    }

    pub(crate) fn replace_node(&mut self, at: usize) {
        let old = self.id(at);
        self.node_mut(at).is_gone = true;
        self.record(HistoryEvent::DiskLost { node: old.get() });
        let new = self.add_node();
        self.move_workers(at);
        self.admin.request(AdminRequest::Remove(vec![old], Some(new)));
    }

    /// Adds two replicas. They ask the leader to become members.
    pub(crate) fn grow(&mut self) -> Vec<usize> {
        let new = [self.add_node(), self.add_node()];
        new.into_iter().filter_map(|node| self.node_index(node)).collect()
    }

    /// Removes two replicas. They stop once the change is committed.
    pub(crate) fn shrink(&mut self, at: usize) {
        let is_store = self.node(at).disk.is_some() && !self.node(at).is_gone;
        let others: Vec<usize> = self.stores().into_iter().filter(|other| *other != at).collect();
        let Some(other) = self.rng.pick(&others).filter(|_| is_store) else { return };
        if !self.has_corrupted_disk() {
            let nodes = vec![self.id(at), self.id(other)];
            self.admin.request(AdminRequest::Remove(nodes, None));
        }
    }

    /// Adds a node, unless another node is becoming a member already.
    pub(crate) fn add_spare(&mut self) {
        let is_learner = |at: &usize| {
            let replica = self.node(*at).replica();
            replica.is_none_or(|replica| !replica.is_voter())
        };
        if !self.stores().iter().any(is_learner) {
            self.add_node();
        }
    }

    /// Starts a new node with an empty disk.
    fn add_node(&mut self) -> NodeId {
        let voters = Vec::new();
        let n_before = self.nodes.len() as u32;
        let new = NodeId::new(50 + n_before);
        let at = self.nodes.len();
        self.nodes.push(Node::new(new, voters, true));
        self.start(at);
        new
    }

    /// Runs the workers of a removed node on the newest node instead.
    fn move_workers(&mut self, removed: usize) {
        let Some(&newest) = self.stores().last() else { return };
        for nodes in self.plan.serving.iter_mut().filter(|nodes| nodes.contains(&removed)) {
            nodes.retain(|at| *at != removed && *at != newest);
            nodes.push(newest);
        }
        self.schedule(newest, 0, ProcessEvent::Join);
    }

    /// Stops the nodes that a committed change has removed.
    pub(crate) fn removed(&mut self, nodes: &[NodeId]) {
        self.stats.changes += 1;
        for node in nodes {
            if let Some(at) = self.node_index(*node)
                && !self.node(at).is_gone
            {
                self.kill(at);
                self.node_mut(at).is_gone = true;
                self.record(HistoryEvent::Left { node: node.get() });
                self.move_workers(at);
            }
        }
    }

    /// Requests a checkpoint at regular intervals, and a purge up to an earlier checkpoint.
    pub(crate) fn request_checkpoint(&mut self) {
        if self.is_calm || !self.admin.is_idle() || self.now_us < self.next_checkpoint_us {
            return;
        }
        self.next_checkpoint_us = self.now_us + self.plan.checkpoint_every_us;
        self.admin.request(AdminRequest::Command(Command::Checkpoint));
        if let Some(newest) = self.checkpoint {
            // A purge up to an older index retains more events.
            let is_older = self.rng.percent(30);
            let index = if is_older { self.rng.between(1, newest.get()) } else { newest.get() };
            let index = LogIndex::new(index);
            self.admin.request(AdminRequest::Command(Command::Purge { index }));
        }
    }
}
