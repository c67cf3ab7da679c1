//! A service that keeps the numbers of each key's events, so its state shows losses, repeats and order.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tidings::axum::extract::{Path, State};
use tidings::axum::routing::get;
use tidings::axum::{Json, Router};
use tidings::prelude::*;
use tidings_bridges::Bridges;

pub(crate) fn add_to(node: Node) -> tidings::Result<Node> {
    node.service(|| Marks).routes(routes).bridges()
}

/// Adds the service and its read model, with other routes.
pub(crate) fn add_with_read_model(node: Node) -> tidings::Result<Node> {
    let model = MarkList::default();
    let shown = model.clone();
    let routes = move |publisher: Publisher| {
        let all = shown.clone();
        let shown = shown.clone();
        let write_and_read = move |Path((key, number)): Path<(String, u64)>| async move {
            let mark = Mark::new(key.clone(), number);
            let published = publisher.publish(&mark).await.expect("the cell runs");
            let waited = publisher.wait_for(MarkList::NAME, &published, 8.secs()).await;
            Json(waited.ok().and_then(|()| shown.numbers().remove(&key)))
        };
        Router::new()
            .route("/list", get(async move || Json(all.numbers())))
            .route("/list/{key}/{number}", get(write_and_read))
    };
    node.service(|| Marks).service(move || model.clone()).routes(routes).bridges()
}

/// Its reply is the number of events that its key has had.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "marks", type = "marks.v1", key = key, reply = usize)]
struct Mark {
    key: String,
    number: u64,
    /// The handler emits the number to each of these keys.
    #[serde(default)]
    pass_to: Vec<String>,
}

impl Mark {
    fn new(key: String, number: u64) -> Self {
        Self { key, number, pass_to: Vec::new() }
    }
}

struct Marks;

impl Service for Marks {
    const NAME: &'static str = "marks";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::mark)
    }
}

impl Stateful for Marks {
    type State = Vec<u64>;
}

impl Marks {
    async fn mark(&mut self, numbers: &mut Vec<u64>, mark: Mark, cx: &mut Cx) -> Handled<usize> {
        numbers.push(mark.number);
        for key in mark.pass_to {
            cx.emit(Mark::new(key, mark.number));
        }
        Ok(numbers.len())
    }
}

/// A read model with the numbers of each key.
#[derive(Clone, Default)]
struct MarkList(Arc<Mutex<BTreeMap<String, Vec<u64>>>>);

impl Service for MarkList {
    const NAME: &'static str = "mark-list";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::mark.without_reply())
    }
}

impl MarkList {
    async fn mark(&mut self, mark: Mark, _: &mut Cx) -> Handled {
        self.0.lock().expect("no handler panics").entry(mark.key).or_default().push(mark.number);
        Ok(())
    }

    fn numbers(&self) -> BTreeMap<String, Vec<u64>> {
        self.0.lock().expect("no handler panics").clone()
    }
}

/// Emits the number 0 to the key `k0` once a minute.
pub(crate) struct Clock;

impl Service for Clock {
    const NAME: &'static str = "clock";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.cron("minute", "* * * * *", Self::tick)
    }
}

impl Clock {
    async fn tick(&mut self, _: Tick, cx: &mut Cx) -> Handled {
        cx.emit(Mark::new("k0".to_owned(), 0));
        Ok(())
    }
}

/// Each route answers with the number of the key's events, or with its error.
fn routes(publisher: Publisher) -> Router {
    Router::new()
        .route("/ask/{key}", get(ask))
        .route("/read/{key}", get(read))
        .with_state(publisher)
}

async fn ask(State(publisher): State<Publisher>, Path(key): Path<String>) -> String {
    let reply = publisher.ask("marks", &Mark::new(key, 0), 8.secs()).await;
    reply.map_or_else(|error| error.to_string(), |n_events| n_events.to_string())
}

async fn read(State(publisher): State<Publisher>, Path(key): Path<String>) -> String {
    let state = publisher.state::<Marks>(key).await;
    state.map_or_else(|error| error.to_string(), |it| it.unwrap_or_default().len().to_string())
}
