//! Services that write each entry into PostgreSQL: with the inbox, with its documented SQL, and without any inbox.

use tidings::axum::routing::post;
use tidings::axum::{Router, extract};
use tidings::outbox::OutboxRow;
use tidings::postgres::Isolation;
use tidings::postgres::tokio_postgres::types::ToSql;
use tidings::prelude::*;
use tidings_bridges::Bridges;

const BOOK: &str = "insert into effects values ($1, $2)";

/// `DATABASE_URL` names the database. With the statements of the documentation in `PLAIN_SQL`, all services run.
#[expect(clippy::disallowed_methods, reason = "it is written as users write their programs")]
pub(crate) fn add_to(node: Node) -> tidings::Result<Node> {
    let db = Postgres::new(&std::env::var("DATABASE_URL").unwrap_or_default())?;
    let ledger = Ledger(db.clone().isolation(Isolation::RepeatableRead));
    let mut node = node.service(move || ledger.clone());
    if let Ok(sql) = std::env::var("PLAIN_SQL") {
        let plain = Plain { db: db.clone(), sql };
        let careless = Careless(db.clone());
        node = node
            .service(move || plain.clone())
            .service(move || careless.clone())
            .service(|| Upstream);
    }
    node.routes(move |publisher| {
        Router::new().route("/book", post(book)).with_state((publisher, db))
    })
    .bridges()
}

#[derive(Event, Serialize, Deserialize, Default)]
#[event(topic = "entries", type = "entry.v1", key = name, reply = String)]
#[serde(default)]
struct Entry {
    name: String,
    /// The ledger runs it after it has booked the entry.
    sql: String,
    /// How its handler ends.
    end: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "entries", type = "hurried.v1", unordered)]
struct Hurried(Entry);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "drafts", type = "draft.v1", unordered)]
struct Draft(Entry);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "booked", type = "booked.v1", key = name)]
struct Booked {
    name: String,
}

/// Its handler books its ticket, and replies later.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "entries", type = "deferred.v1", key = name, reply = String)]
struct Deferred {
    name: String,
}

/// Its handler answers the ticket with the name.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "entries", type = "cleared.v1", key = name)]
struct Cleared {
    name: String,
    ticket: Ticket<String>,
}

/// It has one attempt, so each failure that counts makes a dead letter.
#[derive(Clone)]
struct Ledger(Postgres);

impl Service for Ledger {
    const NAME: &'static str = "ledger";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let once = || Retry::exponential(1.millis()..=1.millis()).attempts(1);
        plan.database(|ledger| &ledger.0)
            .on(Self::entry.retry(once()).timeout(10.mins()))
            .on(Self::hurried.retry(once()).timeout(1.secs()))
            .on(Self::deferred.retry(once()).timeout(10.mins()))
            .on(Self::cleared.retry(once()).timeout(10.mins()))
            .on_dead_letter(Self::given_up)
            .on_dead_letter(Self::hurried_given_up)
    }
}

impl Ledger {
    async fn entry(&mut self, Entry { name, sql, end }: Entry, cx: &mut DbCx) -> Handled<String> {
        cx.db().execute(BOOK, &[&Self::NAME, &name]).await?;
        cx.emit(Booked { name: name.clone() });
        if end == "step" {
            // A step cannot use the handler's transaction.
            let client = self.0.pool().get().await.unavailable()?;
            cx.step("count", |_| client.batch_execute("select nextval('step_calls')")).await?;
        }
        let result = cx.db().batch_execute(&sql).await;
        match end.as_str() {
            "ignore" => {}
            "skip" => return Err(Failure::skip("as told")),
            "panic" => panic!("as told"),
            "remind" => cx.emit_in(24.hours(), Booked { name: name.clone() }),
            _ => result.fatal()?,
        }
        Ok(name)
    }

    async fn deferred(&mut self, _: Deferred, cx: &mut DbCx) -> Handled<Ticket<String>> {
        let ticket: Ticket<String> = cx.ticket(1.hours());
        let text = ticket.to_string();
        cx.db().execute(BOOK, &[&"ticket", &text]).await?;
        Ok(ticket)
    }

    async fn cleared(&mut self, Cleared { name, ticket }: Cleared, cx: &mut DbCx) -> Handled {
        cx.db().execute(BOOK, &[&Self::NAME, &name]).await?;
        cx.reply_to(ticket, name);
        Ok(())
    }

