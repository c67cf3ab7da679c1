//! When a state is stored, which plans and states are refused, and how operators change a state.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_actors::error::CommandError;
use tidings_admin::NodeInternals;
use tidings_state_machine::StateTotals;
use tidings_types::effect::Refused;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart, ReplayEmits};
use tidings_types::name::TopicName;
use tokio::time::sleep;

use super::{
    Accounts, Counted, Step, Told, accounts, edit, group, lines, note, state_after, told, totals,
};

/// The events of a hot key share batches. Each must see its predecessor's state, and every kind of failure
/// in the middle of a batch must leave nothing behind.
#[tokio::test(start_paused = true)]
async fn only_successes_change_the_state() {
    let node = accounts().start().await;
    let endings = [Step::FailBefore(3), Step::PanicBefore(2), Step::Fatal, Step::Skip];
    let mut events = Vec::new();
    let mut expected = Vec::new();
    for number in 0..400 {
        let ending = endings.get(number % 37).cloned();
        if !matches!(ending, Some(Step::Fatal | Step::Skip)) {
            expected.push(number.to_string());
        }
        events.push(told(
            "ann",
            [note(number), Step::Emit].into_iter().chain(ending).collect::<Vec<_>>(),
        ));
    }
    node.publisher().publish_all(&events).await.unwrap();
    node.wait_until_settled("accounts").await;

    let counts = node.published::<Counted>().await.into_iter().map(|it| it.n_lines);
    assert!(counts.eq(1..=expected.len()));
    assert_eq!(node.state::<Accounts>("ann").await, Some(expected));
    assert_eq!(node.dead_letters().await.len(), 11);
}

#[tokio::test(start_paused = true)]
async fn key_has_a_row_only_while_it_needs_one() {
    let node = accounts().start().await;
    assert_eq!(state_after::<Accounts>(node.publisher(), told("ann", [Step::Emit])).await, None);
    assert_eq!(totals(&node).await, StateTotals::default());
    let timer = Step::SetTimer("later".to_owned(), 1.mins());
    assert_eq!(
        state_after::<Accounts>(node.publisher(), told("ann", [note("a"), timer])).await,
        lines(&["a"])
    );
    assert!(matches!(totals(&node).await, StateTotals { n_keys: 1, n_timers: 1, n_bytes: 35, .. }));

    assert_eq!(
        state_after::<Accounts>(node.publisher(), told("ann", [Step::Delete, note("b")])).await,
        None
    );
    assert_eq!(totals(&node).await, StateTotals::default());
    sleep(2.mins()).await;
    assert_eq!(
        state_after::<Accounts>(node.publisher(), told("ann", [note("c")])).await,
        lines(&["c"])
    );
}

/// Each limit must pause the key with an error that names it, and leave the state as it was. Without a key there is
/// nothing to pause.
#[tokio::test(start_paused = true)]
async fn event_beyond_a_limit_pauses_its_key() {
    let node = accounts().start().await;
    node.publish(told("ann", [note("kept")])).await;
    let timer = |name: String| Step::SetTimer(name, 1.secs());
    let cases = [
        (told("ann", [note("x".repeat(300_000))]), "the limit is 262144"),
        (told("ann", (0..17).map(|n| timer(n.to_string())).collect::<Vec<_>>()), "limit of 16"),
        (told("ann", [timer(String::new())]), "1 to 128"),
    ];
    for (event, limit) in cases {
        node.publish(event).await;
        let message = crate::skip_paused_event(&node, "accounts").await;
        assert!(message.contains(limit), "{message}");
    }
    node.publish(told("", [note("keyless")])).await;
    node.wait_until_settled("accounts").await;
    assert!(node.dead_letters().await.iter().any(|dead| dead.message.contains("has no key")));
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["kept"]));
    assert_eq!(totals(&node).await.n_keys, 1);
}

/// A batch has more bytes of rows and emitted events than one transaction can take.
#[tokio::test(start_paused = true)]
async fn large_rows_and_many_emitted_events_are_committed() {
    let node = accounts().start().await;
    let keys = ["ann", "bob", "cyd", "dan", "eve", "fay"];
    for key in keys {
        node.publish(told(key, [note("x".repeat(250_000))])).await;
    }
    let emitting = [vec![note("y")], vec![Step::Emit; 1_000]].concat();
    let events = [vec![told("ann", emitting); 8], keys.map(|key| told(key, [note("z")])).to_vec()];
    node.publisher().publish_all(&events.concat()).await.unwrap();
    node.wait_until_settled("accounts").await;
    assert_eq!(node.published::<Counted>().await.len(), 8_000);
    assert_eq!(node.state::<Accounts>("ann").await.map(|lines| lines.len()), Some(10));
    assert_eq!(node.attempts(), 20);
}

