//! Services that leave everything in a cell that a move has to carry, and that talk to keys in other cells.
//!
//! While the file `blocked` exists in the folder of a node, some of its handlers fail.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tidings::axum::routing::get;
use tidings::axum::{Json, Router};
use tidings::prelude::*;
use tidings_bridges::Bridges;

pub(crate) fn add_to(node: Node, folder: &Path) -> tidings::Result<Node> {
    let blocked = folder.join("blocked");
    let chimes = Chimes { blocked: blocked.clone() };
    let errands = Errands { blocked };
    let overview = Overview::default();
    let shown = overview.clone();
    node.service(move || errands.clone())
        .service(move || chimes.clone())
        .service(move || overview.clone())
        .service(|| Helpers)
        .routes(move |_| Router::new().route("/overview", get(async move || Json(shown.texts()))))
        .bridges()
}

/// Its reply is 0, unless it is delegated.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "errands", type = "errand.v1", key = key, reply = u64)]
struct Errand {
    key: String,
    action: Action,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    /// Does the same as a [`Memo`].
    Note(String),
    /// Sets a timer with this many seconds.
    Timer(u64),
    /// Asks this helper, which replies when it is released.
    Ask(String),
    /// Lets this helper answer the request.
    Delegate(String),
    /// Records a step, and then fails while the node is blocked.
    Try,
    /// Becomes a dead letter while the node is blocked.
    Risk,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "memos", type = "memos.v1", key = key)]
struct Memo {
    key: String,
    text: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "helpers", type = "help.v1", key = key, reply = u64)]
struct Help {
    key: String,
}

/// Answers this ticket with 7, or else the ticket that the helper has kept.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "helpers", type = "release.v1", key = key)]
struct Release {
    key: String,
    ticket: Option<Ticket<u64>>,
}

/// The place of each note among the lines of its key.
const NOTES: Map<String, usize> = Map::new("notes");

/// Its state has one line for each thing that has happened to a key.
#[derive(Clone)]
struct Errands {
    blocked: PathBuf,
}

impl Service for Errands {
    const NAME: &'static str = "errands";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=500.millis()).attempts(1_000);
        plan.on(Self::errand.retry(retry)).on(Self::memo).on(Self::timer).on(Self::helped)
    }
}

impl Stateful for Errands {
    type State = Vec<String>;
}

impl Errands {
    async fn errand(
        &mut self,
        lines: &mut Vec<String>,
        errand: Errand,
        cx: &mut StateCx,
    ) -> Handled<Reply<u64>> {
        match errand.action {
            Action::Note(text) => self.memo(lines, Memo { key: errand.key, text }, cx).await?,
            Action::Timer(seconds) => cx.set_timer(seconds.to_string(), seconds.secs()),
            Action::Ask(key) => _ = cx.ask_all(Helpers::NAME, [Help { key }], 60.mins()),
            Action::Delegate(key) => {
                let ticket = cx.ticket_for([Helpers::NAME], 60.mins());
                cx.emit(Release { key, ticket: Some(ticket) });
                return Ok(Reply::Later(ticket));
            }
            Action::Try => {
                let is_blocked = self.blocked.exists();
                let look = move |_| async move { Ok::<_, Failure>(is_blocked) };
                let was_blocked = cx.step("look", look).await?;
                if is_blocked {
                    return Err(Failure::retryable(format!("blocked in attempt {}", cx.attempt())));
                }
                lines.push(format!("step saw {was_blocked}"));
                lines.push(format!("retried {}", cx.attempt() > 1));
            }
            Action::Risk if self.blocked.exists() => return Err(Failure::fatal("blocked")),
            Action::Risk => lines.push("risked".to_owned()),
        }
        Ok(Reply::Now(0))
    }

    async fn memo(&mut self, lines: &mut Vec<String>, memo: Memo, cx: &mut StateCx) -> Handled {
        cx.map(NOTES).insert(&memo.text, &lines.len());
        lines.push(memo.text);
        Ok(())
    }

    async fn timer(&mut self, lines: &mut Vec<String>, timer: Timer, _: &mut StateCx) -> Handled {
        lines.push(format!("timer {}", timer.name()));
        Ok(())
    }

    async fn helped(
        &mut self,
        lines: &mut Vec<String>,
        answers: Answers<Help>,
        _: &mut StateCx,
    ) -> Handled {
        lines.extend(answers.all().await?.iter().map(|it| format!("answer {:?}", it.outcome)));
        Ok(())
    }
}

struct Helpers;

impl Service for Helpers {
    const NAME: &'static str = "helpers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::help).on(Self::release)
    }
}

impl Stateful for Helpers {
    type State = Vec<Ticket<u64>>;
}

impl Helpers {
    async fn help(
        &mut self,
        kept: &mut Vec<Ticket<u64>>,
        _: Help,
        cx: &mut Cx,
    ) -> Handled<Ticket<u64>> {
        let ticket = cx.ticket(60.mins());
        kept.push(ticket);
        Ok(ticket)
    }

    async fn release(
        &mut self,
        kept: &mut Vec<Ticket<u64>>,
        release: Release,
        cx: &mut Cx,
    ) -> Handled {
        let ticket = release.ticket.or_else(|| kept.pop());
        cx.reply_to(ticket.ok_or("nobody has asked").fatal()?, 7);
        Ok(())
    }
}

/// Turns each tick into a note for the key `chimes`. It reads no shared topic.
#[derive(Clone)]
struct Chimes {
    blocked: PathBuf,
}

impl Service for Chimes {
    const NAME: &'static str = "chimes";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.cron("new-year", "0 0 1 1 *", Self::tick)
    }
}

impl Chimes {
    async fn tick(&mut self, _: Tick, cx: &mut Cx) -> Handled {
        if self.blocked.exists() {
            return Err(Failure::retryable_in(3.secs(), "blocked"));
        }
        cx.emit(Errand { key: "chimes".to_owned(), action: Action::Note("tick".to_owned()) });
        Ok(())
    }
}

/// A read model with the texts of all memos.
#[derive(Clone, Default)]
struct Overview(Arc<Mutex<BTreeSet<String>>>);

impl Service for Overview {
    const NAME: &'static str = "overview";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::memo)
    }
}

impl Overview {
    async fn memo(&mut self, memo: Memo, _: &mut Cx) -> Handled {
        self.0.lock().expect("no handler panics").insert(memo.text);
        Ok(())
    }

    fn texts(&self) -> BTreeSet<String> {
        self.0.lock().expect("no handler panics").clone()
    }
}
