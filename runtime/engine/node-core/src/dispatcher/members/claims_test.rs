//! A claimed event returns to its client, unless somebody else has taken it.

use std::num::NonZeroU32;

use tidings_core::declaration::{Declaration, Limit, TenantLimit};
use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, TopicId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::limits::CLAIM_KEPT_FOR;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::{Rng, millis};

use crate::dispatcher::driver_test::{NODE, World};
use crate::work::{EventWait, UnsettledEvent, WaitCause};

const SECOND: NodeId = NodeId::new(2);
const KEYS: [&str; 3] = ["ann", "ann", "bob"];

struct Case {
    world: World,
    group: GroupId,
    topic: TopicId,
    /// The key of each event.
    keys: Vec<&'static str>,
    /// The epoch of the claimed attempts.
    epoch: GroupEpoch,
}

impl Case {
    fn new(mut world: World, keys: &[&'static str]) -> Self {
        world.fail_percent = 0;
        let group = world.groups[0];
        let topic = world.topics[0];
        world.publish_keyed(topic, keys);
        let epoch = world.state.groups().snapshots()[0].epoch;
        Self { world, group, topic, keys: keys.to_vec(), epoch }
    }

    /// The first event is kept for client 7. The leader learns that from the state, as after an election.
    fn kept(declaration: Declaration, keys: [&'static str; 3]) -> Self {
        let mut case = Self::new(World::new(7, 4), &keys);
        case.world.declare(NODE, case.group, declaration);
        case.claim(0, NODE, ClaimKind::Keep);
        case.lead();
        case
    }

    /// The first event is in flight at this client's instance. Client 7 has just joined at a second one.
    fn in_flight_at(client: u64) -> Self {
        let mut case = Self::new(World::with_nodes(7, 1, 1), &["ann"]);
        case.host(NODE, client);
        case.lead();
        case.world.command(Command::SetPaused { group: case.group, is_paused: true });
        case.world.add_member(SECOND);
        case.host(SECOND, 7);
        case.world.heal();
        assert_eq!(case.holders()[0], Some(NODE));
        case
    }

    fn lead(&mut self) {
        self.world.lead();
        self.world.heal();
        while !self.world.reads.is_empty() {
            self.world.reply_to_read(false);
        }
        self.world.transfer_all();
    }

    fn host(&mut self, node: NodeId, client: u64) {
        self.world.workers.entry((node, self.group, WorkerId::FIRST_SPARE)).or_default();
        self.world.worker_up_at(node, self.group, WorkerId::FIRST_SPARE);
        let client = Some(ClientKey::new(None, client));
        self.world.declare(node, self.group, Declaration { client, ..Declaration::default() });
    }

    /// Claims an event's first attempt for client 7. Returns whether the claim stands.
    fn claim(&mut self, offset: u64, node: NodeId, kind: ClaimKind) -> bool {
        let claim = Claim {
            event: TopicOffset::new(self.topic, Offset::new(offset)),
            key_hash: key_hash(self.keys[offset as usize].as_bytes(), ""),
            row_hash: None,
            attempt: 1,
            epoch: self.epoch,
            client: ClientKey::new(None, 7),
            instance: ProcessId { node, incarnation: Incarnation::new(1) },
            kind,
        };
        self.world.command(Command::Claim { group: self.group, claims: vec![claim] });
        self.claims().contains(&claim)
    }

    fn claims(&self) -> Vec<Claim> {
        self.world.state.groups().claims(self.group).copied().collect()
    }

    fn end_claims(&mut self) {
        self.world.command(Command::EndClaims { group: self.group, claims: self.claims() });
    }

    fn release_at_first(&mut self) {
        self.world.lose_worker(NODE, self.group, WorkerId::new(0));
        self.world.transfer_all();
    }

    fn holders(&self) -> [Option<NodeId>; 3] {
        [0, 1, 2].map(|offset| self.world.holder(self.group, self.topic, Offset::new(offset)))
    }

    fn is_delivered(&self) -> [bool; 3] {
        self.holders().map(|holder| holder.is_some())
    }
}

#[test]
fn the_events_of_a_key_return_to_a_spare_worker_in_order() {
    let mut case = Case::kept(Declaration::default(), KEYS);
    case.host(NODE, 7);
    assert_eq!(case.is_delivered(), [false, false, true]);
    assert!(case.claim(0, NODE, ClaimKind::Take) && case.claim(1, NODE, ClaimKind::Take));
    assert_eq!(case.is_delivered(), [true, false, true]);
    case.world.work_and_report(case.group, WorkerId::FIRST_SPARE);
    case.world.apply_proposals(1_000);
    assert_eq!((case.is_delivered(), case.world.n_claimed), ([false, true, true], 2));
}

#[test]
fn a_claim_waits_until_the_clients_older_instance_releases_the_event_or_is_removed() {
    for is_removed in [false, true] {
        let mut case = Case::in_flight_at(7);
        assert!(case.claim(0, SECOND, ClaimKind::Take));
        assert_eq!(case.holders()[0], Some(NODE));
        if is_removed {
            case.world.leave(case.group, NODE);
        } else {
            case.release_at_first();
        }
        assert_eq!(case.holders()[0], Some(SECOND));
    }
}

/// The other client's fence is higher, so the old handler's writes could be refused.
#[test]
fn a_claim_is_rejected_even_after_another_client_has_released_the_event() {
    let mut case = Case::in_flight_at(8);
    assert!(!case.claim(0, SECOND, ClaimKind::Take));
    case.release_at_first();
    assert!(!case.claim(0, SECOND, ClaimKind::Take));
    case.world.follow();
    case.lead();
    assert!(!case.claim(0, SECOND, ClaimKind::Take), "a new leader cannot rule that out");
}

#[test]
fn a_claim_is_rejected_if_the_event_has_returned_from_another_client() {
    let mut case = Case::in_flight_at(8);
    case.world.leave(case.group, NODE);
    case.world.command(Command::SetPaused { group: case.group, is_paused: false });
    case.world.transfer_all();
    assert_eq!(case.holders()[0], Some(SECOND));
    assert!(!case.claim(0, SECOND, ClaimKind::Take));
}

#[test]
fn a_new_leader_accepts_a_claim_on_a_resumed_or_kept_event() {
    for is_kept in [false, true] {
        let mut case = Case::in_flight_at(7);
        if is_kept {
            assert!(case.claim(0, NODE, ClaimKind::Keep));
            case.release_at_first();
        }
        case.world.follow();
        assert!(case.claim(0, SECOND, ClaimKind::Take));
        case.lead();
        assert_eq!(case.claims().len(), 1);
    }
}

#[test]
fn a_claim_ends_when_its_instance_leaves() {
    let mut case = Case::in_flight_at(7);
    assert!(case.claim(0, SECOND, ClaimKind::Take));
    case.world.leave(case.group, SECOND);
    assert_eq!(case.claims(), []);
}

#[test]
fn a_claim_behind_an_unclaimed_event_or_with_another_key_is_rejected() {
    let mut case = Case::new(World::new(7, 4), &KEYS);
    case.host(NODE, 7);
    case.keys[2] = "ann";
    assert!(case.claim(1, NODE, ClaimKind::Take) && case.claim(2, NODE, ClaimKind::Take));
    case.lead();
    assert_eq!((case.claims(), case.world.n_claimed), (Vec::new(), 0));
    assert!(case.is_delivered()[0]);
}

#[test]
fn other_members_get_the_event_when_its_claim_ends_or_expires() {
    let mut case = Case::kept(Declaration::default(), KEYS);
    case.end_claims();
    assert!(case.is_delivered()[0]);

    let mut case = Case::kept(Declaration::default(), KEYS);
    case.world.pass(millis(CLAIM_KEPT_FOR) - 5_000);
    assert!(!case.is_delivered()[0]);
    case.world.pass(5_000);
    assert!(case.is_delivered()[0]);
}

#[test]
fn the_event_counts_as_running_and_says_why_it_waits() {
    let case = Case::kept(Declaration::default(), KEYS);
    let Claim { event, key_hash, .. } = case.claims()[0];
    let dispatcher = &case.world.dispatcher;
    assert!(dispatcher.is_event_in_flight(case.group, event));
    let wait = dispatcher.wait_of(case.group, UnsettledEvent { event, key_hash });
    assert_eq!(wait, Some(EventWait::Own(WaitCause::Claim)));
}

#[test]
fn a_reclaimed_job_leaves_the_ordinary_workers_free() {
    let mut case = Case::new(World::new(7, 1), &["ann"]);
    case.claim(0, NODE, ClaimKind::Keep);
    case.lead();
    case.host(NODE, 7);
    assert!(case.claim(0, NODE, ClaimKind::Take));
    let next_spare = WorkerId::new(WorkerId::FIRST_SPARE.get() + 1);
    case.world.workers.entry((NODE, case.group, next_spare)).or_default();
    case.world.worker_up_at(NODE, case.group, next_spare);
    case.world.publish_keyed(case.topic, &["bob"]);
    case.world.reply_to_read(false);
    case.world.transfer_all();
    assert_eq!(case.is_delivered(), [true, true, false]);
}

#[test]
fn the_event_counts_against_the_limits() {
    let limit = Limit { concurrency: NonZeroU32::new(1), ..Limit::default() };
    let keys = ["acme:1", "acme:2", "initech:1"];
    let case = Case::kept(Declaration { limit, ..Declaration::default() }, keys);
    assert_eq!(case.is_delivered(), [false, false, false]);
    let tenant_limit = Some(TenantLimit { separator: ':', limit });
    let case = Case::kept(Declaration { tenant_limit, ..Declaration::default() }, keys);
    assert_eq!(case.is_delivered(), [false, false, true]);
}

/// The driver checks each delivery's order and exclusiveness, and that every event is settled in the end.
#[test]
fn random_claims_break_no_guarantee() {
    let mut n_claimed = 0;
    for seed in 0..20 {
        let keys = ["a", "b", "c", "d", "e", "f", "g", "h"].repeat(3);
        let mut case = Case::new(World::with_nodes(seed, 1, 3), &keys);
        for (node, client) in [(NODE, 7), (SECOND, 7), (NodeId::new(3), 8)] {
            case.host(node, client);
        }
        case.lead();
        case.world.fail_percent = 20;
        for _ in 0..600 {
            act_randomly(&mut case);
        }
        case.world.pass(millis(CLAIM_KEPT_FOR));
        assert_eq!(case.claims(), [], "seed {seed}");
        case.world.finish();
        n_claimed += case.world.n_claimed;
    }
    assert!(n_claimed > 20, "only {n_claimed} claims were granted");
}

fn act_randomly(case: &mut Case) {
    let Case { world, group, keys, .. } = case;
    let node = NodeId::new(1 + world.rng.below(3) as u32);
    let worker = if world.chance(50) { WorkerId::FIRST_SPARE } else { WorkerId::new(0) };
    match world.rng.below(100) {
        0 => {
            world.follow();
            world.lead();
        }
        1 => world.break_link(node),
        2..4 => case.end_claims(),
        4..20 => {
            let offset = world.rng.below(keys.len() as u64);
            let kind = if world.chance(80) { ClaimKind::Take } else { ClaimKind::Keep };
            case.claim(offset, node.min(SECOND), kind);
        }
        20..30 => world.apply_proposals(2),
        30..40 => world.reply_to_read(true),
        40..65 => {
            world.link(node);
            world.transfer_all();
            world.pass(5);
        }
        _ => {
            world.worker_up_if_down(node, *group, worker);
            world.work_at(node, *group, worker);
            world.take_report_at(node, *group, worker);
        }
    }
}
