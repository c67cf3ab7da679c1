//! A cancellation follows asks as far as their handlers allow it, and never misleads the caller.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::join;
use tokio::time::sleep;

use super::Calls;

/// It asks for the rounds one after the other, and replies after the last one.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "exports", type = "export.v1", key = key, reply = bool)]
struct Export {
    key: String,
    rounds: Vec<Round>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Round {
    /// Asks for this number of parts.
    Parts(u32),
    /// Asks another key for an export with these rounds.
    Nested(Vec<Round>),
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parts", type = "part.v1", key = number, reply = bool)]
struct Part {
    number: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct Progress {
    rounds: Vec<Round>,
    was_cut_short: bool,
}

struct Exports;

impl Service for Exports {
    const NAME: &'static str = "exports";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::export.cancellable()).on(Self::parts_done).on(Self::nested_done)
    }
}

impl Stateful for Exports {
    type State = Progress;
}

impl Exports {
    async fn export(
        &mut self,
        progress: &mut Progress,
        export: Export,
        cx: &mut StateCx,
    ) -> Handled<Ticket<bool>> {
        let ticket = cx.ticket(1.hours());
        progress.rounds = export.rounds;
        progress.ask_next(ticket, cx);
        Ok(ticket)
    }

    async fn parts_done(
        &mut self,
        progress: &mut Progress,
        answers: Answers<Part>,
        cx: &mut StateCx,
    ) -> Handled {
        progress.was_cut_short |= !answers.have_all_replied().await?;
        progress.ask_next(answers.context().await?, cx);
        Ok(())
    }

    async fn nested_done(
        &mut self,
        progress: &mut Progress,
        answers: Answers<Export>,
        cx: &mut StateCx,
    ) -> Handled {
        progress.was_cut_short |= !answers.have_all_replied().await?;
        progress.ask_next(answers.context().await?, cx);
        Ok(())
    }
}

impl Progress {
    fn ask_next(&mut self, ticket: Ticket<bool>, cx: &mut StateCx) {
        if self.rounds.is_empty() {
            cx.reply_to(ticket, true);
            return;
        }
        match self.rounds.remove(0) {
            Round::Parts(count) => {
                let parts = (0..count).map(|number| Part { number });
                cx.ask_all("parts", parts, 1.hours()).with_context(ticket);
            }
            Round::Nested(rounds) => {
                let nested = Export { key: "inner".to_owned(), rounds };
                cx.ask_all("exports", [nested], 1.hours()).with_context(ticket);
            }
        }
    }
}

struct Parts<const IS_CANCELLABLE: bool>(Calls);

impl<const IS_CANCELLABLE: bool> Service for Parts<IS_CANCELLABLE> {
    const NAME: &'static str = "parts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.workers(1);
        if IS_CANCELLABLE { plan.on(Self::part.cancellable()) } else { plan.on(Self::part) }
    }
}

impl<const IS_CANCELLABLE: bool> Parts<IS_CANCELLABLE> {
    async fn part(&mut self, part: Part, _: &mut Cx) -> Handled<bool> {
        self.0.add(part.number);
        sleep(1.secs()).await;
        Ok(true)
    }
}

/// Its parts are cancelled before their last step, or after it.
struct DurableParts {
    calls: Calls,
    has_step_left: bool,
}

impl Service for DurableParts {
    const NAME: &'static str = "parts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::part.cancellable())
    }
}

impl DurableParts {
    async fn part(&mut self, _: Part, cx: &mut Cx) -> Handled<bool> {
        cx.step("render", |_| async { Handled::Ok(()) }).await?;
        self.calls.add(1);
        sleep(1.secs()).await;
        if self.has_step_left {
            cx.step("upload", |_| async { Handled::Ok(()) }).await?;
        }
        Ok(true)
    }
}

async fn start<const IS_CANCELLABLE: bool>(calls: &Calls) -> TestNode {
    let calls = calls.clone();
    TestNode::builder()
        .service(|| Exports)
        .service(move || Parts::<IS_CANCELLABLE>(calls.clone()))
        .start()
        .await
}

/// Requests an export, and cancels it while the part with the number 1 runs.
async fn ask_and_cancel(
    node: &TestNode,
    calls: &Calls,
    rounds: Vec<Round>,
) -> (Result<bool, AskError>, Cancelled) {
    let export = Export { key: "outer".to_owned(), rounds };
    let cancel = async {
        calls.wait_for(1).await;
        node.publisher().cancel_key("exports", "outer").await.unwrap()
    };
    join!(node.publisher().ask("exports", &export, 60.secs()), cancel)
}

#[tokio::test]
async fn a_cancellation_reaches_later_rounds_and_nested_asks_and_spares_the_compensation() {
    let calls = Calls::default();
    let node = start::<true>(&calls).await;
    let rounds = vec![Round::Parts(1), Round::Nested(vec![Round::Parts(100)]), Round::Parts(4)];
    let (asked, cancelled) = ask_and_cancel(&node, &calls, rounds).await;
    assert!(matches!(asked, Err(AskError::Cancelled { .. })), "{asked:?}");
    assert_eq!((cancelled.count, cancelled.refused), (1, 0));

    calls.wait_for(2).await;
    assert_eq!(node.publisher().cancel_key("exports", "outer").await.unwrap().count, 0);
    node.wait_until_settled("parts").await;
    assert_eq!(calls.all(), [0, 0, 1, 0, 1, 2, 3]);
    for key in ["outer", "inner"] {
        assert!(node.state::<Exports>(key).await.unwrap().was_cut_short, "{key}");
    }
}

#[tokio::test]
async fn the_caller_gets_the_real_reply_if_no_request_is_cancellable() {
    let calls = Calls::default();
    let node = start::<false>(&calls).await;
    let (asked, cancelled) = ask_and_cancel(&node, &calls, vec![Round::Parts(3)]).await;
    assert!(asked.unwrap());
    assert_eq!((cancelled.outcome, cancelled.refused), (CancelOutcome::TooLate, 2));
}

#[tokio::test]
async fn the_caller_learns_how_a_cancelling_request_really_ends() {
    for has_step_left in [false, true] {
        let calls = Calls::default();
        let shared = calls.clone();
        let parts = move || DurableParts { calls: shared.clone(), has_step_left };
        let node = TestNode::builder().service(|| Exports).service(parts).start().await;
        let rounds = vec![Round::Nested(vec![Round::Parts(1)])];
        let (asked, cancelled) = ask_and_cancel(&node, &calls, rounds).await;
        if has_step_left {
            assert!(matches!(asked, Err(AskError::Cancelled { .. })), "{asked:?}");
        } else {
            assert!(asked.unwrap());
        }
        assert_eq!((cancelled.outcome, cancelled.count), (CancelOutcome::Cancelling, 1));
    }
}
