//! Checks the partitions of a topic against a log, a group and the position at the broker.

use std::time::Duration;

use proptest::prelude::*;
use tidings_types::layout::acks::AckRange;

use super::*;

const LATER: Duration = Duration::from_secs(3);

/// One partition with a log and a group, and the position that the broker has.
struct World {
    partitions: Partitions<Offset>,
    session: u64,
    now: Instant,
    /// The next event to read.
    next: Offset,
    committed: Offset,
    /// Copies in the log: where from, and whether the group has settled them.
    log: Vec<(Origin, bool)>,
    handled: Vec<Offset>,
}

impl World {
    fn new() -> Self {
        let now = Instant::now();
        let partitions = Partitions::new(7);
        let next = Offset::ZERO;
        let committed = Offset::ZERO;
        let mut world = Self {
            partitions,
            session: 0,
            now,
            next,
            committed,
            log: Vec::new(),
            handled: Vec::new(),
        };
        world.gain();
        world
    }

    fn gain(&mut self) {
        self.session = self.partitions.gain(0, 0, self.now + LATER);
        self.next = self.committed;
    }

    fn read(&mut self, n_events: u64) {
        let events = (0..n_events).map(|n| self.next.plus(n)).collect::<Vec<_>>();
        let read = events.iter().map(|offset| (*offset, *offset));
        let session = self.session;
        if self.partitions.read(PartitionSession { partition: 0, session }, read).is_none() {
            return;
        }
        for offset in events {
            let from =
                Origin { session, position: EventPosition { partition: 0, offset }, fence: 0 };
            self.partitions.copied(Offset::new(self.log.len() as u64), from, 100);
            self.log.push((from, false));
            self.next = offset.next();
        }
    }

    /// The group takes the n-th unsettled copy, and handles it if it may.
    fn deliver(&mut self, n: usize) {
        let now = self.now;
        let mut unsettled = self.log.iter_mut().filter(|(_, is_settled)| !is_settled);
        let Some((from, is_settled)) = unsettled.nth(n) else { return };
        *is_settled = true;
        if self.partitions.try_start(*from, now) {
            self.handled.push(from.position.offset);
        }
    }

    fn progress(&self) -> Progress {
        let numbered = (0..).zip(&self.log);
        let unsettled = numbered.filter(|(_, (_, is_settled))| !is_settled);
        let range = |(at, _)| AckRange { start: Offset::new(at), len: 1 };
        Progress {
            end: Offset::new(self.log.len() as u64),
            unsettled: unsettled.map(range).collect(),
        }
    }

    fn commit(&mut self) {
        let settled = self.partitions.settle(&self.progress());
        self.partitions.confirm(settled);
        self.partitions.take_confirmed(0);
        self.committed = self.partitions.position(0).unwrap_or(self.committed);
    }
}

proptest! {
    /// Whatever happens to a partition: the broker never gets a position above an event that no handler
    /// got, and at the end all events are handled.
    #[test]
    fn nothing_is_committed_before_it_is_handled(steps in prop::collection::vec((0_u8..8, 0_u64..9), 0..80)) {
        let mut world = World::new();
        for (what, n) in steps {
            match what {
                0 | 1 => world.read(n),
                2 | 3 => world.deliver(n as usize),
                4 => world.commit(),
                5 => world.now += LATER / 2,
                6 => world.partitions.extend(0, world.now + LATER),
                _ => match n {
                    0..2 => world.partitions.leave(0),
                    2 => world.partitions.lose(0),
                    _ => world.gain(),
                },
            }
            let all = (0..world.committed.get()).map(Offset::new);
            prop_assert!(all.into_iter().all(|offset| world.handled.contains(&offset)));
        }
        world.gain();
        world.read(5);
        (0..world.log.len()).for_each(|_| world.deliver(0));
        world.commit();
        prop_assert_eq!(world.committed, world.next);
    }

    /// A partition that is given up in order leaves no event that is handled twice, in any order of
    /// handling.
    #[test]
    fn the_next_owner_repeats_nothing(order in prop::collection::vec(0_usize..20, 0..20)) {
        let mut world = World::new();
        world.read(20);
        order.into_iter().for_each(|n| world.deliver(n));
        world.partitions.leave(0);
        (0..20).for_each(|_| world.deliver(0));
        world.commit();
        prop_assert_eq!(world.partitions.n_unfinished(0), 0);
        world.gain();
        world.read(20 - world.committed.get());
        (0..20).for_each(|_| world.deliver(0));
        let mut handled = world.handled.clone();
        handled.sort_unstable();
        prop_assert_eq!(handled, (0..20).map(Offset::new).collect::<Vec<_>>());
    }
}

/// When an operator redrives a dead letter, it does not matter which process owns its partition by
/// now.
#[test]
fn settled_events_can_be_redriven() {
    let mut world = World::new();
    world.read(2);
    world.deliver(0);
    let dead = world.log[0].0;
    let open = world.log[1].0;
    world.partitions.dead_lettered(dead);
    world.commit();
    world.now += 2 * LATER;
    assert!(world.partitions.try_start(dead, world.now));
    assert!(!world.partitions.try_start(open, world.now));
    assert!(world.partitions.is_interrupted(0));
    world.gain();
    assert!(world.partitions.try_start(dead, world.now));
    assert!(!world.partitions.try_start(open, world.now));
    assert!(
        world.partitions.try_start(Origin { session: 5, ..open }, world.now),
        "of an earlier process"
    );
}

