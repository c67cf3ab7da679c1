//! A spilled ask ends exactly like one that stays in memory.

use proptest::prelude::*;

use super::*;
use crate::state::asks::spill::{load_row, write_page};
use crate::state::requests::table::AskId;

impl Cluster {
    /// Spills the first ask, if it is in memory.
    fn spill(&mut self) {
        if self.state.asks.get(AskId::new(1)).is_some() {
            let mut effects = Vec::new();
            write_page(&mut self.state, ORDERS, &[AskId::new(1)], &mut effects);
            self.write(&effects);
        }
    }

    /// Loads rows as the leader would at this time, but each twice, as after a lost reply.
    fn load(&mut self, wall_ms: u64) {
        while let Some((_, row)) = self.state.asks().rows_to_load(wall_ms, 1).pop() {
            self.run(Command::LoadAsks { rows: vec![(row, self.rows[&row.key()].clone()); 2] });
        }
    }

    fn act(&mut self, action: u8, offset: u64) {
        let position = at(REQUESTS, offset);
        let identity = request_identity("id", 0);
        let ticket = Ticket { position, identity, cell: 0, deadline_ms: Some(DEADLINE_MS / 2) };
        let is_open = self.state.steps().can_have_steps(STOCK, position);
        let command = match action {
            0 | 1 => return self.reply(offset, "1"),
            2 | 3 => return self.succeed(offset, &Reply::Later { ticket, groups: Vec::new() }),
            4 | 5 => {
                return self.succeed(
                    3 - offset,
                    &Reply::ToTicket { ticket, body: ReplyBody::Json("2".into()) },
                );
            }
            6 if is_open => return self.give_up(STOCK, position),
            6 | 7 => return self.ack(STOCK, position),
            8 => Command::SkipEvents { events: vec![position] },
            9 => Command::Unsubscribe { group: STOCK, topic: REQUESTS },
            10 => Command::RemoveGroup { group: STOCK },
            _ => Command::ResetState { group: ORDERS, emits: ReplayEmits::Again },
        };
        self.apply(SectionKind::Command, &command.encode());
    }
}

fn erasure(cluster: &Cluster, key: &str) -> Command {
    let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
    let through = cluster.state.applied();
    Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn spilling_changes_no_answer(
        actions in prop::collection::vec((0_u8..12, 0_u64..4, any::<bool>()), 0..8),
    ) {
        let [mut plain, mut spilled] = [(); 2].map(|()| Cluster::with_ask(&["a", "b", "c", "d"], &[]));
        for (action, offset, loads) in actions {
            spilled.spill();
            plain.act(action, offset);
            spilled.act(action, offset);
            // A page must not sleep through an answer.
            if plain.rows.keys().any(|key| !spilled.rows.contains_key(key)) {
                prop_assert_eq!(spilled.state.asks().next_load_ms(), Some(0));
            }
            // A load notices a removed subscription only after it has applied the queued updates.
            if loads || action >= 9 {
                spilled.load(0);
            }
        }
        spilled.load(0);
        for group in [ORDERS, STOCK] {
            let totals = [&plain, &spilled].map(|it| it.state.asks().request_totals(group));
            prop_assert_eq!(totals[0], totals[1]);
        }
        prop_assert_eq!(plain.rows, spilled.rows);
    }
}

/// No request is handled before the last event has asked, as when a service asks itself.
#[test]
fn asks_beyond_the_memory_quota_are_accepted_and_time_out() {
    const N_REQUESTS: usize = 1_300;
    const N_ASKS: u64 = 4;
    const { assert!(N_ASKS as usize * N_REQUESTS * 250 > BYTES_MAX) };
    let mut cluster = Cluster::new();
    let emitted = sections("stock", &["a"; N_REQUESTS], &[]);
    for offset in 0..N_ASKS {
        let verdict = cluster.state.asks().check_success(ORDERS, at(INPUT, offset), &emitted, || 1);
        assert_eq!(verdict, Ok(()), "event {offset}");
        cluster.commit("order", offset, emitted.clone());
    }
    let totals = cluster.state.asks().request_totals(ORDERS);
    let n_bytes: usize = cluster.rows.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert_eq!((totals.n_open_asks, totals.ask_bytes), (N_ASKS, n_bytes as u64));
    assert!(totals.ask_memory_bytes < totals.ask_memory_bytes_max);
    assert_eq!(cluster.state.asks().rows_to_load(DEADLINE_MS - 1, 1), []);

    cluster.wall_ms = DEADLINE_MS;
    cluster.load(DEADLINE_MS);
    assert_eq!(cluster.n_due(DEADLINE_MS), N_ASKS as usize);
}

