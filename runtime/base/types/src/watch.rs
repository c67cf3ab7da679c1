//! Watching a key: what a watcher has seen, and what it gets next.
//!
//! A node keeps nothing for a watcher. Each [`Update`] has a [`WatchPosition`], from which any node finds the next ones.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::layout::entries::MapEntry;
use crate::layout::history::{Change, HistoryHead};

/// How long an HTTP request waits for the updates of a key. A stream sends a heartbeat after this time.
pub const WATCH_WAIT: Duration = Duration::from_secs(5);

/// What a watcher has seen of a key. Its text is `NUMBER-DIGEST-STATE`, or only a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchPosition {
    /// The number of its last change, or 0.
    pub number: u64,
    /// The [digest](Change::digest) of that change. With 0, any change with this number will do.
    digest: u64,
    /// The hash of its last state, or 0.
    state_hash: u64,
}

/// A text is no [`WatchPosition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("expected the position of an update, or the number of a change")]
pub struct BadPosition;

/// One piece of news for a watcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub position: WatchPosition,
    pub news: News,
}

/// The content of an [`Update`]. A state is `None` if the key has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    State(Option<MapEntry>),
    Change(Change),
    /// The state, for a watcher whose next change no longer exists.
    Reset(Option<MapEntry>),
}

/// A key at one moment.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    pub state: Option<MapEntry>,
    pub history: Option<HistoryHead>,
}

impl WatchPosition {
    /// The position of a client that has read the history up to this change, and has seen no state.
    pub const fn after(change: &Change) -> Self {
        Self { number: change.number, digest: change.digest, state_hash: 0 }
    }

    fn precedes(self, change: &Change) -> bool {
        change.number == self.number + 1 && (self.digest == 0 || change.follows(self.digest))
    }
}

impl WatchedKey {
    /// The position of a watcher that has seen everything.
    pub fn position(&self) -> WatchPosition {
        let (number, digest) = self.history.map_or((0, 0), |head| (head.last, head.digest));
        let (version, json) =
            self.state.as_ref().map_or((0, &[][..]), |state| (state.version, &state.json));
        WatchPosition { number, digest, state_hash: xxh3_64_with_seed(json, version.into()) }
    }

    /// The number of the change that a watcher needs next, if the history has it.
    pub fn next_change(&self, seen: WatchPosition) -> Option<u64> {
        seen.number
            .checked_add(1)
            .filter(|&next| self.history.is_some_and(|head| head.contains(next)))
    }

    /// The updates for a watcher of changes, given a page of the changes from the [next one](Self::next_change) on.
    pub fn updates(self, mut seen: WatchPosition, changes: Vec<Change>) -> Vec<Update> {
        let newest = self.position();
        let mut updates = Vec::with_capacity(changes.len() + 1);
        for change in changes {
            if !seen.precedes(&change) {
                break;
            }
            seen = WatchPosition { state_hash: seen.state_hash, ..WatchPosition::after(&change) };
            updates.push(Update { position: seen, news: News::Change(change) });
        }
        if seen.number == newest.number && [0, newest.digest].contains(&seen.digest) {
            updates.extend(self.state_update(Some(seen)));
        } else if updates.is_empty() {
            updates.push(Update { position: newest, news: News::Reset(self.state) });
        }
        updates
    }

    /// The state, unless the watcher has it.
    pub fn state_update(self, seen: Option<WatchPosition>) -> Option<Update> {
        let position = self.position();
        if seen.is_some_and(|seen| seen.state_hash == position.state_hash) {
            return None;
        }
        Some(Update { position, news: News::State(self.state) })
    }
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{:x}", self.number, self.digest, self.state_hash)
    }
}

impl FromStr for WatchPosition {
    type Err = BadPosition;

