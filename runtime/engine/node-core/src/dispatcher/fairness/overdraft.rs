//! The overdraft: memory for large events once the pool is used up.
//!
//! A group's [share](super::budget::Budget::share) always allows one event, so that no group blocks another. For
//! thousands of groups, that is bounded only while the events are small. So a large event that exceeds its group's share
//! needs a *permit*, which is granted while the events in flight leave room for it.
//!
//! The groups of one credential get permits in the order of their requests. Together they leave a quarter of what they
//! could take, so that their long jobs keep no other credential waiting.

use std::collections::{BTreeMap, VecDeque};

use tidings_types::id::GroupId;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::name::CredentialName;

/// `None` stands for all groups that run without a credential.
type Owner = Option<CredentialName>;

#[derive(Debug, Default)]
pub(crate) struct Overdraft {
    groups: BTreeMap<GroupId, GroupUse>,
    /// The groups that wait, for each owner that has any.
    queues: BTreeMap<Owner, VecDeque<GroupId>>,
    owner_bytes: BTreeMap<Owner, usize>,
    n_bytes: usize,
}

#[derive(Debug, Default)]
struct GroupUse {
    owner: Owner,
    /// Its events in flight, and a whole event for an unused permit.
    n_bytes: usize,
    is_waiting: bool,
}

/// A group after its turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    pub(crate) in_flight_bytes: usize,
    pub(crate) has_permit: bool,
    pub(crate) wants_permit: bool,
}

impl Overdraft {
    /// The group must be [updated](Self::update) afterwards.
    pub(crate) fn set_owner(&mut self, group: GroupId, owner: Owner) {
        if self.groups.get(&group).is_none_or(|known| known.owner != owner) {
            self.remove(group);
            self.groups.insert(group, GroupUse { owner, ..GroupUse::default() });
        }
    }

    pub(crate) fn remove(&mut self, group: GroupId) {
        self.update(group, Demand::default());
        self.groups.remove(&group);
    }

    pub(crate) fn update(&mut self, group: GroupId, demand: Demand) {
        let n_bytes = demand.in_flight_bytes + usize::from(demand.has_permit) * EVENT_BYTES_MAX;
        let found = self.groups.entry(group).or_default();
        if found.n_bytes != n_bytes {
            let owner_bytes = self.owner_bytes.entry(found.owner.clone()).or_default();
            *owner_bytes = *owner_bytes + n_bytes - found.n_bytes;
            if *owner_bytes == 0 {
                self.owner_bytes.remove(&found.owner);
            }
            self.n_bytes = self.n_bytes + n_bytes - found.n_bytes;
            found.n_bytes = n_bytes;
        }
        if found.is_waiting != demand.wants_permit {
            found.is_waiting = demand.wants_permit;
            let queue = self.queues.entry(found.owner.clone()).or_default();
            if found.is_waiting {
                queue.push_back(group);
            } else if let Some(idx) = queue.iter().position(|&other| other == group) {
                queue.remove(idx);
            }
            if queue.is_empty() {
                self.queues.remove(&found.owner);
            }
        }
    }

    /// The group whose turn it is: the first one of the owner that holds least.
    pub(crate) fn next(&self, bytes_max: usize) -> Option<GroupId> {
        let held_by = |owner: &Owner| self.owner_bytes.get(owner).copied().unwrap_or(0);
        let (owner, queue) = self.queues.iter().min_by_key(|(owner, _)| held_by(owner))?;
        let own = held_by(owner);
        let available = bytes_max.saturating_sub(self.n_bytes - own);
        if own < available - available / 4 { queue.front().copied() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const WAITING: Demand = Demand { in_flight_bytes: 0, has_permit: false, wants_permit: true };
    const PERMITTED: Demand = Demand { in_flight_bytes: 0, has_permit: true, wants_permit: false };

    fn grant_all(overdraft: &mut Overdraft) -> Vec<u32> {
        let grant = || {
            let group = overdraft.next(8 * EVENT_BYTES_MAX)?;
            overdraft.update(group, PERMITTED);
            Some(group.get())
        };
        from_fn(grant).collect()
    }

    #[test]
    fn the_groups_of_a_credential_take_turns_and_leave_room_for_another_credential() {
        let mut overdraft = Overdraft::default();
        for group in (1..100).map(GroupId::new) {
            overdraft.set_owner(group, CredentialName::new("greedy").ok());
            overdraft.update(group, WAITING);
        }
        assert_eq!(grant_all(&mut overdraft), [1, 2, 3, 4, 5, 6]);
        overdraft.update(GroupId::new(1), WAITING);
        overdraft.remove(GroupId::new(7));
        assert_eq!(grant_all(&mut overdraft), [8]);
        overdraft.update(GroupId::new(100), WAITING);
        assert_eq!(grant_all(&mut overdraft), [100]);
    }
}
