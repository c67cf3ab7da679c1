//! Services that take up memory and disk space on request.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "ballast", type = "ballast.held.v1", unordered)]
struct Held {
    n_mib: usize,
}

/// Holds as much memory as its last event asks for.
#[derive(Default)]
pub(crate) struct Ballast(Vec<u8>);

impl Service for Ballast {
    const NAME: &'static str = "ballast";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::hold)
    }
}

impl Ballast {
    async fn hold(&mut self, held: Held, _: &mut Cx) -> Handled {
        self.0 = vec![1; held.n_mib << 20];
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "attic", type = "attic.stored.v1", key = key)]
struct Stored {
    key: String,
    text: String,
}

/// Keeps the text of each event as the state of its key.
pub(crate) struct Attic;

impl Service for Attic {
    const NAME: &'static str = "attic";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::store)
    }
}

impl Stateful for Attic {
    type State = String;
}

impl Attic {
    async fn store(&mut self, text: &mut String, stored: Stored, _: &mut Cx) -> Handled {
        *text = stored.text;
        Ok(())
    }
}