/// The result of a handler that has seen the old state must not overwrite an operator's change.
#[tokio::test(start_paused = true)]
async fn handler_runs_again_after_an_edit() {
    let node = accounts().start().await;
    state_after::<Accounts>(node.publisher(), told("ann", [note("old")])).await;
    node.publish(told("ann", [Step::Sleep(10.secs()), note("slow"), Step::Emit])).await;
    sleep(1.secs()).await;
    assert!(edit(&node, "ann", Some((1, r#"["edited"]"#))).await);
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["edited"]));
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["edited", "slow"]));
    assert_eq!((node.attempts(), node.published::<Counted>().await.len()), (3, 1));

    assert!(edit(&node, "ann", None).await);
    assert!(!edit(&node, "ann", None).await);
    assert_eq!(totals(&node).await, StateTotals::default());
}

/// The reset comes while a handler runs on the old state.
#[tokio::test(start_paused = true)]
async fn reset_replays_into_an_empty_state() {
    let node = accounts().start().await;
    node.publish(told("ann", [note("a")])).await;
    node.publish(told("ann", [Step::Sleep(10.secs()), note("b")])).await;
    sleep(1.secs()).await;
    edit(&node, "bob", Some((1, "[]"))).await;
    let reset = node.handle().read_state(|state| {
        Some(Command::ResetState { group: state.group(&group())?.id, emits: ReplayEmits::Once })
    });
    node.handle().run(reset.await.unwrap().unwrap()).await.unwrap();
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["a", "b"]));
    assert_eq!((node.state::<Accounts>("bob").await, totals(&node).await.n_keys), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn group_is_stateful_from_its_start_or_never() {
    let node = accounts().start().await;
    state_after::<Accounts>(node.publisher(), told("ann", [])).await;
    let create = |name: &str, topic: &str| Command::CreateGroup {
        name: name.to_owned().try_into().unwrap(),
        topics: vec![TopicName::new(topic).unwrap()],
        start: GroupStart::Earliest,
        types: DeclaredTypes::default(),
        credential: None,
    };
    let refusal = async |command| node.handle().run(command).await.err();
    let refused = |why| Some(CommandError::Refused(why));
    assert_eq!(refusal(create("accounts", "commands")).await, refused(Refused::Stateful));
    assert_eq!(refusal(create("mail", "commands")).await, None);
    assert_eq!(refusal(create("mail", "tidings.timers.mail")).await, refused(Refused::NotStateful));
}

/// A service whose plan is chosen by a number.
struct Planned<const PLAN: u8>;

impl<const PLAN: u8> Service for Planned<PLAN> {
    const NAME: &'static str = "planned";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        match PLAN {
            0 => plan.on(Self::with_state).on(Self::without_state),
            1 => plan.on(Self::with_state).broadcast(),
            _ => plan.on(Self::with_state),
        }
    }
}

impl<const PLAN: u8> Stateful for Planned<PLAN> {
    type State = u8;
}

impl<const PLAN: u8> Planned<PLAN> {
    async fn with_state(&mut self, _: &mut u8, _: Told, cx: &mut StateCx) -> Handled {
        cx.set_timer("lost", 1.secs());
        Ok(())
    }

    async fn without_state(&mut self, _: Counted, _: &mut Cx) -> Handled {
        Ok(())
    }
}

#[test]
#[should_panic(expected = "the handler of account.counted.v1 must be")]
fn handlers_with_and_without_state_do_not_mix() {
    drop(TestNode::builder().service(|| Planned::<0>));
}

#[test]
#[should_panic(expected = "a stateful service cannot broadcast")]
fn stateful_service_cannot_broadcast() {
    drop(TestNode::builder().service(|| Planned::<1>));
}

#[tokio::test(start_paused = true)]
#[should_panic(
    expected = "paused its key: the handler has set a timer, but the plan has no handler"
)]
async fn timer_that_could_never_fire_is_an_error() {
    let node = TestNode::start(|| Planned::<2>).await;
    node.publish(told("ann", [])).await;
    node.wait_until_settled("planned").await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "there is no service acounts; the services are [\"accounts\"]")]
async fn test_that_waits_for_an_unknown_group_fails_soon() {
    accounts().start().await.wait_until_settled("acounts").await;
}
