//! The services of a parcel platform, as programs of a user that `tidings verify` judges.

use std::time::Duration;

use tidings::prelude::*;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.booked.v1", key = parcel)]
struct Booked {
    parcel: String,
    n: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.weighed.v1", key = parcel)]
struct Weighed {
    parcel: String,
}

/// Goes to the topic that its service reads, as in a platform with one topic for all parcel events.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.billed.v1", key = parcel)]
struct Billed {
    parcel: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "refunds", type = "refund.asked.v1", key = parcel)]
struct RefundAsked {
    parcel: String,
}

fn soon() -> Retry {
    Retry::exponential(Duration::from_millis(10)..=Duration::from_millis(50))
}

/// Takes 100 to 300 ms, and needs a second attempt for some events.
pub(crate) struct Billing;

impl Service for Billing {
    const NAME: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(8).on(Self::booked.retry(soon()))
    }
}

impl Billing {
    async fn booked(&mut self, Booked { parcel, n }: Booked, cx: &mut Cx) -> Handled {
        sleep(Duration::from_millis(100 + n * 37 % 200)).await;
        if n % 10 == 0 && cx.attempt() == 1 {
            return Err(Failure::retryable("the bank is busy"));
        }
        cx.emit(Billed { parcel });
        Ok(())
    }
}

/// Takes batches of two types. Single events and whole batches fail at their first attempt, and
/// one batch hangs.
pub(crate) struct Archive;

impl Service for Archive {
    const NAME: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let timeout = Duration::from_millis(500);
        let plan = plan.workers(1).on(Self::booked.retry(soon()).timeout(timeout));
        plan.on(Self::weighed.retry(soon()))
    }
}

impl Archive {
    async fn booked(&mut self, batch: Batch<Booked>, cx: &mut BatchCx) -> Handled {
        sleep(Duration::from_millis(10)).await;
        for item in batch.iter().filter(|item| item.attempt() == 1) {
            match item.event.n % 50 {
                _ if item.event.n == 333 => std::future::pending().await,
                0 => return Err(Failure::retryable("the database is busy")),
                10 | 20 | 30 => cx.fail(item.idx(), Failure::retryable("the row is locked")),
                _ => {}
            }
        }
        Ok(())
    }

    async fn weighed(&mut self, _: Batch<Weighed>, _: &mut BatchCx) -> Handled {
        Ok(())
    }
}

pub(crate) struct Refunds;

impl Service for Refunds {
    const NAME: &'static str = "refunds";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::refund_asked)
    }
}

impl Refunds {
    async fn refund_asked(&mut self, _: RefundAsked, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// Gets all events again after each kill.
pub(crate) struct Cache;

impl Service for Cache {
    const NAME: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.broadcast().replay_on_start().on(Self::booked)
    }
}

impl Cache {
    async fn booked(&mut self, _: Booked, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// A saga whose timer sets itself again, so that its work never ends.
pub(crate) struct Reminders;

impl Service for Reminders {
    const NAME: &'static str = "reminders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        match std::env::var_os("IGNORES_BOOKINGS") {
            None => plan.on(Self::booked).on(Self::due),
            Some(_) => plan.on(Self::weighed).ignore("parcel.booked.v1").ignore("tidings.timer.v1"),
        }
    }
}

impl Stateful for Reminders {
    type State = u64;
}

impl Reminders {
    async fn booked(&mut self, _: &mut u64, _: Booked, cx: &mut StateCx) -> Handled {
        cx.set_timer("remind", Duration::from_millis(1));
        Ok(())
    }

    async fn weighed(&mut self, _: &mut u64, _: Weighed, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn due(&mut self, n_reminders: &mut u64, _: Timer, cx: &mut StateCx) -> Handled {
        *n_reminders += 1;
        cx.set_timer("remind", Duration::from_secs(1));
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "labels", type = "label.printed.v1", key = parcel)]
struct LabelPrinted {
    parcel: String,
}

/// The first step of a chain.
pub(crate) struct Labels;

impl Service for Labels {
    const NAME: &'static str = "labels";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::booked)
    }
}

impl Labels {
    async fn booked(&mut self, Booked { parcel, .. }: Booked, cx: &mut Cx) -> Handled {
        cx.emit(LabelPrinted { parcel });
        Ok(())
    }
}

/// Gets each booking, and then its label from another topic.
pub(crate) struct Tracking;

impl Service for Tracking {
    const NAME: &'static str = "tracking";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::booked).on(Self::printed)
    }
}

impl Tracking {
    async fn booked(&mut self, _: Booked, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn printed(&mut self, _: LabelPrinted, _: &mut Cx) -> Handled {
        Ok(())
    }
}
