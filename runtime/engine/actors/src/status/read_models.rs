//! Which broadcast services of this process are behind. Meanwhile, its other services take no events.
//!
//! A read model is behind from its start, and again whenever it may have missed events: after a restart of its service,
//! while none of its workers stays up, after a seek of its group, after the process was removed from a group, and after
//! its source was interrupted. It has caught up once its group has settled the events that its topics had after that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidings_types::name::GroupName;
use tidings_types::offset::GroupEpoch;
use tokio::sync::watch;

/// The read models of one process, by group.
#[derive(Debug, Default)]
pub struct ReadModels {
    models: watch::Sender<BTreeMap<GroupName, ReadModel>>,
    /// Whether any read model is behind. The PubSub actor reads it for each message.
    is_any_behind: AtomicBool,
}

/// One attempt of a read model to catch up. It no longer counts once the read model has fallen behind again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpRound(u64);

#[derive(Debug, Default)]
struct ReadModel {
    /// The monotonic time since which it is behind; `None` once it has caught up.
    behind_since: Option<Duration>,
    round: CatchUpRound,
    /// Whether it is joining its group. The position of its group says nothing yet, because the join may move it back.
    is_joining: bool,
    /// Whether none of its workers stays up.
    is_down: bool,
    /// The newest known epoch of its group.
    epoch: GroupEpoch,
    /// Whether it has caught up at least once since the process started.
    is_built: bool,
}

impl ReadModel {
    fn fall_behind(&mut self, now: Duration) {
        self.behind_since.get_or_insert(now);
        self.round.0 += 1;
    }

    fn current_round(&self) -> Option<CatchUpRound> {
        let can_catch_up = self.behind_since.is_some() && !self.is_joining && !self.is_down;
        can_catch_up.then_some(self.round)
    }
}

impl ReadModels {
    /// Notes that a broadcast service is about to join its group, for the first time or again.
    pub fn begin_join(&self, group: &GroupName, now: Duration) {
        self.change(|models| {
            let model = models.entry(group.clone()).or_default();
            model.is_joining = true;
            model.fall_behind(now);
        });
    }

    pub fn end_join(&self, group: &GroupName) {
        self.change_one(group, |model| model.is_joining = false);
    }

    pub fn set_down(&self, group: &GroupName, is_down: bool, now: Duration) {
        self.change_one(group, |model| {
            if model.is_down != is_down {
                model.is_down = is_down;
                model.fall_behind(now);
            }
        });
    }

    /// Lets all read models fall behind, because the process was out of reach, and they may have missed events.
    pub fn fall_behind(&self, now: Duration) {
        self.change(|models| models.values_mut().for_each(|model| model.fall_behind(now)));
    }

    /// Lets one read model fall behind, because its source was out of reach.
    pub(crate) fn restart_round(&self, group: &GroupName, now: Duration) {
        self.change_one(group, |model| model.fall_behind(now));
    }

    /// Notes that a group gets events of this epoch. If its read model has caught up in an earlier epoch, a seek may
    /// have moved it back. A process without a replica learns of a seek in no other way.
    pub(crate) fn note_epoch(&self, group: &GroupName, epoch: GroupEpoch, now: Duration) {
        self.change_one(group, |model| {
            if epoch > model.epoch {
                model.epoch = epoch;
                model.fall_behind(now);
            }
        });
    }

    /// Notes that a read model has caught up in this epoch of its group.
    pub fn end_round(&self, group: &GroupName, round: CatchUpRound, epoch: GroupEpoch) {
        self.change_one(group, |model| {
            if model.current_round() == Some(round) {
                model.behind_since = None;
                model.epoch = epoch;
                model.is_built = true;
            }
        });
    }

    pub fn remove(&self, group: &GroupName) {
        self.change(|models| models.retain(|name, _| name != group));
    }

    /// The current round of a read model; `None` if it has caught up, or cannot begin to.
    pub fn round(&self, group: &GroupName) -> Option<CatchUpRound> {
        self.models.borrow().get(group)?.current_round()
    }

    /// Waits until the read model can begin to catch up.
    pub(crate) async fn next_round(&self, group: &GroupName) -> CatchUpRound {
        let mut changes = self.models.subscribe();
        loop {
            if let Some(round) = self.round(group) {
                return round;
            }
            changes.changed().await.expect("this value has the sender");
        }
    }

    /// The monotonic time since which a read model is behind. `None` for all other groups.
    pub fn behind_since(&self, group: &GroupName) -> Option<Duration> {
        self.models.borrow().get(group)?.behind_since
    }

    pub(crate) fn first_behind(&self) -> Option<GroupName> {
        let models = self.models.borrow();
        models.iter().find(|(_, model)| model.behind_since.is_some()).map(|(name, _)| name.clone())
    }

    /// The earliest of the times since which the read models are behind.
    pub(crate) fn any_behind_since(&self) -> Option<Duration> {
        self.models.borrow().values().filter_map(|model| model.behind_since).min()
    }

    /// A read model that has never caught up.
    pub fn first_unbuilt(&self) -> Option<GroupName> {
        let models = self.models.borrow();
        models.iter().find(|(_, model)| !model.is_built).map(|(name, _)| name.clone())
    }

    pub fn is_any_behind(&self) -> bool {
        self.is_any_behind.load(Ordering::SeqCst)
    }

    fn change_one(&self, group: &GroupName, change: impl FnOnce(&mut ReadModel)) {
        self.change(|models| {
            if let Some(model) = models.get_mut(group) {
                change(model);
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<GroupName, ReadModel>)) {
        self.models.send_modify(|models| {
            change(models);
            let is_any_behind = models.values().any(|model| model.behind_since.is_some());
            self.is_any_behind.store(is_any_behind, Ordering::SeqCst);
        });
    }
}
