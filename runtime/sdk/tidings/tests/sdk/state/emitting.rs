//! The ids of emitted events, and the reports of emitted events that are dropped or never end.

use std::collections::BTreeSet;

use tidings::api::{ProblemInfo, ProblemKind, ResetRequest};
use tidings_admin::{ChainOf, SeekTo};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use super::*;

/// Its key says what its handler does.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "pings", type = "ping.v1", key = mode)]
struct Ping {
    mode: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "pongs", type = "pong.v1", key = mode)]
struct Pong {
    mode: String,
}

fn ping(mode: &str) -> Ping {
    Ping { mode: mode.to_owned() }
}

struct Player;

impl Service for Player {
    const NAME: &'static str = "player";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::ping).on(Self::timer)
    }
}

impl Stateful for Player {
    type State = u32;
}

impl Player {
    async fn ping(&mut self, _: &mut u32, Ping { mode }: Ping, cx: &mut StateCx) -> Handled {
        match mode.as_str() {
            "timer" => cx.set_timer("tick", 1.secs()),
            "poll" => cx.emit_in(500.millis(), Ping { mode }),
            "poll with id" => cx.emit_in(500.millis(), Ping { mode }.with_id("poll-7")),
            _ => cx.emit(Pong { mode }),
        }
        Ok(())
    }

    async fn timer(&mut self, _: &mut u32, _: Timer, cx: &mut StateCx) -> Handled {
        cx.emit(Pong { mode: "tick".to_owned() });
        cx.set_timer("tick", 1.secs());
        Ok(())
    }
}

fn topic(name: &str) -> TopicName {
    TopicName::new(name).expect("the name is valid")
}

async fn ids_of_pongs(node: &TestNode, n_max: usize) -> Vec<String> {
    let events =
        node.admin().events().read(&topic("pongs"), Offset::ZERO, n_max).await.expect("it exists");
    events.iter().map(|(_, event)| event.id().to_owned()).collect()
}

async fn problems(node: &TestNode, kind: ProblemKind) -> Vec<ProblemInfo> {
    let all = node.admin().health().status().await.expect("the node runs").problems;
    all.into_iter().filter(|problem| problem.kind == kind).collect()
}

/// As after a restore, a second cluster gets the same events at other offsets and times.
#[tokio::test(start_paused = true)]
async fn another_history_emits_the_same_ids_also_from_timers() {
    let mut histories = Vec::new();
    for n_before in 0..2 {
        let node = TestNode::start(|| Player).await;
        for _ in 0..n_before {
            node.publish(ping("poll")).await;
            sleep(3.secs()).await;
        }
        node.publish(ping("once").with_id("a")).await;
        node.publish(ping("timer").with_id("b")).await;
        sleep(10.secs()).await;
        histories.push(ids_of_pongs(&node, 4).await);
    }
    assert_eq!(histories[0], histories[1]);
    assert_eq!(BTreeSet::from_iter(&histories[0]).len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_replay_that_emits_again_has_the_same_id() {
    let node = TestNode::start(|| Player).await;
    let cause = node.publish(ping("once")).await;
    node.wait_until_settled("player").await;
    let request = ResetRequest { emit_again: true, ..ResetRequest::default() };
    node.admin().seeks().reset_state(&GroupName::new("player").unwrap(), request).await.unwrap();
    node.wait_until_settled("player").await;
    let [first, second] = ids_of_pongs(&node, 9).await.try_into().unwrap();
    assert_eq!(first, second);
    let history = node.admin().deliveries().history(&first, true).await.unwrap();
    assert_eq!(history.caused_by.unwrap().id, cause.id.as_str());
}

/// A second type in the topic of [`Ping`].
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "pings", type = "serve.v1", key = mode)]
struct Serve {
    mode: String,
}

/// A service without state that emits for both types, or ignores one of them.
struct Echo<const SERVES: bool>;

impl<const SERVES: bool> Service for Echo<SERVES> {
    const NAME: &'static str = "echo";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::ping);
        if SERVES { plan.on(Self::serve) } else { plan.ignore(Serve::TYPE) }
    }
}

impl<const SERVES: bool> Echo<SERVES> {
    async fn ping(&mut self, Ping { mode }: Ping, cx: &mut Cx) -> Handled {
        cx.emit(Pong { mode });
        Ok(())
    }

    async fn serve(&mut self, Serve { mode }: Serve, cx: &mut Cx) -> Handled {
        cx.emit(Pong { mode });
        Ok(())
    }
}

/// Publishes an event of each type, and waits until both are settled.
async fn play_round(node: &TestNode, round: u32) {
    node.publish(ping(&format!("ping {round}"))).await;
    node.publish(Serve { mode: format!("serve {round}") }).await;
    node.wait_until_settled("echo").await;
}

