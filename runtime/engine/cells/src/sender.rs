//! The sender: sorts the events of the log into packs, and decides which pack goes next. No I/O and no clock.
//!
//! Invariant: each event below the [floors](Sender::floors) is in a confirmed pack, and the packs of a partition form a
//! chain without a gap. So a new sender can begin at any floors and last packs of the same moment.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_types::cell::Serial;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{LastPack, Sent};
use tidings_types::offset::Offset;
use tokio::time::Instant;

use crate::lost::{Likeness, LostEvents};
use crate::pack::{Outgoing, Pack, PackBuilder};
use crate::scan::Scanned;
use crate::view::{Layout, Progress};
use crate::wire::Resend;

/// The size of the unconfirmed events from which on the sender reads no further.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The most positions of the scan that wait to become the floors.
const STOPS_MAX: usize = 1_024;
/// The time from the last pack to the first empty pack. Each further one waits four times as long.
const PROBE_AFTER: Duration = Duration::from_secs(3);
const PROBE_AFTER_MAX: Duration = Duration::from_secs(600);
/// The pause after a failure. It doubles with each further failure.
const RETRY_AFTER: Duration = Duration::from_millis(50);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Sender {
    outlets: Vec<Outlet>,
    /// All events through this serial are in packs, or need none.
    scanned: Serial,
    stops: VecDeque<Stop>,
    floors: BTreeMap<TopicId, Offset>,
    n_queued_bytes: usize,
}

/// A position of the scan.
struct Stop {
    through: Serial,
    positions: BTreeMap<TopicId, Offset>,
    /// The wall time at which the first event since the previous stop was stored.
    stored_ms: u64,
}

/// The packs of one partition.
struct Outlet {
    confirmed: LastPack,
    round: u64,
    /// The pack after the confirmed one, until the broker has confirmed it too.
    current: Option<CurrentPack>,
    queue: VecDeque<PackBuilder>,
    /// When the current pack is sent again, or else an empty one.
    due: Option<Instant>,
    probe_after: Duration,
}

struct CurrentPack {
    pack: Pack,
    /// The serial of its first event, unless it is empty.
    first: Option<Serial>,
    n_events: u64,
    n_bytes: usize,
    is_in_flight: bool,
    retry_after: Duration,
}

/// A pack that has to be appended to the channel of its partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DuePack {
    pub(crate) partition: u16,
    pub(crate) pack: Pack,
}

impl Sender {
    /// A sender that begins with an empty pack to each partition that has had one. No earlier sender has used `round`.
    pub(crate) fn new(sent: Sent, n_partitions: u16, round: u64, now: Instant) -> Self {
        let outlet = |partition| Outlet {
            confirmed: sent.partitions.get(&partition).copied().unwrap_or_default(),
            round,
            current: None,
            queue: VecDeque::new(),
            due: None,
            probe_after: PROBE_AFTER,
        };
        let mut sender = Self {
            outlets: (0..n_partitions).map(outlet).collect(),
            scanned: Serial::default(),
            stops: VecDeque::new(),
            floors: sent.floors,
            n_queued_bytes: 0,
        };
        sender.probe_all(now);
        sender
    }

    /// For each topic, the offset below which the broker has confirmed all events.
    pub(crate) const fn floors(&self) -> &BTreeMap<TopicId, Offset> {
        &self.floors
    }

    /// What the log has to record, so that the next leader goes on from here.
    pub(crate) fn sent(&self) -> Sent {
        let packs =
            (0..).zip(&self.outlets).map(|(partition, outlet)| (partition, outlet.confirmed));
        let partitions = packs.filter(|(_, pack)| *pack != LastPack::default()).collect();
        Sent { floors: self.floors.clone(), partitions }
    }

    /// The wall time at which the oldest unconfirmed event was stored.
    pub(crate) fn unsent_since_ms(&self) -> Option<u64> {
        self.stops.front().map(|stop| stop.stored_ms)
    }

    pub(crate) const fn has_capacity(&self) -> bool {
        self.n_queued_bytes < QUEUED_BYTES_MAX
    }

