//! The keys whose watchers wait at this node, and the signal that wakes them.
//!
//! The signal has no content: each watcher reads the store at its own pace. So applying an entry costs one lookup for
//! each written row of a watched group, and never waits for a watcher.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::store::{StoreWrite, Table};
use tokio::sync::watch;

type Signals = HashMap<Bytes, watch::Sender<()>>;

/// A group is listed only while one of its keys is, and a key only while it has a [`KeySubscription`].
#[derive(Debug, Default)]
pub(crate) struct WatchedKeys(Mutex<HashMap<GroupId, Signals>>);

/// One watcher's interest in a key.
pub(crate) struct KeySubscription<'a> {
    keys: &'a WatchedKeys,
    group: GroupId,
    key: Bytes,
    /// Only `drop` takes it.
    signal: Option<watch::Receiver<()>>,
}

impl WatchedKeys {
    /// A watcher subscribes before it reads the store, so that no write falls between the two.
    pub(crate) fn subscribe(&self, group: GroupId, key: &str) -> KeySubscription<'_> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let signal =
            self.0.lock().entry(group).or_default().entry(key.clone()).or_default().subscribe();
        KeySubscription { keys: self, group, key, signal: Some(signal) }
    }

    /// Wakes the watchers whose keys these effects may have changed. The store has their writes already.
    pub(crate) fn apply_effects(&self, effects: &[Effect]) {
        let groups = self.0.lock();
        if groups.is_empty() {
            return;
        }
        for effect in effects {
            match effect {
                Effect::Write(
                    StoreWrite::Put { table: Table::State(group), key, .. }
                    | StoreWrite::Delete { table: Table::State(group), key },
                ) => wake(groups.get(group).and_then(|signals| signals.get(key))),
                Effect::Write(StoreWrite::DeleteRange { table: Table::State(group), .. }) => {
                    wake(groups.get(group).into_iter().flat_map(Signals::values));
                }
                // The group's keys may have moved to another cell.
                Effect::GroupChanged(changed) if changed.ownership.is_some() => {
                    wake(groups.get(&changed.group).into_iter().flat_map(Signals::values));
                }
                _ => {}
            }
        }
    }

    /// A snapshot replaces the store without effects.
    pub(crate) fn wake_all(&self) {
        wake(self.0.lock().values().flat_map(Signals::values));
    }
}

fn wake<'a>(signals: impl IntoIterator<Item = &'a watch::Sender<()>>) {
    for signal in signals {
        signal.send_replace(());
    }
}

impl KeySubscription<'_> {
    /// Waits until the key may have changed since the subscription, or since the last such wait.
    pub(crate) async fn written(&mut self) {
        let signal = self.signal.as_mut().expect("it is not dropped yet");
        signal.changed().await.expect("a key stays listed while it has a subscription");
    }
}

impl Drop for KeySubscription<'_> {
    fn drop(&mut self) {
        let mut groups = self.keys.0.lock();
        self.signal = None;
        let Some(signals) = groups.get_mut(&self.group) else { return };
        if signals.get(&self.key).is_some_and(watch::Sender::is_closed) {
            signals.remove(&self.key);
        }
        if signals.is_empty() {
            groups.remove(&self.group);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_write_wakes_only_the_watchers_of_its_key_and_the_last_one_leaves_nothing_behind() {
        let keys = WatchedKeys::default();
        let [group, other] = [1, 2].map(GroupId::new);
        let mut watchers = [(group, "a"), (group, "a"), (group, "b"), (other, "a")]
            .map(|(group, key)| keys.subscribe(group, key));
        drop(keys.subscribe(group, "a"));
        keys.apply_effects(&[Effect::Write(StoreWrite::Delete {
            table: Table::State(group),
            key: "a".into(),
        })]);
        let woken = watchers.each_mut().map(|watcher| watcher.written().now_or_never().is_some());
        assert_eq!(woken, [true, true, false, false]);
        drop(watchers);
        assert!(keys.0.lock().is_empty());
    }
}