#[tokio::test(start_paused = true)]
async fn a_seek_emits_only_for_the_events_whose_handler_was_missing() {
    let node = TestNode::start(|| Echo::<true>).await;
    play_round(&node, 0).await;
    let node = TestNode::builder().service(|| Echo::<false>).start_on(node.stop().await).await;
    play_round(&node, 1).await;
    let node = TestNode::builder().service(|| Echo::<true>).start_on(node.stop().await).await;
    play_round(&node, 2).await;
    assert_eq!(node.published::<Pong>().await.len(), 5);

    let group = GroupName::new("echo").unwrap();
    for _ in 0..2 {
        node.admin().seeks().seek(&group, &topic("pings"), SeekTo::Start, false).await.unwrap();
        node.wait_until_settled("echo").await;
        let pongs = node.published::<Pong>().await;
        let replayed: Vec<_> = pongs.iter().skip(5).map(|it| it.mode.as_str()).collect();
        assert_eq!(replayed, ["serve 1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_emits_only_for_the_events_of_a_new_handler() {
    let node = TestNode::start(|| Player).await;
    node.publish(ping("once")).await;
    node.publish(Serve { mode: "once".to_owned() }).await;
    node.wait_until_settled("player").await;

    // The new handler would catch up on a recent event by itself.
    tokio::time::advance(2.hours()).await;
    sleep(1.secs()).await;
    let node = TestNode::builder().service(|| ServingPlayer).start_on(node.stop().await).await;
    node.publish(ping("later")).await;
    node.wait_until_settled("player").await;
    let group = GroupName::new("player").unwrap();
    node.admin().seeks().reset_state(&group, ResetRequest::default()).await.unwrap();
    node.wait_until_settled("player").await;
    let pongs = node.published::<Pong>().await;
    let modes: Vec<_> = pongs.iter().map(|it| it.mode.as_str()).collect();
    assert_eq!(modes, ["once", "later", "served"]);
}

/// The version of [`Player`] that has a further handler.
struct ServingPlayer;

impl Service for ServingPlayer {
    const NAME: &'static str = "player";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::ping).on(Self::serve)
    }
}

impl Stateful for ServingPlayer {
    type State = u32;
}

impl ServingPlayer {
    async fn ping(&mut self, _: &mut u32, Ping { mode }: Ping, cx: &mut StateCx) -> Handled {
        cx.emit(Pong { mode });
        Ok(())
    }

    async fn serve(&mut self, _: &mut u32, _: Serve, cx: &mut StateCx) -> Handled {
        cx.emit(Pong { mode: "served".to_owned() });
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_emitted_duplicate_is_a_problem_and_is_in_the_history_of_its_cause() {
    let node = TestNode::start(|| Player).await;
    node.publish(ping("poll with id")).await;
    sleep(5.secs()).await;
    for (offset, expected) in [(0, &[][..]), (1, &["poll-7"])] {
        let history =
            node.admin().deliveries().history_at(&topic("pings"), Offset::new(offset), false).await;
        let duplicates = history.unwrap().services.remove(0).duplicates;
        assert_eq!(duplicates.iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), expected);
    }
    let [problem] = problems(&node, ProblemKind::EmittedDuplicate).await.try_into().unwrap();
    assert!(problem.title.contains("player") && problem.detail.contains("poll-7"), "{problem:?}");
}

struct Wall;

impl Service for Wall {
    const NAME: &'static str = "wall";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::pong)
    }
}

impl Wall {
    async fn pong(&mut self, Pong { mode }: Pong, cx: &mut Cx) -> Handled {
        if mode == "rally" {
            sleep(2.secs()).await;
            cx.emit(Ping { mode });
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_cycle_across_groups_is_a_problem_and_repeating_timers_are_not() {
    let node = TestNode::builder().service(|| Player).service(|| Wall).start().await;
    node.publish(ping("timer")).await;
    node.publish(ping("poll")).await;
    sleep(1.mins()).await;
    assert!(problems(&node, ProblemKind::EventCycle).await.is_empty());

    node.publish(ping("rally")).await;
    sleep(1.mins()).await;
    assert!(problems(&node, ProblemKind::EventCycle).await.is_empty(), "30 turns are no cycle");
    sleep(3.mins()).await;
    let cycles = problems(&node, ProblemKind::EventCycle).await;
    let groups: BTreeSet<_> = cycles.iter().filter_map(|it| it.service.as_deref()).collect();
    assert_eq!(groups, ["player", "wall"].into());
    assert!(cycles.iter().all(|it| it.detail.contains(r#"the key "rally""#)), "{cycles:?}");
    let pongs = node.published::<Pong>().await;
    assert!(pongs.iter().filter(|pong| pong.mode == "rally").count() > 110, "the cycle was cut");

    node.admin().groups().pause(&GroupName::new("wall").unwrap()).await.unwrap();
    sleep(70.secs()).await;
    assert!(problems(&node, ProblemKind::EventCycle).await.is_empty());
}

/// Two events of one key set the same timer. Only the second event, which has replaced it, leads to it.
#[tokio::test(start_paused = true)]
async fn a_chain_continues_through_timers_in_both_directions() {
    let node = TestNode::start(|| Player).await;
    node.publish(ping("timer").with_id("replaced")).await;
    node.publish(ping("timer").with_id("setter")).await;
    sleep(2_500.millis()).await;
    let chain =
        async |id: &str| node.admin().chains().get(&ChainOf::Id(id.to_owned())).await.unwrap();
    let replaced = chain("replaced").await.events;
    assert_eq!((replaced.len(), replaced[0].pending_timers.len()), (1, 0));

    for id in ["setter", &ids_of_pongs(&node, 2).await[1]] {
        let events = chain(id).await.events;
        let steps = events.iter().map(|event| {
            let cause = event.cause.as_ref().map(|cause| cause.index);
            (event.timer.as_deref().unwrap_or(&event.kind), cause, event.pending_timers.len())
        });
        let expected = [
            ("ping.v1", None, 0),
            ("tick", Some(0), 0),
            ("pong.v1", Some(1), 0),
            ("tick", Some(1), 1),
            ("pong.v1", Some(3), 0),
        ];
        assert_eq!(steps.collect::<Vec<_>>(), expected, "from {id}");
        assert_eq!(events[0].id, "setter");
    }

    sleep(15.secs()).await;
    let late = chain(&ids_of_pongs(&node, 15).await[14]).await;
    assert_eq!(late.gaps, ["the chain began more than 10 timers ago"]);
}
