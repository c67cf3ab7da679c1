//! Handlers that fail leave nothing behind, and a database that fails makes no dead letters.
//!
//! No relay runs here, so the emitted events stay in the outbox.

use serde_json::Value;

use super::{HOLD_COMMITS, Ledger, PATIENCE, entry, scripted, with};
use crate::harness::*;
use crate::postgres::{PgBouncer, Postgres, Session};

const PRETEND_RELAY: &str = "insert into tidings.relay (name) values ('books')";

impl Ledger {
    /// The numbers of its effects and of its emitted events.
    fn traces(&self, name: &str) -> [i64; 2] {
        let emitted = format!("select count(*) from tidings.outbox where key = '{name}'");
        [self.n_effects("ledger", name), self.sql.number(&emitted)]
    }

    /// The problem appears only at the second call, which is one more than the ledger has attempts.
    #[track_caller]
    fn assert_waits_with(&self, error: &str) {
        eventually(PATIENCE, || {
            let problems = self.node.status()["problems"].take();
            let is_it =
                |it: &Value| it["kind"] == "failing" && it["error"].to_string().contains(error);
            problems
                .as_array()
                .is_some_and(|all| all.iter().any(is_it))
                .then_some(())
                .ok_or(problems)
        });
        assert_eq!(self.dead_letters(), [] as [Value; 0]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_transaction_that_has_rolled_back_is_never_acknowledged() {
    let postgres = Postgres::started();
    run_failing_handlers(&postgres, postgres.url());
}

/// Each transaction gets another connection of the server, so any state of a session would be lost or left behind.
#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn the_inbox_works_through_pgbouncer_in_transaction_mode() {
    let postgres = Postgres::started();
    let bouncer = PgBouncer::before(&postgres);
    run_failing_handlers(&postgres, bouncer.url());
    let other = Session::open(&bouncer.url());
    for _ in 0..3 {
        assert_eq!(
            other.value("select current_setting('statement_timeout'), count(*) from pg_cursors"),
            "0|0"
        );
    }
}

/// The pool has several connections to the old primary.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_inbox_follows_a_failover_while_the_old_primary_hangs() {
    let old = Postgres::started();
    let new = old.standby();
    let mut it = Ledger::started(old.session(), vec![("DATABASE_URL", old.url_before(&new))]);
    it.sql.run(PRETEND_RELAY);
    for name in ["a", "b", "c"] {
        it.publish("entries", &scripted(name, "select pg_sleep(0.5)", ""));
    }
    it.node.wait_until_settled();
    old.hang();
    it.sql = new.session();
    it.sql.run("select pg_promote()");
    it.handle(&entry("after"));
    assert_eq!(["a", "b", "c", "after"].map(|name| it.traces(name)), [[1, 1]; 4]);
    assert_eq!(it.dead_letters(), [] as [Value; 0]);
}

fn run_failing_handlers(postgres: &Postgres, url: String) {
    let it = Ledger::started(postgres.session(), vec![("DATABASE_URL", url)]);
    it.sql.run(PRETEND_RELAY);
    a_commit_after_an_error_reports_success(&it.sql);
    failures_leave_no_trace_and_no_open_transaction(&it);
    conflicts_are_repeated_without_an_attempt(&it);
    a_commit_after_the_last_timeout_counts(&it);
}

/// This is why the result of a commit proves nothing.
fn a_commit_after_an_error_reports_success(sql: &Session) {
    sql.try_run("begin; insert into effects default values; select 1 / 0").unwrap_err();
    sql.run("commit");
    assert_eq!(sql.number("select count(*) from effects"), 0);
}

fn failures_leave_no_trace_and_no_open_transaction(it: &Ledger) {
    it.sql.run("create table checked_late (n int unique initially deferred)");
    let hurried = with(scripted("bad", "select pg_sleep(3600)", ""), "type", "hurried.v1");
    let cases = [
        (scripted("bad", "select 1 / 0", ""), "division by zero"),
        (scripted("bad", "select 1 / 0", "ignore"), "has ignored an SQL error"),
        (scripted("bad", "commit", ""), "must not commit"),
        (scripted("bad", "commit", "ignore"), "has ended its transaction"),
        (scripted("bad", "rollback; begin", ""), "has ended its transaction"),
        (scripted("bad", "insert into checked_late values (1), (1)", ""), "duplicate key"),
        (scripted("bad", "do $$ begin raise sqlstate '40001'; end $$", ""), "40001"),
        (scripted("bad", "", "panic"), "as told"),
        (hurried, "time"),
    ];
    for (event, _) in &cases {
        it.handle(event);
        // It would commit the leftovers in its connection. It also keeps the circuit breaker closed.
        it.handle(&entry("good"));
    }
    it.handle(&scripted("bad", "", "skip"));

    let mut dead_letters = it.dead_letters();
    dead_letters.sort_by_key(|dead_letter| number(&dead_letter["event"]["offset"]));
    assert_eq!(dead_letters.len(), cases.len());
    for (dead_letter, (_, error)) in dead_letters.iter().zip(&cases) {
        assert_contains(dead_letter["message"].as_str().unwrap(), error);
    }
    let n_good = cases.len() as i64;
    assert_eq!([it.traces("bad"), it.traces("good")], [[0, 0], [n_good, n_good]]);
    assert_eq!(
        it.sql.number("select count(*) from tidings.inbox where consumer_group = 'ledger'"),
        n_good
    );
    let open = "select count(*) from pg_stat_activity \
        where backend_type = 'client backend' and state <> 'idle' and pid <> pg_backend_pid()";
    becomes(PATIENCE, 0, || it.sql.number(open));
}

fn conflicts_are_repeated_without_an_attempt(it: &Ledger) {
    const ADD: &str = "update counter set n = n + 1";
    it.sql.run("create table counter as select 0 as n; create sequence calls");
    it.sql.run(&format!("begin; {ADD}"));
    it.publish("entries", &scripted("conflict", ADD, ""));
    it.wait_for_waiters(1, "transactionid");
    it.sql.run("commit");
    let deadlock =
        "do $$ begin if nextval('calls') < 3 then raise deadlock_detected; end if; end $$";
    it.handle(&scripted("conflict", deadlock, ""));
    assert_eq!((it.traces("conflict"), it.sql.number("select n from counter")), ([2, 2], 2));

    // The repeated transaction gets the result of its step, and may use its name again.
    it.sql.run("alter sequence calls restart; create sequence step_calls");
    it.handle(&scripted("stepped", deadlock, "step"));
    let n_calls = it.sql.number("select last_value from step_calls");
    assert_eq!((it.traces("stepped"), n_calls), ([1, 1], 1));
}

/// Committed work must be neither compensated nor dead-lettered. A slow machine may time out before the commit.
fn a_commit_after_the_last_timeout_counts(it: &Ledger) {
    let n_dead_before = it.dead_letters().len();
    it.sql.run(HOLD_COMMITS);
    it.publish("entries", &with(entry("slow"), "type", "hurried.v1"));
    wait_until(PATIENCE, || {
        let group = it.node.json("/v1/services/ledger");
        group["unavailable"].is_string() || group["lag"] == 0
    });
    it.sql.run("select pg_advisory_unlock(1)");
    it.node.wait_until_settled();
    // This waits for all commits.
    it.sql.run("select pg_advisory_lock(1)");
    let n_effects = it.n_effects("ledger", "slow");
    assert!(n_effects + it.n_effects("reaction", "slow") <= 1);
    assert_eq!(it.dead_letters().len() - n_dead_before, usize::from(n_effects == 0));
}

/// One event opens no circuit breaker, and its handler calls every SQL error fatal. The role has only the documented
/// rights. The server would forget its last commits in a crash, unless the inbox makes them durable.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_database_that_is_unprepared_or_down_makes_no_dead_letter() {
    let mut postgres = Postgres::with_settings(&["synchronous_commit=off", "wal_writer_delay=10s"]);
    postgres.session().run("drop schema tidings cascade; create role ledger login");
    let url = postgres.url_of("ledger", "postgres");
    let mut it = Ledger::started(postgres.session(), vec![("DATABASE_URL", url)]);
    it.publish("entries", &entry("early"));
    it.assert_waits_with("tidings bridge outbox-sql");
    it.sql.run(&tidings("bridge outbox-sql --service-role ledger").text());
    it.assert_waits_with("[outbox.NAME]");
    it.sql.run("alter table tidings.inbox drop constraint inbox_pkey");
    it.assert_waits_with("42P10");
    it.sql.run("alter table tidings.inbox add primary key (consumer_group, topic, source, id)");
    it.sql.run(PRETEND_RELAY);
    it.node.wait_until_settled();

    let in_handler = scripted("interrupted", "select pg_advisory_xact_lock(1)", "");
    let in_reaction = scripted("given up", "select 1 / 0", "");
    for event in [in_handler, in_reaction] {
        it.sql.run(HOLD_COMMITS);
        it.publish("entries", &event);
        it.wait_for_waiters(1, "advisory");
        postgres.crash();
        it.assert_waits_with(&format!("127.0.0.1:{}/postgres: error connecting", postgres.port));
        postgres.start();
        it.sql = postgres.session();
        it.node.wait_until_settled();
    }
    assert_eq!(
        ["early", "interrupted", "given up"].map(|name| it.traces(name)),
        [[1, 1], [1, 1], [0, 0]]
    );
    assert_eq!((it.n_effects("reaction", "given up"), it.dead_letters().len()), (1, 1));
    assert_eq!(it.node.run("service show ledger")["unavailable"], Value::Null);
}
