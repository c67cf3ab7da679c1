//! Services that need a database, as far as that can be tested without one. `tests/accept/inbox` has the rest.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tokio::time::{Instant, sleep};

use super::{Placed, placed};

struct Impatient {
    outage_end: Instant,
}

impl Service for Impatient {
    const NAME: &'static str = "impatient";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let once = Retry::exponential(1.millis()..=1.millis()).attempts(1);
        plan.on(Self::placed.retry(once).wait_limit(1.secs()))
    }
}

impl Impatient {
    async fn placed(&mut self, _: Placed, _: &mut Cx) -> Handled {
        (Instant::now() >= self.outage_end).then_some(()).ok_or("refused").unavailable()
    }
}

/// One event opens no circuit breaker. With many events, the breaker spares the database.
#[tokio::test(start_paused = true)]
async fn an_outage_is_a_problem_and_outlasts_attempts_and_wait_limit() {
    for n_events in [1, 150] {
        let outage_end = Instant::now() + 100.secs();
        let node = TestNode::start(move || Impatient { outage_end }).await;
        for id in 0..n_events {
            node.publish(placed(&id.to_string())).await;
        }
        sleep(90.secs()).await;
        let problems = node.admin().health().overview().await.unwrap().problems;
        let problem = problems.iter().find(|it| it.detail.contains("is unavailable"));
        assert_eq!(problem.and_then(|it| it.error.as_deref()), Some("refused"), "{problems:?}");
        assert!(node.attempts() < n_events + 100);

        node.wait_until_settled("impatient").await;
        assert!(Instant::now() < outage_end + 7.secs());
        assert!(node.dead_letters().await.is_empty());
    }
}

struct Planned<const CASE: u8>(Postgres);

impl<const CASE: u8> Service for Planned<CASE> {
    const NAME: &'static str = "planned";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        if CASE == 3 {
            return plan.on(Self::batch).on_dead_letter(Self::given_up);
        }
        // No method takes a `DbCx`, and the database still counts.
        let plan = plan.database(|service| &service.0);
        match CASE {
            0 => plan.on(Self::with_state),
            1 => plan.on(Self::batch),
            _ => plan.on(Self::batch).broadcast(),
        }
    }
}

impl<const CASE: u8> Stateful for Planned<CASE> {
    type State = u8;
}

impl<const CASE: u8> Planned<CASE> {
    fn check() {
        let db = Postgres::new("postgres://localhost/unused").expect("the URL is valid");
        drop(TestNode::builder().service(move || Self(db.clone())));
    }

    async fn given_up(&mut self, _: Placed, _: &FinalError, _: &mut DbCx) -> Handled {
        Ok(())
    }

    async fn with_state(&mut self, _: &mut u8, _: Placed, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn batch(&mut self, _: Batch<Placed>, _: &mut BatchCx) -> Handled {
        Ok(())
    }
}

#[test]
#[should_panic(expected = "with a database cannot have keyed state")]
fn keyed_state_is_refused_beside_a_database() {
    Planned::<0>::check();
}

#[test]
#[should_panic(expected = "with a database cannot have a batch handler")]
fn batches_are_refused_beside_a_database() {
    Planned::<1>::check();
}

#[test]
#[should_panic(expected = "with a database cannot have a broadcast")]
fn a_broadcast_is_refused_beside_a_database() {
    Planned::<2>::check();
}

#[test]
#[should_panic(expected = "takes a `DbCx`, but the plan has no database")]
fn a_transaction_without_a_database_is_refused() {
    Planned::<3>::check();
}
