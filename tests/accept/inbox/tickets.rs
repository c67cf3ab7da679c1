//! The inbox gives a deferral and the reply to a ticket again, if their transaction has committed without its ack.

use serde_json::{Value, json};
use tidings::api::JSON;

use super::{HOLD_COMMITS, Ledger, PATIENCE};
use crate::harness::*;
use crate::postgres::Postgres;

/// Sends the only request of this test, or repeats it.
fn ask(it: &Ledger) -> Value {
    let request = json!({"type": "deferred.v1", "id": "loan", "key": "a", "data": {"name": "a"}});
    let path = "/v1/topics/entries/events?reply_from=ledger&wait_ms=100";
    it.node.post(path, JSON, request.to_string()).unwrap().json().unwrap()
}

/// Kills the node during the commit of the event that `send` publishes, lets that commit succeed, and starts again.
fn lose_the_ack(it: &mut Ledger, send: impl FnOnce(&Ledger)) {
    let count = "select count(*) from effects";
    let n_effects = it.sql.number(count) + 1;
    it.sql.run(HOLD_COMMITS);
    send(it);
    it.wait_for_waiters(1, "advisory");
    it.node.kill();
    it.sql.run("delete from gate; select pg_advisory_unlock(1)");
    becomes(PATIENCE, n_effects, || it.sql.number(count));
    it.start();
    it.node.wait_until_settled();
    assert_eq!(it.sql.number(count), n_effects, "the handler has run again");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_repeat_defers_its_request_again_and_replies_to_its_ticket_again() {
    let postgres = Postgres::started();
    let mut it = Ledger::started(postgres.session(), vec![("DATABASE_URL", postgres.url())]);
    it.node.wait_for_text("service show ledger", "deferred.v1");

    lose_the_ack(&mut it, |it| assert_eq!(ask(it)["outcome"], "pending"));
    assert_eq!(ask(&it)["outcome"], "pending", "the repeat must leave the request open");
    let column = it.sql.value("select reply::text from tidings.inbox where id = 'loan'");
    assert_eq!(column, r#"{"$tidings":{"reply_later":{"within_ms":3600000,"services":[]}}}"#);

    let ticket = it.sql.value("select name from effects where service = 'ticket'");
    let cleared =
        json!({"type": "cleared.v1", "key": "b", "data": {"name": "b", "ticket": ticket}});
    lose_the_ack(&mut it, |it| it.publish("entries", &cleared));
    assert_eq!(ask(&it)["reply"], "b");
}
