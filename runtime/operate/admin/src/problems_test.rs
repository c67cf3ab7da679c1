//! Tests of the table of problems.

use tidings_api::{
    BridgeDirection, CircuitBreakerInfo, DrainState, InstanceServiceInfo, InstanceState,
    KeyedStateInfo, Language, LargeStateInfo, Membership, NodeRole, NodeWorkersInfo, ProblemKind,
    ServiceState, WaitInfo, WaitReason, WaitingCountInfo, WaitingKeyInfo, WaitingTenantInfo,
    WorkersState,
};

use super::*;

fn nodes(states: [&str; 3]) -> Vec<NodeInfo> {
    let node = |(n, state): (usize, &str)| NodeInfo {
        name: format!("n{}", n + 1),
        state: state.into(),
        role: if n == 0 { NodeRole::Leader } else { NodeRole::Follower },
        member: Membership::Voter,
        can_revive: true,
        ..NodeInfo::default()
    };
    states.into_iter().enumerate().map(node).collect()
}

fn group(name: &str) -> ServiceInfo {
    ServiceInfo {
        name: name.to_owned(),
        base_service: name.split('.').next().unwrap().to_owned(),
        node: name.split_once('.').map(|(_, node)| node.to_owned()),
        state: ServiceState::Running,
        ..ServiceInfo::default()
    }
}

fn titles(nodes: &[NodeInfo], groups: &[ServiceInfo]) -> Vec<(u8, String)> {
    let found = problems(nodes, &[], groups, &[]);
    for problem in &found {
        assert!(
            problem.command.starts_with("tidings "),
            "each problem names a command: {problem:?}"
        );
        assert!(
            ProblemKind::KNOWN.contains(&problem.kind) && !problem.detail.is_empty(),
            "{problem:?}"
        );
    }
    found.into_iter().map(|problem| (problem.severity.level(), problem.title)).collect()
}

fn open_breaker() -> BacklogInfo {
    let kind = "a.v1".to_owned();
    let last_error = "no such host".to_owned();
    let breaker = CircuitBreakerInfo { kind, last_error, since: String::new() };
    BacklogInfo { circuit_breakers: vec![breaker], ..BacklogInfo::default() }
}

/// 600 events of one key that wait beside idle workers.
fn waiting_for(reason: WaitReason) -> BacklogInfo {
    let waits_for = WaitInfo::new(reason, Some("a'.v1"));
    let events = 600;
    let key = "acme:\u{1b}".to_owned();
    let topic = "users".to_owned();
    let tenant = "acme".to_owned();
    BacklogInfo {
        events,
        events_max: 10_000,
        payload_bytes_max: 32 << 20,
        workers: 8,
        busy_workers: 1,
        reasons: vec![WaitingCountInfo { waits_for: waits_for.clone(), keys: 1, events }],
        keys: vec![WaitingKeyInfo { key, events, waits_for, topic, offset: Some(7) }],
        tenants: vec![WaitingTenantInfo { tenant, keys: 1, events, running: 0 }],
        ..BacklogInfo::default()
    }
}

const ALL_UP: [&str; 3] = ["up"; 3];

#[test]
fn a_healthy_system_has_no_problems() {
    assert_eq!(titles(&nodes(ALL_UP), &[group("mail"), group("users.n1")]), []);
    assert_eq!(titles(&nodes(ALL_UP)[..1], &[]), []);
}

/// No node is left that could take the work, and only a restart ends a drain.
#[test]
fn drained_nodes_handle_nothing() {
    let mut all = nodes(["up", "down", "up"]);
    all[0].drain = Some(DrainState::Drained);
    let is_told =
        |all: &[NodeInfo]| titles(all, &[]).contains(&(5, "No node handles events".into()));
    assert!(!is_told(&all));
    all[2].drain = Some(DrainState::Draining);
    assert!(is_told(&all));
}

