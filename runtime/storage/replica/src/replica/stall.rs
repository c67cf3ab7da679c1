//! How the replica finds out why it gets nothing committed, and tells its peers.

use bytes::Bytes;
use tidings_types::id::NodeId;

use super::Replica;
use crate::interface::Output;
use crate::stall::{Stall, StallCause};
use crate::stall_wire::Notice;

impl Replica {
    /// Why this replica has got nothing committed for three seconds, or nine with relaxed timeouts. An idle cluster
    /// with a leader has no stall.
    pub const fn stall(&self) -> Option<&Stall> {
        self.watch.stall()
    }

    pub(super) fn tick_watch(&mut self, out: &mut Vec<Output>) {
        let applied = self.applier.applied();
        let leader = self.trusted_leader();
        // A leader that never commits does not end the wait of its followers, however often it is elected.
        let needs_commit = if self.consensus.is_leader() {
            applied.index < self.consensus.last_index()
        } else {
            leader.is_none() || applied.term < self.consensus.term()
        };
        self.watch.tick(applied.index, needs_commit);
        let facts = self.watch.is_asking().then(|| self.consensus.stall_facts());
        if self.watch.judge(leader, facts.as_ref()) {
            match self.watch.stall() {
                Some(reason) => {
                    tracing::warn!(%reason, remedy = reason.remedy(), "nothing can be committed")
                }
                None => tracing::info!("the stall has ended"),
            }
        }
        if let Some(notice) = facts.and_then(|facts| self.watch.due_notice(leader, &facts)) {
            self.send_to_members(&notice, out);
        }
    }

    pub(super) fn notice_received(&mut self, from: NodeId, bytes: Bytes, out: &mut Vec<Output>) {
        let notice = match Notice::decode(bytes) {
            Ok(notice) => notice,
            Err(malformed) => return tracing::warn!(%from, %malformed, "invalid message dropped"),
        };
        if notice.is_waiting && !self.watch.is_asking() {
            let answer = Notice { leader: self.trusted_leader(), ..Notice::default() };
            out.push(Output::Send { to: from, bytes: answer.encode() });
        }
        self.watch.add_notice(from, notice);
    }

    /// Tells the members that it is useless to wait for this replica.
    pub(super) fn announce_halt(&self, out: &mut Vec<Output>) {
        let finding = Some(Stall::new(StallCause::Halted, [self.node]));
        self.send_to_members(&Notice { finding, ..Notice::default() }, out);
    }

    fn trusted_leader(&self) -> Option<NodeId> {
        self.consensus.leader().filter(|&leader| self.watch.may_lead(leader))
    }

    fn send_to_members(&self, notice: &Notice, out: &mut Vec<Output>) {
        let bytes = notice.encode();
        let others = self.members().into_keys().filter(|&member| member != self.node);
        out.extend(others.map(|to| Output::Send { to, bytes: bytes.clone() }));
    }
}
