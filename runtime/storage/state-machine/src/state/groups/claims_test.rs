//! Tests which claims the log accepts, and which crash reports they withdraw.

use std::sync::Arc;

use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, Incarnation, InstanceNonce, NodeId, ProcessId};
use tidings_types::layout::command::{Command, InstanceHost, PoisonEvent, ReplayEmits};
use tidings_types::limits::GROUP_CLAIMS_MAX;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::step::{Step, StepHistory, StepRecord, StepResult};

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::support_test::{GROUP, TOPIC, ack, command, join_to_claim, with_events};

fn setup() -> (StateMachine, Claim) {
    let mut state = with_events(1);
    let claim = join_to_claim(&mut state, 1);
    (state, claim)
}

/// Makes a claim after a restart from a checkpoint.
fn is_accepted(state: &mut StateMachine, claim: Claim) -> bool {
    *state = StateMachine::decode(&state.encode()).unwrap();
    command(state, Command::Claim { group: GROUP, claims: vec![claim] }).unwrap();
    state.groups().claim(GROUP, claim.event) == Some(&claim)
}

fn end(state: &mut StateMachine, claim: Claim) {
    command(state, Command::EndClaims { group: GROUP, claims: vec![claim] }).unwrap();
}

fn n_crashes(state: &StateMachine) -> u32 {
    state.groups[&GROUP].poison_events.values().sum()
}

fn report_crash(state: &mut StateMachine, client: ClientKey) {
    let n_crashes = n_crashes(state);
    let events = vec![PoisonEvent { group: GROUP, topic: TOPIC, offset: Offset::ZERO, n_crashes }];
    command(state, Command::ReportCrash { events, may_be_late: false, client: Some(client) })
        .unwrap();
}

fn start_step(state: &mut StateMachine, client: ClientKey) {
    let step = Step {
        name: "charge".to_owned(),
        input_hash: None,
        result: StepResult::Running { is_after_failure: false },
        started_ms: 1,
        duration_ms: 0,
        attempt: 1,
        history: StepHistory::default(),
    };
    let event = TopicOffset::new(TOPIC, Offset::ZERO);
    let record =
        StepRecord { group: GROUP, event, key_hash: 7, client, tag: Default::default(), step };
    command(state, Command::RecordStep(record)).unwrap();
}

fn other_client() -> ClientKey {
    ClientKey::new(None, 8)
}

#[test]
fn late_commands_of_the_old_instance_spare_the_new_claim() {
    let (mut state, old) = setup();
    let keep = Claim { kind: ClaimKind::Keep, ..old };
    let take = join_to_claim(&mut state, 2);
    assert!(is_accepted(&mut state, keep));
    assert!(!is_accepted(&mut state, Claim { client: other_client(), ..take }));
    assert!(is_accepted(&mut state, take));
    assert!(!is_accepted(&mut state, keep));
    end(&mut state, keep);
    report_crash(&mut state, take.client);
    assert_eq!(n_crashes(&state), 0);
    assert_eq!(state.groups().snapshots()[0].claims, [take]);
    assert!(state.groups().snapshots()[0].untaken.kept.contains(&take.event));
    let restored = state.for_new_cluster("lost", 1, &mut Vec::new());
    assert_eq!(restored.groups().claims(GROUP).count(), 0);
}

#[test]
fn an_older_instance_cannot_take_an_event_back() {
    let (mut state, old) = setup();
    let node = NodeId::new(2);
    let incarnation = Incarnation::new(2);
    command(&mut state, Command::JoinGroup { group: GROUP, node, incarnation, n_removals: 0 })
        .unwrap();
    assert!(is_accepted(&mut state, old));
    assert!(is_accepted(&mut state, Claim { instance: ProcessId { node, incarnation }, ..old }));
    assert!(!is_accepted(&mut state, old));
}

#[test]
fn an_ack_a_seek_or_a_failed_attempt_rejects_a_claim() {
    let (mut state, claim) = setup();
    ack(&mut state, 0, 1);
    assert!(!is_accepted(&mut state, claim));

    let (mut state, claim) = setup();
    assert!(is_accepted(&mut state, claim));
    let group = group_mut(&mut state.groups, GROUP).unwrap();
    group.seek(claim.event, ReplayEmits::default(), &state.topics, &mut state.quota).unwrap();
    assert!(!is_accepted(&mut state, claim));

    let (mut state, claim) = setup();
    report_crash(&mut state, other_client());
    report_crash(&mut state, other_client());
    assert!(!is_accepted(&mut state, claim));
}

#[test]
fn another_clients_step_rejects_only_earlier_attempts_and_still_withdraws_the_crash() {
    let (mut state, claim) = setup();
    report_crash(&mut state, claim.client);
    start_step(&mut state, other_client());
    assert!(!is_accepted(&mut state, claim));
    assert_eq!(n_crashes(&state), 0);
    let later = join_to_claim(&mut state, 2);
    assert!(is_accepted(&mut state, later));
}

#[test]
fn gaps_during_a_step_cost_no_attempt() {
    let (mut state, claim) = setup();
    start_step(&mut state, claim.client);
    for _ in 0..5 {
        report_crash(&mut state, claim.client);
        assert_eq!(n_crashes(&state), 1);
        assert!(is_accepted(&mut state, claim));
        end(&mut state, claim);
    }
    let failures = state.groups[&GROUP].failures_of(TOPIC, Offset::ZERO);
    assert_eq!((n_crashes(&state), failures.attempts - failures.n_uncounted), (0, 0));
}

