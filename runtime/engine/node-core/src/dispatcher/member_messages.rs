//! Member messages: checks the session of each message, and routes it to its group.
//!
//! A member takes part from the last part of its [`Resume`] until its session ends. Other messages
//! change nothing. A member without a session is asked to resume.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_core::session::{
    BATCHES_MAX, BadMessage, Resume, ResumeBatch, SessionId, ToLeader, ToMember, check_declaration,
    check_workers,
};
use tidings_core::worker_batches::BatchId;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::{INSTANCE_RESUMES_BYTES_MAX, RESUME_BATCHES_MAX};

use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::resume::GroupResume;
use crate::dispatcher::turn::{Clocks, Session, TurnContext};
use crate::dispatcher::{Dispatcher, MemberSession};

impl Dispatcher {
    /// Takes a message from a member. The messages of a session must arrive complete and in order.
    ///
    /// If it is a ping of an open session, returns the time at which it was sent. The failure
    /// detector decides about the reply, which must follow the messages that are in the outbox.
    ///
    /// # Errors
    /// If the message is invalid. The session ends, and the caller must close the link. Events that
    /// the member holds stay in flight until it resumes or is removed.
    pub fn member_message(
        &mut self,
        now: Clocks,
        member: NodeId,
        session: SessionId,
        message: ToLeader,
    ) -> Result<Option<Duration>, BadMessage> {
        self.turn(now, |this| {
            let result = this.route_message(member, session, message);
            result.inspect_err(|_| this.disconnect(member, session))
        })
    }

    /// Ends the session of a member whose link is closed. No more messages of this session will come.
    pub(crate) fn member_disconnected(&mut self, now: Clocks, member: NodeId, session: SessionId) {
        self.turn(now, |this| {
            if this.is_leading && this.member_sessions.entry(member).or_default().session == session
            {
                this.disconnect(member, session);
            }
        });
    }

    fn route_message(
        &mut self,
        member: NodeId,
        session: SessionId,
        message: ToLeader,
    ) -> Result<Option<Duration>, BadMessage> {
        if !self.is_leading || session < self.member_sessions.entry(member).or_default().session {
            return Ok(None);
        }
        match message {
            ToLeader::Resume(part) => self.resume(member, session, part)?,
            _ if self.sessions.get(&member).map(|open| open.id) != Some(session) => {
                self.outbox.send(member, session, ToMember::RequestResume);
            }
            ToLeader::Ping { sent } => return Ok(Some(sent)),
            ToLeader::Received { n_bytes } => self.received(member, n_bytes as usize),
            message => self.on_group_message(member, message)?,
        }
        Ok(None)
    }

    fn on_group_message(&mut self, member: NodeId, message: ToLeader) -> Result<(), BadMessage> {
        let (ToLeader::ServiceUp { group, .. }
        | ToLeader::ServiceDraining { group }
        | ToLeader::Workers { group, .. }
        | ToLeader::Report { group, .. }) = message
        else {
            return Ok(());
        };
        if !self.groups.contains_key(&group) {
            self.send_group_deleted(member, group);
            return Ok(());
        }
        self.with_group(group, |group, turn| {
            if !matches!(message, ToLeader::Report { .. }) {
                group.take_all_apart(turn);
            }
            let member_idx = group.members.find_or_add(member);
            apply_group_message(group, member_idx, message, turn)
        })
    }

    /// Notes that deliveries have arrived at a member, so that its link can take more.
    fn received(&mut self, member: NodeId, n_bytes: usize) {
        let Some(session) = self.sessions.get_mut(&member) else { return };
        let had_capacity = session.has_capacity();
        session.unreceived_bytes = session.unreceived_bytes.saturating_sub(n_bytes);
        if !had_capacity {
            let groups = self.groups.iter().filter(|(_, it)| it.members.find(member).is_some());
            for group in groups.map(|(&group, _)| group).collect::<Vec<_>>() {
                self.mark_dirty(group);
            }
        }
    }

    /// Tells a member that it is removed from a group that does not exist. The member tries to join again, and learns
    /// from the refusal that the group is deleted.
    fn send_group_deleted(&mut self, member: NodeId, group: GroupId) {
        let Some(&Session { id: session, .. }) = self.sessions.get(&member) else { return };
        let message = ToMember::Removed { group, n_removals: 0 };
        self.outbox.send(member, session, message);
    }

    fn resume(
        &mut self,
        member: NodeId,
        session: SessionId,
        part: Resume,
    ) -> Result<(), BadMessage> {
        let member_session = self.member_sessions.entry(member).or_default();
        if member_session.session < session {
            self.disconnect(member, session);
        }
        // A session resumes only once.
        if self.sessions.contains_key(&member) {
            return Ok(());
        }
        let member_session = self.member_sessions.entry(member).or_default();
        if usize::try_from(part.part_idx) != Ok(member_session.parts.len()) {
            self.disconnect(member, session);
            self.outbox.send(member, session, ToMember::RequestResume);
            return Ok(());
        }
        member_session.n_items += 1 + part.services.len() + part.batches.len();
        if member_session.n_items > (self.groups.len() + 1) * RESUME_BATCHES_MAX {
            return Err(BadMessage::ResumeTooLarge);
        }
        member_session.n_bytes += part.n_bytes();
        let is_last = part.is_last;
        member_session.parts.push(part);
        if !is_last {
            return self.limit_unfinished_resumes(member);
        }
        assert_eq!(member_session.session, session, "only the newest session of a member opens");
        let parts = std::mem::take(&mut member_session.parts);
        let batch_base =
            self.batch_ids.base_after(member_session.batch_base, newest_batch(&parts)?);
        member_session.batch_base = batch_base;
        let resumes = self.split_by_group(parts)?;
        self.sessions.insert(member, Session { id: session, unreceived_bytes: 0, batch_base });
        self.resume_groups(member, resumes);
        Ok(())
    }