    async fn hurried(&mut self, Hurried(entry): Hurried, cx: &mut DbCx) -> Handled {
        self.entry(entry, cx).await.map(drop)
    }

    async fn hurried_given_up(
        &mut self,
        Hurried(entry): Hurried,
        error: &FinalError,
        cx: &mut DbCx,
    ) -> Handled {
        self.given_up(entry, error, cx).await
    }

    async fn given_up(&mut self, entry: Entry, _: &FinalError, cx: &mut DbCx) -> Handled {
        cx.db().execute(BOOK, &[&"reaction", &entry.name]).await?;
        Ok(())
    }
}

/// It does what a user of another driver does.
#[derive(Clone)]
struct Plain {
    db: Postgres,
    sql: String,
}

impl Service for Plain {
    const NAME: &'static str = "plain";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::entry.timeout(10.mins()))
    }
}

impl Plain {
    async fn entry(&mut self, Entry { name, .. }: Entry, cx: &mut Cx) -> Handled<String> {
        let statements: Vec<_> = self.sql.split("\n\n").collect();
        let [settings, claim, find_reply, emit, finish] = statements[..] else {
            panic!("the page has other statements: {statements:?}");
        };
        let [group, topic, source, id] =
            [cx.service(), cx.topic(), cx.source(), cx.event_id()].map(str::to_owned);
        let mut client = self.db.pool().get().await.unavailable()?;
        let tx = client.transaction().await.unavailable()?;
        tx.batch_execute(settings).await?;
        let key = String::from_utf8_lossy(cx.key()).into_owned();
        let kind = [cx.event_type(), cx.header("tidings-record").unwrap_or_default()].concat();
        let is_emitted = cx.header("causationid").is_some();
        let claimed =
            tx.query_one(claim, &[&group, &topic, &source, &id, &kind, &key, &is_emitted]).await?;
        let source: String = claimed.get("row_source");
        if !claimed.get::<_, bool>("is_new") {
            let row = tx.query_one(find_reply, &[&group, &topic, &source, &id]).await?;
            return Ok(serde_json::from_str(row.get(0))?);
        }
        tx.execute(BOOK, &[&Self::NAME, &name]).await?;
        let reply = serde_json::to_string(&name)?;
        cx.emit(Booked { name: name.clone() });
        for row in cx.take_outbox_rows().await? {
            tx.execute(emit, &columns(&row)).await?;
        }
        tx.query_one(finish, &[&group, &topic, &source, &id, &reply]).await?;
        tx.commit().await?;
        Ok(name)
    }
}

fn columns(row: &OutboxRow) -> [&(dyn ToSql + Sync); 8] {
    let OutboxRow { id, topic, event_type, key, data, binary_data, headers, deliver_at, .. } = row;
    [id, topic, event_type, key, data, binary_data, headers, deliver_at]
}

/// It has no inbox, and so shows that an event was delivered again.
#[derive(Clone)]
struct Careless(Postgres);

impl Service for Careless {
    const NAME: &'static str = "careless";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::entry.without_reply().timeout(10.mins()))
    }
}

impl Careless {
    async fn entry(&mut self, entry: Entry, _: &mut Cx) -> Handled {
        self.0.pool().get().await?.execute(BOOK, &[&Self::NAME, &entry.name]).await?;
        Ok(())
    }
}

/// It emits entries in the ordinary way.
struct Upstream;

impl Service for Upstream {
    const NAME: &'static str = "upstream";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::draft)
    }
}

impl Upstream {
    async fn draft(&mut self, Draft(entry): Draft, cx: &mut Cx) -> Handled {
        cx.emit(entry);
        Ok(())
    }
}

/// Publishes within a transaction, which commits only for the name `committed`. Returns the id of the event.
async fn book(
    extract::State((publisher, db)): extract::State<(Publisher, Postgres)>,
    name: String,
) -> Result<String, String> {
    let booking = async {
        let mut client = db.pool().get().await?;
        let tx = client.transaction().await?;
        let event = Booked { name };
        let id = publisher.publish_within(&tx, &event).await?;
        if event.name == "committed" {
            tx.commit().await?;
        }
        Ok(id)
    };
    booking.await.map_err(|failure: Failure| failure.to_string())
}