    /// Takes the next events of the log.
    pub(crate) fn take(
        &mut self,
        scanned: &Scanned,
        layout: &Layout,
        lost: Option<&Arc<LostEvents>>,
    ) {
        let Some(topic) = layout.topics.get(&scanned.topic) else { return };
        let of_section = layout.restore_epochs.serial(scanned.place, Offset::ZERO);
        for (offset, event) in scanned.events().filter(|(_, it)| !it.is_from_broker()) {
            let serial = Serial { offset, ..of_section };
            // A topic can have events from before it was shared.
            if serial <= self.scanned {
                continue;
            }
            self.scanned = serial;
            let partition = layout.ownership.partition_of(&event);
            let outlet =
                self.outlets.get_mut(usize::from(partition)).expect("each partition has an outlet");
            let is_known =
                |lost: &Arc<LostEvents>| lost.compare(topic.as_str(), &event) != Likeness::New;
            if serial <= outlet.confirmed.through {
                continue;
            }
            if outlet.queue.back().is_none_or(|pack| !pack.has_capacity_for(&event)) {
                outlet.queue.push_back(PackBuilder::new(serial));
            }
            // A pack must pass it nevertheless. Otherwise a sender that goes back after the recovery would send it.
            if lost.is_some_and(is_known) {
                continue;
            }
            let tenure = layout.ownership.tenure(partition);
            let is_direct = tenure.is_some_and(|it| it.was_direct(scanned.place));
            let pack = outlet.queue.back_mut().expect("it has capacity");
            pack.push(Outgoing { topic, serial, is_direct, event: &event });
            self.n_queued_bytes += event.encoded_bytes();
        }
    }

    /// Notes that the scan has reached these positions. The first event since the last call was stored at `stored_ms`.
    pub(crate) fn stop_at(&mut self, positions: BTreeMap<TopicId, Offset>, stored_ms: u64) {
        let merged = (self.stops.len() == STOPS_MAX).then(|| self.stops.pop_back()).flatten();
        let stored_ms = merged.map_or(stored_ms, |stop| stop.stored_ms);
        self.stops.push_back(Stop { through: self.scanned, positions, stored_ms });
        self.raise_floors();
    }

    /// Notes that the scan has reached the ends of this moment.
    pub(crate) fn reach(&mut self, progress: &Progress, now: Instant) {
        let restore_epochs = &progress.layout.restore_epochs;
        self.scanned = self.scanned.max(restore_epochs.end_of(progress.applied));
        // Such a partition becomes direct when a pack comes back that is not older than its last event.
        for (&partition, &last) in &progress.indirect {
            let Some(outlet) = self.outlets.get_mut(usize::from(partition)) else { continue };
            let through =
                outlet.current.as_ref().map_or(outlet.confirmed.through, |it| it.pack.through);
            if through < restore_epochs.end_of(last) && outlet.current.is_none() {
                outlet.due = Some(now);
            }
        }
    }

    /// The packs that have to be sent now. Each needs a call of [`Self::confirmed`] or [`Self::failed`].
    pub(crate) fn due_packs(&mut self, now: Instant) -> Vec<DuePack> {
        let outlets = (0..).zip(&mut self.outlets);
        outlets
            .filter_map(|(partition, it)| {
                Some(DuePack { partition, pack: it.due_pack(self.scanned, now)? })
            })
            .collect()
    }