/// One row for each state that a group can be in, with the error that operators need.
#[test]
fn each_state_of_a_group_has_its_problem() {
    let error = || Some("no such host".to_owned());
    let paused = |by: &str| ServiceInfo {
        state: ServiceState::Paused,
        paused_by: Some(by.into()),
        reason: Some("the log cannot be read".to_owned()),
        last_error: error(),
        ..group("mail")
    };
    let behind = ServiceInfo { lag: 21, oldest_unsettled_ms: 10_001, ..group("mail") };
    let cases = [
        (
            ServiceInfo { consecutive_failures: 5, lag: 1, last_error: error(), ..group("mail") },
            4,
            "mail is failing",
        ),
        (
            ServiceInfo { lag: 1, backlog: Some(open_breaker()), ..group("mail") },
            4,
            "mail is failing",
        ),
        (paused("read_error"), 3, "mail is paused"),
        (paused("operator"), 2, "mail is paused"),
        (
            ServiceInfo { state: ServiceState::NotRunning, ..behind.clone() },
            2,
            "mail is not running",
        ),
        (behind, 3, "mail is falling behind"),
        (ServiceInfo { retrying: 2, ..group("mail") }, 1, "mail: 2 events retrying"),
        (
            ServiceInfo { retrying: 1, paused_events: 1, ..group("mail") },
            2,
            "mail: 1 event waits for an operator",
        ),
        // All that failed has become a dead letter, and nothing fails any more.
        (
            ServiceInfo { dead_letters: 1, consecutive_failures: 5, ..group("mail") },
            1,
            "1 dead letter",
        ),
    ];
    for (group, severity, title) in cases {
        assert_eq!(
            titles(&nodes(ALL_UP), std::slice::from_ref(&group)),
            [(severity, title.to_owned())]
        );
        let names_error = severity == 4;
        let problem = problems(&nodes(ALL_UP), &[], &[group], &[]).swap_remove(0);
        assert!(!names_error || problem.error == error(), "{problem:?}");
    }
    let almost = ServiceInfo { consecutive_failures: 4, lag: 20, ..group("mail") };
    assert_eq!(titles(&nodes(ALL_UP), &[almost]), []);
}