#[test]
fn a_claim_withdraws_a_third_crash_exactly_once() {
    let (mut state, claim) = setup();
    for client in [other_client(), other_client(), claim.client] {
        report_crash(&mut state, client);
    }
    for _ in 0..2 {
        assert!(is_accepted(&mut state, Claim { attempt: 2, ..claim }));
        let failures = state.groups[&GROUP].failures_of(TOPIC, Offset::ZERO);
        assert_eq!((n_crashes(&state), failures.attempts - failures.n_uncounted), (2, 1));
    }
}

#[test]
fn a_restarted_client_with_the_same_id_withdraws_nothing() {
    let (mut state, claim) = setup();
    report_crash(&mut state, claim.client);
    let restarted = join_to_claim(&mut state, 2);
    assert!(is_accepted(&mut state, restarted));
    assert_eq!(n_crashes(&state), 1);
}

#[test]
fn claims_are_bounded() {
    let n_max = GROUP_CLAIMS_MAX as u64;
    let mut state = with_events(n_max as u32 + 1);
    let first = join_to_claim(&mut state, 1);
    let at = |offset| Claim { event: TopicOffset::new(TOPIC, Offset::new(offset)), ..first };
    let mut claim = |claims| command(&mut state, Command::Claim { group: GROUP, claims }).map(drop);
    assert_eq!(claim((0..n_max).map(at).collect()), Ok(()));
    assert_eq!(claim(vec![at(n_max)]), Err(Refused::TooManyClaims));
    assert_eq!(claim(vec![first]), Ok(()));
}

#[test]
fn a_service_can_claim_only_half_of_what_the_others_leave() {
    let mut state = with_events(1);
    let claim = join_to_claim(&mut state, 1);
    let claims = |n_claims| {
        let at = |offset| Claim { event: TopicOffset::new(TOPIC, Offset::new(offset)), ..claim };
        (0..n_claims as u64).map(at)
    };
    let mut greedy = state.groups[&GROUP].clone();
    Arc::make_mut(&mut greedy).claims.extend(claims(GROUP_CLAIMS_MAX).map(|it| (it.event, it)));
    state.groups.insert(GroupId::new(99), greedy);
    let mut claim = |n_claims| {
        let claims = claims(n_claims).collect();
        command(&mut state, Command::Claim { group: GROUP, claims }).map(drop)
    };
    assert_eq!(claim(GROUP_CLAIMS_MAX / 2 + 1), Err(Refused::TooManyClaims));
    assert_eq!(claim(GROUP_CLAIMS_MAX / 2), Ok(()));
}

#[test]
fn retracting_a_later_crash_leaves_a_gap_for_its_client_to_withdraw() {
    let (mut state, claim) = setup();
    report_crash(&mut state, claim.client);
    let events =
        vec![PoisonEvent { group: GROUP, topic: TOPIC, offset: Offset::ZERO, n_crashes: 1 }];
    let report = Command::ReportCrash { events: events.clone(), may_be_late: false, client: None };
    command(&mut state, report).unwrap();
    command(&mut state, Command::RetractCrash { events }).unwrap();
    command(&mut state, Command::Claim { group: GROUP, claims: vec![claim] }).unwrap();
    assert_eq!(n_crashes(&state), 0);
}

#[test]
fn an_expired_attempt_can_be_claimed_after_its_fence() {
    let (mut state, claim) = setup();
    report_crash(&mut state, claim.client);
    command(&mut state, Command::Fence { group: GROUP }).unwrap();
    assert!(state.groups[&GROUP].epoch > claim.epoch);
    assert!(is_accepted(&mut state, claim));
    assert_eq!(n_crashes(&state), 0);
}

/// Adds a hosted instance of this client, and returns the command that closes it.
fn host(state: &mut StateMachine, client: u8) -> Command {
    let host = InstanceHost {
        node: NodeId::new(1),
        incarnation: Incarnation::new(1),
        client: Some(client.into()),
    };
    let nonce = InstanceNonce::new([client; 16]);
    let opened =
        command(state, Command::OpenInstance { credential: None, nonce, host: Some(host) });
    let Ok(CommandReply::Instance { instance, incarnation }) = opened else { panic!("{opened:?}") };
    command(state, Command::JoinGroup { group: GROUP, node: instance, incarnation, n_removals: 0 })
        .unwrap();
    Command::CloseInstance { instance, incarnation }
}

#[test]
fn an_attempt_is_untaken_until_its_client_has_both_a_gap_and_a_rival() {
    let client = ClientKey::new(None, 7);
    for (has_rival, is_removed) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut state = with_events(1);
        let close = host(&mut state, 7);
        let epoch = state.groups[&GROUP].epoch;
        let is_untaken =
            |state: &StateMachine| state.groups().snapshots()[0].untaken.since[&client] <= epoch;
        if has_rival {
            host(&mut state, 8);
        }
        assert!(is_untaken(&state));
        if is_removed {
            command(&mut state, close).unwrap();
            host(&mut state, 7);
        } else {
            report_crash(&mut state, client);
        }
        assert_eq!(is_untaken(&state), !has_rival);
        host(&mut state, 9);
        assert!(!is_untaken(&state));
    }
}
