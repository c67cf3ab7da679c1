//! Finds the event types of which a service in this process can decode no event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use tidings_api::{UndecodableInfo, time_text};
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::erasure::{ERASED_TEXT, quoted_key, quotes_erased};
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::records::Event;
use tidings_types::seam::Clock;

/// The number of undecodable events in a row at which the service is probably at fault. Fewer undecodable events in a
/// row are the mistakes of a publisher, and only dead letters.
const EVENTS_MIN: u64 = 5;
/// The most event types whose failures are counted. Publishers choose the versions of types, so their number needs a
/// limit.
const TYPES_MAX: usize = 32;

/// The failures of each type, with the hash of the key of the last one.
type Types = BTreeMap<String, (UndecodableInfo, u64)>;

/// For each event type, the undecodable events since the last event that was decoded. All workers
/// of a service share it.
#[derive(Debug, Default)]
pub struct DecodeFailures {
    /// Whether `types` has an entry, so that a healthy service takes no lock for each event.
    has_any: AtomicBool,
    types: RwLock<Types>,
}

impl DecodeFailures {
    /// Takes the result of one event of this type.
    pub fn record(&self, event: &Event, result: &DeliveryResult, clock: &dyn Clock) {
        match result {
            DeliveryResult::DeadLetter { reason: DeadReason::Undecodable, message, .. } => {
                self.change(|types| add(types, event, message, clock.wall_ms()));
            }
            _ if !self.has_any.load(Ordering::Relaxed) => {}
            DeliveryResult::NotStarted | DeliveryResult::Ignored | DeliveryResult::Reacted(_) => {}
            _ => {
                let kind = event.kind();
                if self.types.read().contains_key(kind) {
                    self.change(|types| drop(types.remove(kind)));
                }
            }
        }
    }

    /// The types with enough undecodable events in a row that the fault is probably in the service.
    pub(crate) fn list(&self) -> Vec<UndecodableInfo> {
        let types = self.types.read();
        types
            .values()
            .map(|(failures, _)| failures)
            .filter(|it| it.events >= EVENTS_MIN)
            .cloned()
            .collect()
    }

    pub fn forget_error_texts(&self, is_erased: &dyn Fn(u64) -> bool) {
        self.change(|types| {
            for (failures, _) in
                types.values_mut().filter(|(_, key_hash)| quotes_erased(&[*key_hash], is_erased))
            {
                failures.last_error = ERASED_TEXT.to_owned();
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Types)) {
        let mut types = self.types.write();
        change(&mut types);
        self.has_any.store(!types.is_empty(), Ordering::Relaxed);
    }
}

fn add(types: &mut Types, event: &Event, error: &str, wall_ms: u64) {
    let kind = event.kind();
    if types.len() == TYPES_MAX && !types.contains_key(kind) {
        let rarest = types.values().min_by_key(|(failures, _)| failures.events);
        let rarest = rarest.map(|(failures, _)| failures.kind.clone());
        types.remove(&rarest.unwrap_or_default());
    }
    let (failures, key_hash) = types.entry(kind.to_owned()).or_insert_with(|| {
        let kind = kind.to_owned();
        let since = time_text(wall_ms);
        (UndecodableInfo { kind, since, ..UndecodableInfo::default() }, 0)
    });
    failures.events += 1;
    *key_hash = quoted_key(event);
    cut_message(error).clone_into(&mut failures.last_error);
}
