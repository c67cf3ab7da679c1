//! Runs the group member, one piece of work at a time.

use tidings_types::id::GroupId;
use tidings_types::seam::TurnTime;
use tidings_types::version::ClusterVersion;

use crate::member;
use crate::message::Message;
use crate::output::{Note, Output};
use crate::process::{Drain, Process, Work};
use crate::session::{SessionId, ToMember};

impl<R> Process<R> {
    /// Does the next piece of delivery work. `false` if there is none.
    pub fn deliver(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) -> bool {
        let has_worked = self.run_member(now, out);
        if has_worked {
            self.send_batches(now, out);
        }
        has_worked
    }

    /// The number of pieces of work that wait for [`Process::run_member`].
    pub fn n_member_pieces(&self) -> usize {
        self.work.len()
    }

    /// Gives the member its next piece of work. `false` if there is none.
    pub fn run_member(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) -> bool {
        let Some(work) = self.work.pop_front() else { return false };
        match work {
            Work::FromLeader(session, message) => self.pass_to_member(now, session, message, out),
            Work::FromService(input) => self.member.turn(now.mono, input, out),
            Work::Joined(group, declaration) => {
                self.member.service_up(now.mono, group, declaration, out);
            }
            Work::JoinRefused { group, n_removals } => {
                self.member.removed(now.mono, group, n_removals, out);
                self.join_again(group, n_removals, out);
            }
            Work::Wake => self.member.wake(now.mono, out),
        }
        self.flush_member(out);
        true
    }

    /// Lets the member do everything that is due, after [`Process::advance`] has returned `true`.
    pub fn wake_member(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        self.member.wake(now.mono, out);
        self.flush_member(out);
    }

    /// Queues an input of a service or worker, after the work that came before it.
    pub(super) fn service_input(&mut self, input: member::Input) {
        match &input {
            member::Input::ServiceDraining { group } => self.memberships.leave(*group),
            member::Input::Drain => {
                self.memberships.leave_all();
                self.drain = Drain::Finishing;
            }
            _ => {}
        }
        self.work.push_back(Work::FromService(input));
    }

    /// Sends the member's messages to the leader, and notes when the member must be woken.
    pub(super) fn flush_member(&mut self, out: &mut Vec<Output<R>>) {
        while let Some((session, message)) = self.member.next_message() {
            if let Some(to) = self.leader_id() {
                // Only this process itself is no peer with a link.
                let version = self.version_of(to).unwrap_or(ClusterVersion::NEWEST);
                let message = message.for_version(version);
                out.push(Output::Send { to, message: Message::ToLeader { session, message } });
            }
        }
        if let Some(at) = self.member.take_wake_at() {
            self.wake_before(at);
        }
    }

    pub(super) fn pass_to_member(
        &mut self,
        now: TurnTime,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output<R>>,
    ) {
        if let Some((group, n_removals)) =
            self.member.leader_message(now.mono, session, message, out)
        {
            self.join_again(group, n_removals, out);
        }
    }

    /// Notes that this process was removed from a group. It joins again if its service still runs.
    fn join_again(&mut self, group: GroupId, n_removals: u32, out: &mut Vec<Output<R>>) {
        if self.memberships.removed(group, n_removals) {
            out.push(Output::Note(Note::RemovedFromGroup(group)));
        }
    }
}