    /// When [`Self::due_packs`] has something without any other change.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.outlets.iter().filter_map(|outlet| outlet.due).min()
    }

    /// Notes that the broker has stored the pack of a partition at this offset. Returns the number of its events.
    pub(crate) fn confirmed(&mut self, partition: u16, offset: u64, now: Instant) -> u64 {
        let outlet = self.outlet(partition);
        let sent = outlet.current.take().expect("its pack was in flight");
        outlet.confirmed = LastPack { through: sent.pack.through, offset };
        outlet.probe_after = if sent.n_events > 0 {
            PROBE_AFTER
        } else {
            PROBE_AFTER_MAX.min(outlet.probe_after * 4)
        };
        outlet.due = Some(now + outlet.probe_after);
        self.n_queued_bytes -= sent.n_bytes;
        self.raise_floors();
        sent.n_events
    }

    pub(crate) fn failed(&mut self, partition: u16, now: Instant) {
        let outlet = self.outlet(partition);
        let current = outlet.current.as_mut().expect("its pack was in flight");
        current.is_in_flight = false;
        outlet.due = Some(now + current.retry_after);
        current.retry_after = RETRY_AFTER_MAX.min(current.retry_after * 2);
    }

    /// Whether some pack has failed, and is not confirmed yet.
    pub(crate) fn is_retrying(&self) -> bool {
        self.outlets
            .iter()
            .flat_map(|outlet| &outlet.current)
            .any(|it| it.retry_after > RETRY_AFTER)
    }

    /// Sends an empty pack to each idle partition that has had a pack, because the broker may have lost its tail.
    pub(crate) fn probe_all(&mut self, now: Instant) {
        let idle = self.outlets.iter_mut().filter(|outlet| outlet.current.is_none());
        for outlet in idle.filter(|outlet| outlet.confirmed != LastPack::default()) {
            outlet.due = Some(now);
            outlet.probe_after = PROBE_AFTER;
        }
    }

    /// Whether a receiver lacks events that this sender has not begun to send again.
    pub(crate) fn is_new(&self, resend: &Resend) -> bool {
        let outlet = self.outlets.get(usize::from(resend.partition));
        outlet.is_some_and(|it| it.round == resend.round && resend.after < it.confirmed.through)
    }

    /// Forgets all unconfirmed packs, and goes back as far as these requests ask. The scan must begin again at
    /// `floors`, and no pack may still be in flight.
    pub(crate) fn restart(
        &mut self,
        resends: &[Resend],
        floors: BTreeMap<TopicId, Offset>,
        now: Instant,
    ) {
        for outlet in &mut self.outlets {
            outlet.queue.clear();
            if outlet.current.take().is_some() {
                outlet.due = Some(now);
            }
        }
        for resend in resends {
            let outlet = self.outlet(resend.partition);
            outlet.confirmed.through = outlet.confirmed.through.min(resend.after);
            outlet.round += 1;
            outlet.due = Some(now + PROBE_AFTER);
        }
        self.scanned = Serial::default();
        self.stops.clear();
        self.floors = floors;
        self.n_queued_bytes = 0;
    }

    fn raise_floors(&mut self) {
        let oldest = self.outlets.iter().filter_map(Outlet::oldest_unconfirmed).min();
        while self.stops.front().is_some_and(|stop| oldest.is_none_or(|it| stop.through < it)) {
            self.floors = self.stops.pop_front().expect("it has a front").positions;
        }
    }

    fn outlet(&mut self, partition: u16) -> &mut Outlet {
        self.outlets.get_mut(usize::from(partition)).expect("each partition has an outlet")
    }
}

impl Outlet {
    fn oldest_unconfirmed(&self) -> Option<Serial> {
        let of_current = self.current.as_ref().and_then(|it| it.first);
        of_current.or_else(|| self.queue.front().map(|pack| pack.first))
    }

    fn due_pack(&mut self, scanned: Serial, now: Instant) -> Option<Pack> {
        let is_due = self.due.is_some_and(|due| due <= now);
        if self.current.is_none() && (is_due || !self.queue.is_empty()) {
            self.current = Some(self.next_pack(scanned));
        } else if !is_due {
            return None;
        }
        self.due = None;
        let current = self.current.as_mut().filter(|it| !it.is_in_flight)?;
        current.is_in_flight = true;
        Some(current.pack.clone())
    }

    fn next_pack(&mut self, scanned: Serial) -> CurrentPack {
        let builder = self.queue.pop_front();
        let after = self.confirmed.through;
        let through = match &builder {
            Some(builder) if !self.queue.is_empty() => builder.last,
            _ => scanned.max(after),
        };
        CurrentPack {
            first: builder.as_ref().map(|it| it.first),
            n_events: builder.as_ref().map_or(0, |it| it.n_events),
            n_bytes: builder.as_ref().map_or(0, PackBuilder::n_bytes),
            pack: Pack {
                after,
                through,
                round: self.round,
                runs: builder.map(PackBuilder::finish).unwrap_or_default(),
            },
            is_in_flight: false,
            retry_after: RETRY_AFTER,
        }
    }
}