/// The broker cannot store a dead letter now. The other events must be acknowledged, and the dead letter must
/// be read again if the process crashes.
#[test]
fn a_dead_letter_that_the_broker_lacks_holds_back_only_itself() {
    let mut world = World::new();
    world.read(3);
    (0..3).for_each(|_| world.deliver(0));
    world.partitions.dead_lettered(world.log[1].0);
    let settled = world.partitions.settle(&world.progress());
    world.partitions.confirm(settled);
    assert_eq!(world.partitions.take_confirmed(0), [0, 2].map(Offset::new));
    assert_eq!(world.partitions.position(0), Some(Offset::new(1)));
    assert_eq!(world.partitions.n_open(0), 1, "it counts for the window");

    let dead = world.partitions.take_dead_letters();
    world.partitions.confirm_dead_letters(dead);
    assert_eq!(world.partitions.take_confirmed(0), [Offset::new(1)]);
    assert_eq!(world.partitions.position(0), Some(Offset::new(3)));
}

/// An event that was read before a partition was lost and regained comes again, after everything
/// before it. If it was copied as well, it would be handled first.
#[test]
fn events_of_an_earlier_session_are_not_copied() {
    let mut world = World::new();
    let earlier = world.session;
    world.gain();
    let late = [(Offset::new(8), Offset::new(8))];
    assert_eq!(
        world
            .partitions
            .read(PartitionSession { partition: 0, session: earlier }, late.into_iter()),
        None
    );
    assert_eq!(world.partitions.n_open(0), 0);
    assert_eq!(
        world
            .partitions
            .read(PartitionSession { partition: 0, session: world.session }, late.into_iter()),
        Some(0)
    );
}

/// While the events that earlier handlers emitted are on their way to the broker, a later event is
/// refused. The report about it is not there yet, so the event must be read again if the process
/// crashes.
#[test]
fn a_refused_event_is_not_committed_before_its_report() {
    let mut world = World::new();
    world.read(2);
    (0..2).for_each(|_| world.deliver(0));
    let settled = world.partitions.settle(&world.progress());
    let session = world.session;
    let offset = Offset::new(2);
    world
        .partitions
        .read(PartitionSession { partition: 0, session }, [(offset, offset)].into_iter());
    let position = EventPosition { partition: 0, offset };
    world.partitions.refuse(Origin { session, position, fence: 0 });
    world.partitions.confirm(settled);
    assert_eq!(world.partitions.position(0), Some(offset));
    let refused = world.partitions.take_refused();
    world.partitions.confirm(refused);
    assert_eq!(world.partitions.position(0), Some(offset.next()));
}

/// The lease runs out during a handover, and is extended again.
#[test]
fn no_event_overtakes_one_that_was_left_out() {
    let mut world = World::new();
    world.read(3);
    world.deliver(2);
    world.partitions.leave(0);
    world.now += LATER;
    world.deliver(0);
    world.partitions.extend(0, world.now + LATER);
    world.deliver(0);
    assert_eq!(world.handled, [Offset::new(2)]);
}

/// The window must be reported while it is used up, by events or by bytes, and no longer once the events
/// are settled. An unsettled event in between must keep its share.
#[test]
fn the_window_is_used_by_unsettled_events_only() {
    let mut partitions = Partitions::new(1);
    partitions.set_window(10, 4 << 20);
    let session = partitions.gain(3, 0, Instant::now());
    let offsets = || (0..10).map(Offset::new);
    partitions
        .read(PartitionSession { partition: 3, session }, offsets().map(|offset| (offset, ())));
    for offset in offsets() {
        let position = EventPosition { partition: 3, offset };
        partitions.copied(offset, Origin { session, position, fence: 0 }, 1 << 20);
    }
    assert_eq!(partitions.window_used(100).unwrap(), "10 unsettled events of partition 3");
    let mut settle_all_but = |start, len| {
        let unsettled = vec![AckRange { start: Offset::new(start), len }];
        partitions.settle(&Progress { end: Offset::new(10), unsettled });
        (partitions.n_open(3), partitions.window_used(100))
    };
    assert_eq!(settle_all_but(2, 4), (4, Some("4 MiB of unsettled events".to_owned())));
    assert_eq!(settle_all_but(3, 1), (1, None));
}

/// A waiting process resets the consumer after this process has got the partition and started events.
#[test]
fn events_that_the_broker_repeats_are_acknowledged_and_not_copied_again() {
    let mut world = World::new();
    world.read(2);
    let partitions = &mut world.partitions;
    let session = PartitionSession { partition: 0, session: world.session };
    assert!(world.log.iter().all(|(copy, _)| partitions.try_start(*copy, world.now)));
    let unsettled = vec![AckRange { start: Offset::ZERO, len: 1 }];
    let settled = partitions.settle(&Progress { end: Offset::new(2), unsettled });
    partitions.confirm(settled);
    assert_eq!(partitions.take_confirmed(0), [Offset::new(1)]);

    let receipts = [100, 101, 102].map(Offset::new);
    let new =
        [0, 1, 2].map(|n| partitions.take_repeat(session, Offset::new(n), receipts[n as usize]));
    assert_eq!(new, [None, None, Some(receipts[2])]);
    let settled = partitions.settle(&Progress { end: Offset::new(2), unsettled: Vec::new() });
    partitions.confirm(settled);
    assert_eq!(partitions.n_unfinished(0), 1, "the broker has forgotten the first acknowledgement");
    let repeated = partitions.take_refused();
    partitions.confirm(repeated);
    assert_eq!(
        (partitions.take_confirmed(0), partitions.n_unfinished(0)),
        (receipts[..2].to_vec(), 0)
    );
}
