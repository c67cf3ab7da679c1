//! Member messages: checks the session of each message, and routes it to its group.
//!
//! A member takes part from the last part of its [`Resume`] until its session ends. Other messages
//! change nothing. A member without a session is asked to resume.

use std::collections::BTreeMap;

use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::RESUME_BATCHES_MAX;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::event_types::MemberIdx;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::interface::Output;
use crate::dispatcher::member_session::MemberSession;
use crate::dispatcher::pending_proposals::{Session, StepContext};
use crate::dispatcher::resume::GroupResume;
use crate::session::{
    BATCHES_MAX, BadMessage, Resume, ResumeBatch, SessionId, ToLeader, ToMember, check_declaration,
    check_workers,
};

impl Dispatcher {
    pub(super) fn on_member_message(
        &mut self,
        (member, session): (NodeId, SessionId),
        message: ToLeader,
        now_ms: u64,
        out: &mut Vec<Output>,
    ) {
        if !self.is_leading {
            return;
        }
        let member_session = self.member_sessions.entry(member).or_default();
        if session < member_session.session {
            return;
        }
        let result = match message {
            ToLeader::Resume(part) => self.resume((member, session), part, now_ms, out),
            _ if self.sessions.get(&member).map(|open| open.id) != Some(session) => {
                let message = ToMember::RequestResume;
                out.push(Output::Send { member, session, message });
                return;
            }
            ToLeader::Ping { sent } => {
                out.push(Output::Pinged { member, session, sent });
                return;
            }
            ToLeader::Received { n_bytes } => return self.received(member, n_bytes as usize),
            message => self.on_group_message(member, message, now_ms, out),
        };
        if let Err(reason) = result {
            self.disconnect(member, session);
            out.push(Output::InvalidMessage { member, session, reason });
        }
    }

    fn on_group_message(
        &mut self,
        member: NodeId,
        message: ToLeader,
        now_ms: u64,
        out: &mut Vec<Output>,
    ) -> Result<(), BadMessage> {
        let (ToLeader::ServiceUp { group, .. }
        | ToLeader::ServiceDraining { group }
        | ToLeader::Workers { group, .. }
        | ToLeader::Report { group, .. }) = message
        else {
            return Ok(());
        };
        if !self.groups.contains_key(&group) {
            self.send_group_deleted(member, group, out);
            return Ok(());
        }
        self.with_step(group, now_ms, out, |group, step| {
            let member_idx = group.members.find_or_add(member);
            apply_group_message(group, member_idx, message, step)
        })
    }

    /// Deliveries have arrived at a member, so its link can take more.
    fn received(&mut self, member: NodeId, n_bytes: usize) {
        let Some(session) = self.sessions.get_mut(&member) else { return };
        let had_room = session.has_room();
        session.unreceived_bytes = session.unreceived_bytes.saturating_sub(n_bytes);
        if !had_room {
            let groups = self.groups.iter().filter(|(_, it)| it.members.find(member).is_some());
            for group in groups.map(|(&group, _)| group).collect::<Vec<_>>() {
                self.mark_dirty(group);
            }
        }
    }

    /// The member learns of it when the group refuses it to join again.
    fn send_group_deleted(&self, member: NodeId, group: GroupId, out: &mut Vec<Output>) {
        let Some(&Session { id: session, .. }) = self.sessions.get(&member) else { return };
        let message = ToMember::Removed { group, n_removals: 0 };
        out.push(Output::Send { member, session, message });
    }

    fn resume(
        &mut self,
        (member, session): (NodeId, SessionId),
        part: Resume,
        now_ms: u64,
        out: &mut Vec<Output>,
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
            member_session.parts.clear();
            out.push(Output::Send { member, session, message: ToMember::RequestResume });
            return Ok(());
        }
        member_session.n_items += 1 + part.services.len() + part.batches.len();
        if (self.groups.len() + 1) * RESUME_BATCHES_MAX < member_session.n_items {
            return Err(BadMessage::ResumeTooLarge);
        }
        let is_last = part.is_last;
        member_session.parts.push(part);
        if !is_last {
            return Ok(());
        }
        let parts = std::mem::take(&mut member_session.parts);
        let resumes = self.split_by_group(parts)?;
        self.sessions.insert(member, Session { id: session, unreceived_bytes: 0 });
        self.resume_groups(member, resumes, now_ms, out);
        Ok(())
    }

    /// Checks a complete resume, and splits it by group.
    fn split_by_group(
        &mut self,
        parts: Vec<Resume>,
    ) -> Result<BTreeMap<GroupId, GroupResume>, BadMessage> {
        let mut resumes: BTreeMap<GroupId, GroupResume> = BTreeMap::new();
        for part in parts {
            if BATCHES_MAX <= part.newest_batch.get() {
                return Err(BadMessage::BatchIdTooLarge);
            }
            self.batch_ids.skip_to(part.newest_batch);
            for service in part.services {
                let group = service.group;
                resumes.entry(group).or_default().service = Some(service);
            }
            for batch in part.batches {
                if BATCHES_MAX <= batch.batch.get() {
                    return Err(BadMessage::BatchIdTooLarge);
                }
                self.batch_ids.skip_to(batch.batch);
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

    fn resume_groups(
        &mut self,
        member: NodeId,
        mut resumes: BTreeMap<GroupId, GroupResume>,
        now_ms: u64,
        out: &mut Vec<Output>,
    ) {
        // Groups that the resume does not mention may have waited for this member, too.
        for (&group, _) in self.groups.iter().filter(|(_, it)| it.members.find(member).is_some()) {
            resumes.entry(group).or_default();
        }
        for (group, resume) in resumes {
            if !self.groups.contains_key(&group) {
                self.send_group_deleted(member, group, out);
                continue;
            }
            self.with_step(group, now_ms, out, |group, step| {
                let member_idx = group.members.find_or_add(member);
                group.resume(member_idx, resume, step);
            });
        }
    }

    pub(super) fn member_disconnected(&mut self, member: NodeId, session: SessionId) {
        let member_session = self.member_sessions.entry(member).or_default();
        if self.is_leading && member_session.session == session {
            self.disconnect(member, session);
        }
    }

    /// Ends the member's session. It can resume in this session or in a later session.
    pub(super) fn disconnect(&mut self, member: NodeId, session: SessionId) {
        self.member_sessions.insert(member, MemberSession { session, ..MemberSession::default() });
        self.sessions.remove(&member);
    }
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
    step: &mut StepContext<'_>,
) -> Result<(), BadMessage> {
    match message {
        ToLeader::ServiceUp { declaration, .. } => {
            check_declaration(&declaration)?;
            group.members.get_mut(member_idx).declaration = Some(declaration);
            group.update_declarations();
            if group.members.was_removed(member_idx, step.sessions) {
                group.members.send_removed(member_idx, step);
            }
        }
        ToLeader::ServiceDraining { .. } => {
            group.members.get_mut(member_idx).declaration = None;
            group.update_declarations();
        }
        ToLeader::Workers { n_workers, .. } => {
            check_workers(n_workers)?;
            group.members.get_mut(member_idx).n_workers = n_workers as usize;
        }
        ToLeader::Report { worker, report, .. } => {
            group.report((member_idx, worker), report, step)?
        }
        ToLeader::Resume(_) | ToLeader::Received { .. } | ToLeader::Ping { .. } => {}
    }
    Ok(())
}
