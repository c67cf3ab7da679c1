//! A step stays recorded when the transaction of its handler rolls back, and the handler still takes effect once.
//!
//! The call of the step draws from a sequence, which no rollback resets.

use super::{HOLD_COMMITS, Ledger, PATIENCE, scripted};
use crate::harness::*;
use crate::postgres::Postgres;

impl Ledger {
    /// The calls of all steps so far.
    fn n_step_calls(&self) -> i64 {
        self.sql.number("select coalesce(pg_sequence_last_value('step_calls'), 0)")
    }

    /// Kills the node once a session waits for the lock 1, and lets that session go on.
    fn kill_at_lock(&mut self) {
        self.wait_for_waiters(1, "advisory");
        self.node.kill();
        self.sql.run("delete from gate; select pg_advisory_unlock(1)");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_step_is_called_once_and_its_transaction_takes_effect_once() {
    let postgres = Postgres::started();
    let variables =
        vec![("DATABASE_URL", postgres.url()), ("TIDINGS_OUTBOX__BOOKS__URL", postgres.url())];
    let mut it = Ledger::started(postgres.session(), variables);
    it.sql.run("create sequence step_calls");
    rolled_back_and_redriven(&it);
    killed_between_step_and_commit(&mut it);
    killed_between_commit_and_ack(&mut it);
    assert!(it.dead_letters().is_empty());
}

fn rolled_back_and_redriven(it: &Ledger) {
    it.handle(&scripted("redriven", "select from repaired", "step"));
    assert_eq!([it.n_effects("ledger", "redriven"), it.n_step_calls()], [0, 1]);
    assert_eq!(it.node.json("/v1/services/ledger/dead/entries/0")["steps"][0]["name"], "count");
    it.sql.run("create table repaired ()");
    it.node.run("dead redrive ledger --all");
    it.node.wait_until_settled();
    assert_eq!([it.n_effects("ledger", "redriven"), it.n_step_calls()], [1, 1]);
}

fn killed_between_step_and_commit(it: &mut Ledger) {
    it.sql.run("select pg_advisory_lock(1)");
    it.publish("entries", &scripted("interrupted", "select pg_advisory_xact_lock(1)", "step"));
    it.kill_at_lock();
    assert_eq!([it.n_effects("ledger", "interrupted"), it.n_step_calls()], [0, 2]);
    it.start();
    it.node.wait_until_settled();
    assert_eq!([it.n_effects("ledger", "interrupted"), it.n_step_calls()], [1, 2]);
}

/// The inbox acknowledges the event without its handler, which is no reason to warn of steps that were not reached.
fn killed_between_commit_and_ack(it: &mut Ledger) {
    it.sql.run(HOLD_COMMITS);
    it.publish("entries", &scripted("committed", "", "step"));
    it.kill_at_lock();
    becomes(PATIENCE, 1, || it.n_effects("ledger", "committed"));
    it.start();
    it.node.wait_until_settled();
    assert_eq!([it.n_effects("ledger", "committed"), it.n_step_calls()], [1, 3]);
    let incidents = it.node.text("/v1/incidents");
    assert!(!incidents.contains("steps_unreached"), "{incidents}");
}