    /// Drops the largest unfinished resume of an instance if all of them together are too large. So no instance
    /// can keep a smaller resume from its end. The next part of the dropped resume makes its member start again.
    fn limit_unfinished_resumes(&mut self, sender: NodeId) -> Result<(), BadMessage> {
        let unfinished = self.member_sessions.iter();
        let unfinished = unfinished.filter(|(id, it)| id.is_instance() && !it.parts.is_empty());
        let sizes = unfinished.map(|(&id, it)| (it.n_bytes, id, it.session));
        let n_bytes: usize = sizes.clone().map(|(n_bytes, ..)| n_bytes).sum();
        if n_bytes > INSTANCE_RESUMES_BYTES_MAX
            && let Some((_, largest, session)) = sizes.max()
        {
            if largest == sender {
                return Err(BadMessage::ResumeTooManyBytes);
            }
            self.disconnect(largest, session);
        }
        Ok(())
    }

    /// Checks a complete resume, and splits it by group.
    fn split_by_group(
        &self,
        parts: Vec<Resume>,
    ) -> Result<BTreeMap<GroupId, GroupResume>, BadMessage> {
        let mut resumes: BTreeMap<GroupId, GroupResume> = BTreeMap::new();
        for part in parts {
            for service in part.services {
                let group = service.group;
                resumes.entry(group).or_default().service = Some(service);
            }
            for batch in part.batches {
                add_batch(&mut resumes.entry(batch.group).or_default().batches, batch);
            }
        }
        for (&group, resume) in &resumes {
            if let Some(found) = self.groups.get(&group) {
                resume.check(group, &found.scan)?;
            }
        }
        Ok(resumes)
    }

    fn resume_groups(&mut self, member: NodeId, mut resumes: BTreeMap<GroupId, GroupResume>) {
        // Groups that the resume does not mention may have waited for this member, too.
        for (&group, _) in self.groups.iter().filter(|(_, it)| it.members.find(member).is_some()) {
            resumes.entry(group).or_default();
        }
        for (group, resume) in resumes {
            if !self.groups.contains_key(&group) {
                self.send_group_deleted(member, group);
                continue;
            }
            self.with_tracked_group(group, |group, turn| {
                let member_idx = group.members.find_or_add(member);
                group.resume(member_idx, resume, turn);
            });
        }
    }

    /// Ends the member's session. It can resume in this session or in a later session.
    pub(super) fn disconnect(&mut self, member: NodeId, session: SessionId) {
        let before = self.member_sessions.get(&member);
        let same_process = before.filter(|it| it.session.incarnation == session.incarnation);
        let batch_base = same_process.map_or(0, |it| it.batch_base);
        self.member_sessions
            .insert(member, MemberSession { session, batch_base, ..MemberSession::default() });
        self.sessions.remove(&member);
    }
}

/// The highest batch id in a resume.
fn newest_batch(parts: &[Resume]) -> Result<BatchId, BadMessage> {
    let held = parts.iter().flat_map(|part| &part.batches).map(|batch| batch.batch);
    let newest = parts.iter().map(|part| part.newest_batch).chain(held).max().unwrap_or_default();
    if newest.get() < BATCHES_MAX { Ok(newest) } else { Err(BadMessage::BatchIdTooLarge) }
}

/// Adds a batch, or the next piece of the last batch.
fn add_batch(batches: &mut Vec<ResumeBatch>, next: ResumeBatch) {
    match batches.last_mut() {
        Some(last) if last.is_same_batch(&next) => last.events.extend(next.events),
        _ => batches.push(next),
    }
}

fn apply_group_message(
    group: &mut GroupDispatcher,
    member_idx: MemberIdx,
    message: ToLeader,
    turn: &mut TurnContext<'_>,
) -> Result<(), BadMessage> {
    match message {
        ToLeader::ServiceUp { declaration, .. } => {
            check_declaration(&declaration)?;
            group.members.declare(member_idx, Some(*declaration));
            group.update_declarations();
            if group.members.was_removed(member_idx, turn.sessions) {
                group.members.send_removed(member_idx, turn);
            }
        }
        ToLeader::ServiceDraining { .. } => {
            group.members.declare(member_idx, None);
            group.update_declarations();
        }
        ToLeader::Workers { n_workers, .. } => {
            check_workers(n_workers)?;
            group.members.get_mut(member_idx).n_workers = n_workers as usize;
        }
        ToLeader::Report { worker, report, .. } => {
            group.report(member_idx, worker, report, turn)?
        }
        ToLeader::Resume(_)
        | ToLeader::Received { .. }
        | ToLeader::Ping { .. }
        | ToLeader::ListedReport { .. } => {}
    }
    Ok(())
}
