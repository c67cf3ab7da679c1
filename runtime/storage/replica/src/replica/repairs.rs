//! Repairs: the replica answers the requests of its peers, and passes their replies to its own repairs.

use bytes::Bytes;
use tidings_log::CorruptedPart;
use tidings_types::id::NodeId;
use tidings_types::seam::TurnTime;

use super::Replica;
use crate::archive_repair::ClusterFacts;
use crate::interface::{DiskTask, Output};
use crate::repair_answer::ANSWERS_MAX;
use crate::repair_wire::{self, Answer, RepairMessage, RepairReply, RepairRequest, Wanted};

impl Replica {
    pub(super) fn repair_message(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) {
        // The files of another history have other data at the same offsets and indexes.
        if self.forks().any(|(peer, _)| peer == from) {
            return;
        }
        match repair_wire::decode(bytes) {
            Ok(RepairMessage::Request(RepairRequest {
                id,
                wanted: Wanted::Events { applied_min, .. },
            })) if self.state().applied() < applied_min => {
                send_reply(from, RepairReply { id, answer: Answer::NoCopy }, out);
            }
            Ok(RepairMessage::Request(request)) if self.n_answers < ANSWERS_MAX => {
                if let Wanted::Checkpoint { index, at: 0 } = request.wanted {
                    // The peer may have purged its log beyond all checkpoints of this replica.
                    self.cover_by_checkpoint(index, now, out);
                }
                self.n_answers += 1;
                out.push(Output::Run(DiskTask::AnswerRepair { to: from, request }));
            }
            Ok(RepairMessage::Request(_)) => {}
            Ok(RepairMessage::Reply(reply)) => self.repair_replied(from, &reply, now, out),
            Err(error) => tracing::warn!(%from, %error, "dropping a malformed message"),
        }
    }

    pub(super) fn repair_answered(
        &mut self,
        to: NodeId,
        mut reply: RepairReply,
        out: &mut Vec<Output>,
    ) {
        self.n_answers -= 1;
        if let Answer::Entries(copy) = &mut reply.answer {
            copy.is_learner = !self.is_voter();
        }
        send_reply(to, reply, out);
    }

    /// Offers a reply to each kind of repair. Only the search that has sent the request takes it.
    fn repair_replied(
        &mut self,
        from: NodeId,
        reply: &RepairReply,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) {
        self.row_repair.replied(now.mono, from, reply);
        self.archive_repair.replied(now.mono, from, reply);
        self.repair_archive(now, out);
    }

    /// Takes the next step of the repair of events.
    pub(super) fn repair_archive(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let peers = self.repair_peers();
        let cluster =
            ClusterFacts { state: self.applier.state(), peers: &peers, is_leader: self.is_leader };
        self.archive_repair.advance(now.mono, cluster, out);
    }

    /// Takes the next step of a running repair of the store.
    pub(super) fn repair_rows(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        if !self.row_repair.is_idle() {
            let peers = self.repair_peers();
            self.row_repair.settle(
                now.mono,
                &peers,
                self.applier.state(),
                self.reader.repairs(),
                out,
            );
        }
    }

    /// Starts to build the next corrupted index file again.
    pub(super) fn rebuild_index(&mut self, out: &mut Vec<Output>) {
        if !self.is_rebuilding_index
            && let Some(segment) = self.reader.take_corrupted_index()
        {
            self.is_rebuilding_index = true;
            out.push(Output::Run(DiskTask::RebuildIndex { segment }));
        }
    }

    pub(super) fn index_rebuilt(
        &mut self,
        path: Option<String>,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) {
        self.is_rebuilding_index = false;
        if let Some(path) = path {
            self.reader.repairs().finish(CorruptedPart::File(path), now.wall_ms);
            self.rebuild_index(out);
        }
    }

    /// The nodes that could have a good copy.
    pub(super) fn repair_peers(&self) -> Vec<NodeId> {
        self.members().into_keys().filter(|&node| node != self.node).collect()
    }
}

fn send_reply(to: NodeId, reply: RepairReply, out: &mut Vec<Output>) {
    out.push(Output::Send { to, bytes: repair_wire::encode(&RepairMessage::Reply(reply)) });
}