/// More workers help only if all are busy. Every other bottleneck must be named instead.
#[test]
fn lag_is_explained_by_its_bottleneck() {
    use WaitReason::*;
    let cases = [
        (BacklogInfo { busy_workers: 8, ..waiting_for(FreeWorker) }, "behind", "Add workers"),
        (BacklogInfo { payload_bytes: 31 << 20, ..waiting_for(Read) }, "behind", "delivery.bytes"),
        (BacklogInfo { unread: 9_000, ..waiting_for(Retry) }, "behind", "9000 events are left"),
        (waiting_for(PoisonEvent), "behind", "after a process crashed"),
        (waiting_for(EarlierEvent), "hot_key", r#"Key "acme:\u{1b}": 600 events"#),
        (waiting_for(Retry), "blocked_key", "the failed event users@7"),
        (waiting_for(ServiceLimit), "limited", "raise the limit"),
        (waiting_for(TenantLimit), "limited", r#"600 for "acme""#),
        (waiting_for(NoHandler), "no_handler", r"tidings service forget mail --type 'a'\''.v1'"),
        (
            waiting_for(DeadLetterQuota),
            "dead_letters_full",
            "mail has used up its quota of 4096 MiB",
        ),
        (BacklogInfo { events_max: 1_200, ..waiting_for(Retry) }, "backlog_large", "acme"),
        (BacklogInfo { is_full: true, ..waiting_for(Retry) }, "backlog_full", "acme"),
    ];
    for (backlog, kind, words) in cases {
        let backlog = Some(backlog);
        let oldest_unsettled_ms = 60_000;
        let mail = ServiceInfo { lag: 600, oldest_unsettled_ms, backlog, ..group("mail") };
        let mail = ServiceInfo { dead_letter_bytes_max: 4 << 30, ..mail };
        let found = problems(&nodes(ALL_UP), &[], &[mail], &[]);
        let text = |it: &ProblemInfo| format!("{} {} {}", it.title, it.detail, it.command);
        assert!(
            found.iter().any(|it| it.kind.as_str() == kind && text(it).contains(words)),
            "{found:#?}"
        );
        let all: String = found.iter().map(text).collect();
        assert_eq!(all.contains("Add workers"), words == "Add workers", "{all}");
        assert!(!all.contains('\u{1b}'), "{all}");
    }
}

/// The problems of a service that is late, as text. `node` stands for a node, and any other word for an instance.
fn advice_for(places: &[&str], backlog: BacklogInfo) -> String {
    let mut mail = ServiceInfo { lag: 600, oldest_unsettled_ms: 60_000, ..group("mail") };
    mail.backlog = Some(backlog);
    let mut instances = Vec::new();
    for (idx, &word) in places.iter().enumerate() {
        let node = format!("p{idx}");
        let version = (word != "node").then(String::new);
        if version.is_some() {
            let language = Language::from(word);
            instances.push(InstanceInfo { id: node.clone(), language, ..InstanceInfo::default() });
        }
        mail.workers_by_node.push(NodeWorkersInfo { node, version, ..NodeWorkersInfo::default() });
    }
    problems(&nodes(ALL_UP), &instances, &[mail], &[]).into_iter().map(|it| it.detail).collect()
}

#[test]
fn advice_fits_the_language_of_the_service() {
    use WaitReason::*;
    let cases: [(&[&str], &str, &str); 8] = [
        (&["node"], "`Plan::NAME`", "limit_per_key_prefix"),
        (&["rust"], "`Plan::NAME`", "limit_per_key_prefix"),
        (&["python", "python"], "`Service(NAME=…)`", "limit_per_key_prefix"),
        (&["", "python"], "`Service(NAME=…)`", "limit_per_key_prefix"),
        (&["typescript"], "`service(name, { NAME })`", "limitPerKeyPrefix"),
        (&["http"], "`plan.NAME`", "limit_per_key_prefix"),
        (&["python", "typescript"], "its `NAME` option", ""),
        (&[], "its `NAME` option", ""),
    ];
    for (places, form, tenant_limit) in cases {
        let busy = BacklogInfo { busy_workers: 8, ..waiting_for(FreeWorker) };
        let scale = if places == ["node"] { "more nodes" } else { "`tidings scale`" };
        assert!(advice_for(places, busy.clone()).contains(scale), "{places:?}");
        let settings = [
            (busy, "workers"),
            (waiting_for(ServiceLimit), "limit"),
            (waiting_for(TenantLimit), tenant_limit),
            (waiting_for(NoHandler), "ignore"),
        ];
        for (backlog, name) in settings.into_iter().filter(|(_, name)| !name.is_empty()) {
            let advice = advice_for(places, backlog);
            assert!(advice.contains(&form.replace("NAME", name)), "{places:?}: {advice}");
        }
    }
}

/// Long jobs are old, but they do not wait.
#[test]
fn running_events_are_no_backlog() {
    let n_problems = |state, running, oldest_waiting_ms| {
        let backlog = Some(BacklogInfo { running, ..waiting_for(WaitReason::EarlierEvent) });
        let mail = ServiceInfo {
            state,
            lag: 600,
            oldest_unsettled_ms: 900_000,
            oldest_waiting_ms,
            backlog,
            ..group("mail")
        };
        problems(&nodes(ALL_UP), &[], &[mail], &[]).len()
    };
    for state in [ServiceState::Running, ServiceState::Draining] {
        assert_eq!(n_problems(state.clone(), 1, None), 1, "{state}");
        assert_eq!(n_problems(state.clone(), 600, None), 0, "{state}");
        assert_eq!(n_problems(state.clone(), 1, Some(50)), 0, "{state}");
        assert_eq!(n_problems(state.clone(), 1, Some(90_000)), 1, "{state}");
    }
}

/// The erasure of a key ends its problems, and the log line about that end repeats the title.
#[test]
fn only_the_detail_of_a_problem_names_a_key() {
    for reason in [WaitReason::Retry, WaitReason::Operator, WaitReason::EarlierEvent] {
        let backlog = Some(waiting_for(reason));
        let mail = ServiceInfo { lag: 600, oldest_unsettled_ms: 60_000, backlog, ..group("mail") };
        let found = problems(&nodes(ALL_UP), &[], &[mail], &[]);
        assert!(found.iter().any(|it| it.detail.contains("acme:")), "{found:#?}");
        assert!(!found.iter().any(|it| it.title.contains("acme:")), "{found:#?}");
    }
}

/// Events that wait for a node that is down are no second problem.
#[test]
fn one_cause_is_one_problem() {
    let waits = ServiceInfo {
        state: ServiceState::NotRunning,
        lag: 5_000,
        oldest_unsettled_ms: 60_000,
        ..group("users.n3")
    };
    let groups = [group("users.n1"), waits];
    let down = nodes(["up", "up", "unreachable"]);
    assert_eq!(titles(&down, &groups), [(3, "n3 is down".to_owned())]);
    assert_eq!(problems(&down, &[], &groups, &[])[0].command, "tidings chaos revive n3");
}

/// A broker that is away stops no service, but someone should know.
#[test]
fn an_unreachable_broker_is_a_problem() {
    let bridge = |state: &str| BridgeInfo {
        name: "orders".to_owned(),
        direction: BridgeDirection::Out,
        state: state.into(),
        lag: Some(1),
        ..BridgeInfo::default()
    };
    // That events wait is no second problem.
    let lag = 5_000;
    let oldest_unsettled_ms = 60_000;
    let name = "bridge.orders".to_owned();
    let group =
        ServiceInfo { base_service: name.clone(), lag, oldest_unsettled_ms, ..group(&name) };
    let bridges = [bridge("running"), bridge("failing")];
    assert_eq!(
        problems(&nodes(ALL_UP), &[], std::slice::from_ref(&group), &[])[0].kind,
        ProblemKind::Behind
    );
    let found = problems(&nodes(ALL_UP), &[], std::slice::from_ref(&group), &bridges);
    let [problem] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!(problem.title, "bridge.orders is failing");
    assert!(problem.detail.ends_with("1 event is pending."), "{}", problem.detail);
    assert_eq!(problem.command, "tidings bridge show orders");
    assert_eq!(problem.severity.level(), 3);

    let tripped = ServiceInfo { backlog: Some(open_breaker()), ..group };
    let found = problems(&nodes(ALL_UP), &[], &[tripped], &bridges);
    assert_eq!(found.iter().map(|it| it.severity.level()).collect::<Vec<_>>(), [4]);
}

#[test]
fn the_worst_problem_comes_first() {
    let failing = ServiceInfo { consecutive_failures: 5, lag: 1, dead_letters: 3, ..group("mail") };
    let severities = |states| {
        let found = titles(&nodes(states), std::slice::from_ref(&failing));
        found.into_iter().map(|(severity, _)| severity).collect::<Vec<_>>()
    };
    assert_eq!(severities(["up", "unreachable", "unreachable"]), [5, 4, 3, 3, 1]);
    let electing = titles(&nodes(["unreachable", "up", "up"]), &[]);
    assert_eq!(electing[0], (5, "Publishing is unavailable".to_owned()));
}

#[test]
fn instances_with_the_same_cause_share_one_problem() {
    let instance = |id: &str, state, service_state: &str, reason: Option<&str>| {
        let group = "mail".to_owned();
        let reason = reason.map(str::to_owned);
        let services =
            vec![InstanceServiceInfo { service: group, state: service_state.into(), reason }];
        let id = id.to_owned();
        let credential = "mailer".to_owned();
        InstanceInfo { id, credential, state, services, ..InstanceInfo::default() }
    };
    let titles = |nodes: &[NodeInfo], instances: &[InstanceInfo], group: ServiceInfo| {
        let found = problems(nodes, instances, &[group], &[]);
        found.iter().map(|it| format!("{} {}", it.severity.level(), it.title)).collect::<Vec<_>>()
    };
    let mut nodes = nodes(ALL_UP);
    let starting = [instance("i1", InstanceState::Starting, "starting", None)];
    assert_eq!(titles(&nodes, &starting, group("mail")), [""; 0]);

    let lost = |id| instance(id, InstanceState::Lost, "stopped", Some("boom"));
    let lost = [lost("i1"), lost("i2"), InstanceInfo { is_revoked: true, ..lost("i3") }];
    let own = ServiceInfo { lag: 99, oldest_unsettled_ms: 99_000, ..group("mail.i1") };
    assert_eq!(titles(&nodes, &lost, own), ["2 mailer has lost 2 instances"]);

    let refused =
        ["i1", "i2"].map(|id| instance(id, InstanceState::Starting, "starting", Some("no")));
    assert_eq!(titles(&nodes, &refused, group("mail")), ["3 mail cannot start on i1, i2"]);

    let node = "i1".to_owned();

    let version = Some(String::new());
    let place = NodeWorkersInfo {
        node,
        state: WorkersState::Stopped,
        version,
        ..NodeWorkersInfo::default()
    };
    let mail =
        ServiceInfo { state: ServiceState::Stopped, workers_by_node: vec![place], ..group("mail") };
    let stopped = [instance("i1", InstanceState::Ready, "stopped", Some("boom"))];
    assert_eq!(titles(&nodes, &stopped, mail), ["4 mail has stopped on i1"]);

    nodes[0].instances_address = Some("0.0.0.0:7272".to_owned());
    assert_eq!(titles(&nodes, &[], group("mail")), [""; 0]);
    assert_eq!(titles(&nodes, &starting, group("mail")), ["3 Instances cannot connect to n2, n3"]);
}

/// A nightly job has one event. A removed group would start again with all its history.
#[test]
fn one_old_event_of_a_service_that_does_not_run_is_a_problem() {
    let idle = |state: &str, oldest_unsettled_ms| ServiceInfo {
        state: state.into(),
        lag: 1,
        oldest_unsettled_ms,
        ..group("carts")
    };
    let stateful =
        ServiceInfo { keyed_state: Some(KeyedStateInfo::default()), ..idle("not_running", 10_001) };
    let redriven = ServiceInfo { lag: 0, redriven: 1, ..idle("not_running", 0) };
    for group in [idle("not_running", 10_001), idle("starting", 60_001), stateful, redriven] {
        let found = problems(&nodes(ALL_UP), &[], &[group], &[]);
        let found: Vec<_> =
            found.iter().map(|it| (it.severity.level(), it.kind.as_str(), &*it.command)).collect();
        assert_eq!(found, [(2, "not_running", "tidings service show carts")]);
    }
    for group in [idle("not_running", 9_000), idle("starting", 30_000), idle("running", 99_000)] {
        assert_eq!(titles(&nodes(ALL_UP), &[group]), []);
    }
}

#[test]
fn a_loss_at_a_broker_is_more_than_a_warning() {
    let warnings = vec!["It may lose.".to_owned(), "It has lost.".to_owned()];
    let bridge =
        BridgeInfo { recent_loss: warnings.last().cloned(), warnings, ..BridgeInfo::default() };
    let found = problems(&nodes(ALL_UP), &[], &[], &[bridge]);
    let found: Vec<_> =
        found.iter().map(|it| (it.severity.level(), it.kind.as_str(), &*it.detail)).collect();
    assert_eq!(found, [(3, "events_lost", "It has lost."), (1, "bridge_warning", "It may lose.")]);
}

fn with_large_state(key: &str) -> ServiceInfo {
    let large = Some(LargeStateInfo { key: key.to_owned(), bytes: 130 << 10, limit: 256 << 10 });
    ServiceInfo {
        keyed_state: Some(KeyedStateInfo { large, ..KeyedStateInfo::default() }),
        ..group("sellers")
    }
}

#[test]
fn a_large_state_names_its_key() {
    for (key, command) in
        [("a b", "tidings state get sellers 'a b'"), ("-a", "tidings state get -- sellers -a")]
    {
        let [found]: [ProblemInfo; 1] =
            problems(&nodes(ALL_UP), &[], &[with_large_state(key)], &[]).try_into().unwrap();
        assert_eq!(
            (found.severity.level(), found.kind.as_str(), &*found.command),
            (2, "large_state", command)
        );
        assert!(
            found.detail.contains(&format!("{key:?} uses 130 of at most 256 KiB")),
            "{found:?}"
        );
    }
}

/// A faster handler would not help a key whose time goes into its state.
#[test]
fn a_hot_key_with_a_large_state_needs_a_map() {
    for (large_key, advice) in [("acme:\u{1b}", "in a map"), ("other", "make the handler faster")] {
        let backlog = Some(waiting_for(WaitReason::EarlierEvent));
        let sellers = ServiceInfo {
            lag: 600,
            oldest_unsettled_ms: 60_000,
            backlog,
            ..with_large_state(large_key)
        };
        let [hot, large]: [ProblemInfo; 2] =
            problems(&nodes(ALL_UP), &[], &[sellers], &[]).try_into().unwrap();
        assert_eq!([hot.kind.as_str(), large.kind.as_str()], ["hot_key", "large_state"]);
        assert!(hot.detail.contains(advice), "{hot:?}");
    }
}

#[test]
fn answers_that_fill_the_quota_of_the_disk_are_named() {
    let orders = ServiceInfo {
        lag: 1,
        retrying: 1,
        consecutive_failures: 100,
        keyed_state: Some(KeyedStateInfo {
            ask_bytes: 1 << 30,
            has_blocked_asks: true,
            ..KeyedStateInfo::default()
        }),
        ..group("orders")
    };
    let [found]: [ProblemInfo; 1] =
        problems(&nodes(ALL_UP), &[], &[orders], &[]).try_into().unwrap();
    assert_eq!(found.kind.as_str(), "state_full");
    assert!(found.detail.contains("Its asks occupy 1"), "{found:?}");
}

#[test]
fn a_handlers_error_text_cannot_hide_an_outage() {
    let unavailable = Some(tidings_types::step::StepRefused::NoCapacity.to_string());
    let orders = ServiceInfo { lag: 1, retrying: 1, unavailable, ..group("orders") };
    let [found]: [ProblemInfo; 1] =
        problems(&nodes(ALL_UP), &[], &[orders], &[]).try_into().unwrap();
    assert_eq!(found.kind.as_str(), "failing");
}

/// The leader makes an ask without capacity wait like an event whose database is down.
#[test]
fn asks_without_capacity_are_no_outage() {
    let roomy = KeyedStateInfo {
        bytes: 9,
        ask_memory_bytes: 89,
        ask_memory_bytes_max: 100,
        ..KeyedStateInfo::default()
    };
    for (state, kind) in [
        (KeyedStateInfo { ask_memory_bytes: 90, ..roomy.clone() }, "asks_full"),
        (KeyedStateInfo { bytes_max: Some(9), ..roomy.clone() }, "failing"),
        (roomy, "failing"),
    ] {
        let unavailable = Some("no capacity".to_owned());
        let orders = ServiceInfo {
            lag: 1,
            retrying: 1,
            unavailable,
            keyed_state: Some(state),
            ..group("orders")
        };
        let [found]: [ProblemInfo; 1] =
            problems(&nodes(ALL_UP), &[], &[orders], &[]).try_into().unwrap();
        assert_eq!((found.kind.as_str(), found.error.as_deref()), (kind, Some("no capacity")));
    }
}
