//! The long jobs of the clients that other nodes host.
//!
//! A client needs seconds to notice that its host has gone silent, but the leader removes the hosted instance after one.
//! So hosts tell all nodes about their long jobs, and whichever node removes the instance first
//! [holds](tidings_types::claim::ClaimKind::Hold) these events. Until then they cost no log entry.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::claim::Claim;
use tidings_types::id::{GroupId, ProcessId};

/// How long a list outlives its last repeat. It covers an election and a member timeout, also with relaxed timeouts.
const KEPT_FOR: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(crate) struct LongJobs {
    lists: BTreeMap<(GroupId, ProcessId), JobList>,
    sweep_at: Duration,
}

#[derive(Debug)]
struct JobList {
    claims: Vec<Claim>,
    expires_at: Duration,
}

impl LongJobs {
    /// Replaces the list of a hosted instance.
    pub(crate) fn set(
        &mut self,
        now: Duration,
        group: GroupId,
        instance: ProcessId,
        claims: Vec<Claim>,
    ) {
        if now >= self.sweep_at {
            self.sweep_at = now + KEPT_FOR;
            self.lists.retain(|_, list| now < list.expires_at);
        }
        self.lists.insert((group, instance), JobList { claims, expires_at: now + KEPT_FOR });
    }

    /// Takes the claims of an instance that is about to be removed.
    pub(crate) fn take(
        &mut self,
        now: Duration,
        group: GroupId,
        instance: ProcessId,
    ) -> Vec<Claim> {
        match self.lists.remove(&(group, instance)) {
            Some(list) if now < list.expires_at => list.claims,
            _ => Vec::new(),
        }
    }
}