    fn from_str(text: &str) -> Result<Self, BadPosition> {
        let (number, hashes) = text.split_once('-').unwrap_or((text, "0-0"));
        let (digest, state_hash) = hashes.split_once('-').ok_or(BadPosition)?;
        let hex = |text| u64::from_str_radix(text, 16).map_err(|_| BadPosition);
        let number = number.parse().map_err(|_| BadPosition)?;
        Ok(Self { number, digest: hex(digest)?, state_hash: hex(state_hash)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::entries::EntryWrites;
    use crate::layout::history::{AppendingCall, HISTORY_MAP, NewChanges, change_name};

    struct Stored {
        key: WatchedKey,
        changes: Vec<Change>,
    }

    /// A key whose history has one change for each letter, and whose state is all of them.
    fn key(id: u64, letters: &str, keep: Option<u64>) -> Stored {
        let entry = |text: String| MapEntry { version: 1, json: text.into() };
        let values = letters.chars().map(|letter| entry(letter.into())).collect();
        let call = AppendingCall {
            new_id: id,
            time_ms: 1,
            state_before: b"",
            state_after: b"",
            state_version: 1,
        };
        let mut writes = EntryWrites::default();
        let history = NewChanges { values, keep }.append(None, call, &mut writes).unwrap();
        let numbers = history.into_iter().flat_map(|head| head.first..=head.last);
        let stored =
            |number| writes.maps[HISTORY_MAP].entries[&change_name(number)].clone().unwrap();
        let changes =
            numbers.map(|number| Change::parse(number, stored(number)).unwrap()).collect();
        Stored { key: WatchedKey { state: Some(entry(letters.into())), history }, changes }
    }

    /// The updates as text, when a page has at most two changes.
    fn next(seen: WatchPosition, Stored { key, changes }: Stored) -> String {
        let from = key.next_change(seen).unwrap_or(u64::MAX);
        let page = changes.into_iter().filter(|change| change.number >= from).take(2).collect();
        let texts = key.updates(seen, page).into_iter().map(|update| match update.news {
            News::State(_) => format!("state@{}", update.position.number),
            News::Change(change) => format!("change@{}", change.number),
            News::Reset(_) => format!("reset@{}", update.position.number),
        });
        texts.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_state_follows_the_changes_that_have_led_to_it() {
        let seen = key(1, "ab", None).key.position();
        assert_eq!(next(seen, key(1, "ab", None)), "");
        assert_eq!(next(seen, key(1, "abcd", None)), "change@3 change@4 state@4");
        assert_eq!(next(seen, key(1, "abcde", None)), "change@3 change@4");
        assert_eq!(next(seen, key(1, "abc", Some(1))), "change@3 state@3");
        assert_eq!(next(key(1, "", None).key.position(), key(1, "a", None)), "change@1 state@1");
        assert_eq!(next("2".parse().unwrap(), key(9, "xyz", None)), "change@3 state@3");
    }

    #[test]
    fn a_position_that_was_trimmed_deleted_or_restored_away_is_reset() {
        let seen = key(1, "ab", None).key.position();
        assert_eq!(next(seen, key(1, "abcd", Some(1))), "reset@4");
        assert_eq!(next(seen, key(1, "", None)), "reset@0");
        assert_eq!(next(seen, key(2, "ab", None)), "reset@2");
        assert_eq!(next(seen, key(2, "abc", None)), "reset@3");
        assert_eq!(next(seen, key(1, "a", None)), "reset@1");
        assert_eq!(next(seen, key(1, "axc", None)), "reset@3");
        assert_eq!(next(u64::MAX.to_string().parse().unwrap(), key(1, "a", None)), "reset@1");
    }

    #[test]
    fn a_position_is_read_back_from_its_text() {
        let position = key(1, "ab", None).key.position();
        assert_eq!(position.to_string().parse(), Ok(position));
        for text in ["", "x", "1-2", "1-2-3-4", "-1"] {
            assert_eq!(text.parse::<WatchPosition>(), Err(BadPosition), "{text}");
        }
    }
}