#[test]
fn a_spilled_ticket_is_loaded_at_its_deadline() {
    let mut cluster = Cluster::with_ask(&["a"], &[]);
    cluster.act(2, 0);
    cluster.spill();
    assert_eq!(cluster.state.asks().request_totals(STOCK).n_open_tickets, 1);
    assert_eq!(cluster.state.asks().next_load_ms(), Some(DEADLINE_MS / 2));
}

#[test]
fn an_erasure_reaches_spilled_asks_also_in_a_restore() {
    for key in ["order", "secret"] {
        let mut cluster = Cluster::with_ask(&["secret", "b"], &[]);
        cluster.spill();
        cluster.reply(0, "secret");
        let mut backup = cluster.clone();
        let through = cluster.state.applied();
        cluster.run(erasure(&cluster, key));
        assert!(cluster.state.asks().is_erasing(through));
        cluster.load(0);

        let later = cluster.state.restore().retractions(String::new(), 1);
        let missed = backup.state.restore().missed(0, vec![later]);
        let mut effects = Vec::new();
        backup.state = backup.state.for_new_cluster("lost", 1, &mut effects);
        backup.state.erase_missed(&missed, &mut effects);
        let table = Table::Asks(ORDERS);
        assert!(backup.state.erasures().tables_with_keys().contains(&table));
        for (key, value) in backup.rows.clone() {
            backup.state.erase_row(&missed, table, key, value, &mut effects).unwrap();
        }
        backup.write(&effects);

        for erased in [cluster, backup] {
            assert!(!erased.has_secret() && !erased.state.asks().is_erasing(through));
            assert_eq!(erased.is_gone(), key == "order");
        }
    }
}

#[test]
fn a_cancellation_is_deferred_until_its_asks_are_loaded() {
    let mut cluster = Cluster::with_cancellable_stock();
    cluster.commit("order", 0, sections("stock", &["a"], &[]));
    cluster.spill();
    let reply = command(&mut cluster.state, cancel_first_event());
    assert!(matches!(reply, Ok(CommandReply::Cancelled(counts)) if counts.n_deferred == 1));
    assert_eq!(cluster.state.asks().next_load_ms(), Some(0));
    cluster.load(0);
    cluster.run(cancel_first_event());
    assert_eq!(cluster.answer(0), Some(Answer::Cancelled));
}

#[test]
fn a_dry_run_counts_spilled_requests() {
    let mut cluster = Cluster::with_ask(&["a", "b"], &[]);
    cluster.spill();
    let unsubscribe = Command::Unsubscribe { group: STOCK, topic: REQUESTS };
    assert_eq!(cluster.state.dry_run(&unsubscribe).unwrap().n_open_requests, 2);
}

#[test]
fn an_early_answer_to_a_spilled_ticket_waits_for_its_commit() {
    let mut cluster = Cluster::with_ask(&["a"], &[]);
    cluster.spill();
    let identity = request_identity("id", 0);
    let ticket = Ticket { position: at(REQUESTS, 0), identity, cell: 0, deadline_ms: Some(9) };
    let emitted =
        [Reply::ToTicket { ticket, body: ReplyBody::Json("1".into()) }.section(b"k").unwrap()];
    let check = |it: &Cluster| it.state.asks().check_success(ORDERS, at(INPUT, 1), &emitted, || 1);
    assert_eq!(check(&cluster), Err(Rejection::Unsettled { asked: "stock".into() }));
    cluster.succeed(0, &Reply::Later { ticket, groups: vec![GroupName::new("orders").unwrap()] });
    assert_eq!(check(&cluster), Ok(()));
}

#[test]
fn a_load_reports_erased_data_even_if_its_request_was_skipped_first() {
    let mut cluster = Cluster::with_ask(&["secret"], &[]);
    cluster.spill();
    cluster.run(Command::SkipEvents { events: vec![at(REQUESTS, 0)] });
    cluster.run(erasure(&cluster, "secret"));
    let (_, row) = cluster.state.asks().rows_to_load(0, 1)[0];
    assert!(load_row(&mut cluster.state, row, &cluster.rows[&row.key()], &mut Vec::new()));
}
