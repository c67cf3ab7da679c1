//! The hook of a plan and the span of a call must surround every handler.

use std::io;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.viewed.v1", unordered)]
struct Viewed;

struct Shop;

impl Service for Shop {
    const NAME: &'static str = "hooked";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::placed).on(Self::viewed).on_dead_letter(Self::view_failed);
        plan.batch(2, 1.mins()).around(report)
    }
}

impl Shop {
    async fn placed(&mut self, _: Placed, cx: &mut Cx) -> Handled {
        tracing::warn!("in the handler");
        if cx.attempt() == 1 { Err("not yet".into()) } else { Ok(()) }
    }

    async fn viewed(&mut self, views: Batch<Viewed>, cx: &mut BatchCx) -> Handled {
        cx.fail(views.len() - 1, Failure::fatal("the last one is bad"));
        Ok(())
    }

    async fn view_failed(&mut self, _: Viewed, error: &FinalError, _: &mut Cx) -> Handled {
        tracing::warn!("in the reaction: {error}");
        Ok(())
    }
}

async fn report(call: Call, next: Next<'_>) -> Handled {
    if call.header("dry-run").is_some() {
        return Err(Failure::skip("dry run"));
    }
    let handled = next.run().await;
    tracing::warn!("in the hook: {} of {}: {handled:?}", call.n_events(), call.event_type());
    handled
}

impl io::Write for Notes {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.add(String::from_utf8_lossy(line).trim());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log has only errors, and the warnings of this file. All of this is one test, because a process has
/// one subscriber.
#[tokio::test(start_paused = true)]
async fn the_hook_sees_each_call_and_log_lines_name_their_event() {
    let lines = Notes::default();
    let writer = lines.clone();
    let logs = tracing_subscriber::fmt().with_ansi(false).without_time().with_target(false);
    let filter: Targets = "error,sdk::authoring::hooks=warn".parse().unwrap();
    logs.with_writer(move || writer.clone()).finish().with(filter).init();
    let own_lines = || lines.all().into_iter().filter(|line| line.contains(r#"service="hooked""#));
    let node = TestNode::start(|| Shop).await;

    let id = node.publish(placed("ann")).await.id;
    node.publish(placed("bob").with_header("dry-run", "")).await;
    node.wait_until_settled("hooked").await;
    let line = |attempt, text| {
        format!(
            r#"WARN event{{service="hooked" event_id="{id}" key="ann" attempt={attempt}}}: {text}"#
        )
    };
    let expected = [
        line(1, "in the handler"),
        line(1, "in the hook: 1 of order.placed.v1: Err(retry: not yet)"),
        line(2, "in the handler"),
        line(2, "in the hook: 1 of order.placed.v1: Ok(())"),
    ];
    assert_eq!(own_lines().collect::<Vec<_>>(), expected);

    let views = node.publisher().publish_all(&[Viewed, Viewed]).await.unwrap();
    node.wait_until_settled("hooked").await;
    let later: Vec<_> = own_lines().skip(expected.len()).collect();
    let [hook, failure, reaction] = &later[..] else { panic!("{later:?}") };
    assert!(failure.starts_with("ERROR last attempt failed"), "{failure}");
    assert!(hook.ends_with("n_events=2}: in the hook: 2 of order.viewed.v1: Ok(())"), "{hook}");
    assert!(reaction.contains(views[1].id.as_str()), "{reaction}");
    assert!(reaction.ends_with("in the reaction: fatal: the last one is bad"), "{reaction}");
}
