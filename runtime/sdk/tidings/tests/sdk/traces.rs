//! The stack traces of dead letters.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tidings_types::limits::STACK_TRACE_BYTES_MAX;
use tidings_types::name::GroupName;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "mails", type = "mail.requested.v1", key = fault)]
struct Mail {
    fault: String,
}

#[derive(Debug, thiserror::Error)]
#[error("attempt {0} has sent nothing")]
struct NotSent(u32, #[source] std::num::ParseIntError);

/// Fails as its event says. With `REACTS`, it has a reaction to dead letters.
struct Mailer<const REACTS: bool>;

impl<const REACTS: bool> Service for Mailer<REACTS> {
    const NAME: &'static str = "mailer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::send.retry(Retry::exponential(1.secs()..=1.secs()).attempts(2)));
        if REACTS { plan.on_dead_letter(Self::given_up) } else { plan }
    }
}

impl<const REACTS: bool> Mailer<REACTS> {
    async fn send(&mut self, mail: Mail, cx: &mut Cx) -> Handled {
        let send = || "x".parse::<u8>().map_err(|cause| NotSent(cx.attempt(), cause));
        match mail.fault.as_str() {
            "error" => send()?,
            "fatal" => send().fatal()?,
            "long" => return Err(Failure::fatal("x".repeat(100_000))),
            "step" => cx.step("send", |_| async { send() }).await?,
            _ => break_down(),
        };
        Ok(())
    }

    async fn given_up(&mut self, _: Mail, _: &FinalError, _: &mut Cx) -> Handled {
        Ok(())
    }
}

#[inline(never)]
fn break_down() -> u8 {
    panic!("out of stamps")
}

async fn failed<const REACTS: bool>(fault: &str) -> TestNode {
    let node = TestNode::start(|| Mailer::<REACTS>).await;
    node.publish(Mail { fault: fault.to_owned() }).await;
    node.wait_until_settled("mailer").await;
    node
}

async fn trace(node: &TestNode) -> String {
    node.dead_letters().await.remove(0).trace.expect("the dead letter has a trace")
}

/// The place of the first line of this file that has this code.
fn place_of(code: &str) -> String {
    let idx = include_str!("traces.rs").lines().position(|line| line.contains(code)).unwrap();
    format!("at {}:{}:", file!(), idx + 1)
}

#[tokio::test(start_paused = true)]
async fn a_trace_has_the_causes_and_the_line_of_the_last_attempt() {
    for (fault, attempt, code) in [("error", 2, "send()?"), ("fatal", 1, "send().fatal()?")] {
        let trace = trace(&failed::<false>(fault).await).await;
        let causes =
            format!("attempt {attempt} has sent nothing\ncaused by: invalid digit found in string");
        assert!(trace.starts_with(&format!("{causes}\n{}", place_of(code))), "{trace}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_trace_names_the_step_that_has_failed() {
    let trace = trace(&failed::<false>("step").await).await;
    assert!(trace.contains(&format!("in the step \"send\" {}", place_of("cx.step("))), "{trace}");
}

#[tokio::test(start_paused = true)]
async fn the_trace_of_a_panic_has_its_backtrace() {
    let trace = trace(&failed::<false>("panic").await).await;
    assert!(trace.contains(&place_of("out of stamps")), "{trace}");
    assert!(trace.contains("traces::break_down"), "{trace}");
}

#[tokio::test(start_paused = true)]
async fn a_long_trace_loses_its_middle() {
    let trace = trace(&failed::<false>("long").await).await;
    assert!(trace.len() <= STACK_TRACE_BYTES_MAX && trace.contains("its middle is left out"));
}

/// The trace must outlast the reaction and a crash. After a redrive, the dead letter must get a trace again.
#[tokio::test(start_paused = true)]
async fn a_trace_is_kept_after_a_reaction_a_crash_and_a_redrive() {
    let node = failed::<true>("error").await;
    let first = trace(&node).await;
    assert!(first.starts_with("attempt 2 has sent nothing"), "{first}");

    let node = TestNode::builder().service(|| Mailer::<true>).start_on(node.crash().await).await;
    assert_eq!(trace(&node).await, first);

    let group = GroupName::new("mailer").unwrap();
    assert_eq!(node.admin().dead_letters().redrive(&group, DeadLetterSelection::All).await, Ok(1));
    node.wait_until_settled("mailer").await;
    assert!(trace(&node).await.contains(&place_of("send()?")));
}
