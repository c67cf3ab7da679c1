//! A cell or its broker goes back to older data, and no event counts twice or is lost.

use serde_json::{Value, json};
use tidings_client::JSON;

use crate::brokers::any_cell::errand;
use crate::brokers::cells::{
    assert_both_have, assert_has, keys, mark, publish, status_becomes, two_cells,
};
use crate::brokers::moves::{assert_all_read, first_and_empty_cell};
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// The new events get offsets that the other cell has already seen from this cell.
#[test]
#[ignore = "broker"]
fn a_restored_cell_gets_its_lost_events_back_and_its_new_events_count() {
    let (broker, [mut one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..3);
    one.wait_until_settled();
    one.back_up();
    publish(&one, 3..20);
    one.wait_until_settled();
    one.restore_backup();
    one.start(broker.cell_command(&one, "marks", "1/2"));
    assert_both_have(&broker, [&one, &two], 0..20);
    publish(&one, 20..23);
    assert_both_have(&broker, [&one, &two], 0..23);
}

#[test]
#[ignore = "broker"]
fn a_restored_cell_does_not_pay_twice() {
    assert_restored_cell_does_not_pay_twice(Kind::chosen_with_log());
}

/// After its backup, a key of cell 1 passes 20 numbers on to all other keys. Its handler runs again after the restore.
pub(super) fn assert_restored_cell_does_not_pay_twice(kind: Kind) {
    let (broker, [mut one, two]) = two_cells(kind);
    let payer = &broker.keys_of(1)[0];
    let pay = |number: u64| {
        let mut passed = mark(payer, number);
        passed["data"]["pass_to"] = keys().filter(|key| key != payer).collect();
        passed
    };
    publish(&one, 0..1);
    one.wait_until_settled();
    one.back_up();
    one.post_events("marks", (1..21).map(pay)).unwrap();
    assert_both_have(&broker, [&one, &two], 0..21);
    one.wait_until_settled();

    one.restore_backup();
    one.start(broker.cell_command(&one, "marks", "1/2"));
    assert_has(&one, &broker.keys_of(1), 0..21);
    // This payment takes the same way as the repeats would, and comes after them.
    one.post_events("marks", [pay(21)]).unwrap();
    assert_both_have(&broker, [&one, &two], 0..22);
}

/// Cell 1 does not get its forwarded events again, so its requests come back at other offsets.
#[test]
#[ignore = "broker"]
fn the_tickets_of_a_restored_cell_stay_valid_with_and_without_their_deadlines() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let [mut one, two] = ["1/2", "2/2"].map(|cell| broker.start_errands(cell));
    let [asked, approver] = [1, 2].map(|cell| broker.keys_of(cell).remove(0));
    let mut requests = Vec::new();
    for number in 0..6 {
        if number == 2 {
            one.back_up();
        }
        let forwarded = json!({ "type": "other.v1", "key": approver, "data": {} });
        one.post_events("helpers", [forwarded]).unwrap();
        let help = json!({ "type": "help.v1", "key": asked, "data": { "key": asked } });
        let path = "/v1/topics/helpers/events?reply_from=helpers&wait_ms=0";
        requests.push(two.post(path, JSON, help.to_string()).unwrap().json::<Value>().unwrap());
        wait_until(PATIENCE, || one.state_of("helpers", &asked)[number].is_string());
    }
    // This ticket is in an emitted event, which must not count as changed.
    one.send_errand(&approver, json!({ "note": "forwarded" }));
    assert_eq!(two.reply_to("errands", &errand(&asked, json!({ "delegate": approver }))), 7);
    let tickets: Vec<String> = serde_json::from_value(one.state_of("helpers", &asked)).unwrap();

    one.restore_backup();
    let mut command = broker.cell_command(&one, "errands", "1/2");
    command.env("TIDINGS_CELL__TOPICS", "errands,memos,helpers");
    one.start(command);
    wait_until(PATIENCE, || one.state_of("helpers", &asked)[5].is_string());
    assert_ne!(one.state_of("helpers", &asked)[5], tickets[5], "the request has moved");
    for (number, ticket) in tickets.iter().enumerate() {
        let ticket = if number % 2 == 0 { ticket } else { ticket.rsplit_once('.').unwrap().0 };
        let data = json!({ "key": approver, "ticket": ticket });
        two.post_events(
            "helpers",
            [json!({ "type": "release.v1", "key": approver, "data": data })],
        )
        .unwrap();
    }
    for request in &requests {
        let path = format!(
            "/v1/topics/helpers/events/{}/reply?reply_from=helpers&id={}&wait_ms=1000",
            request["offset"],
            request["id"].as_str().unwrap()
        );
        becomes(2 * PATIENCE, json!(7), || two.json(&path)["reply"].take());
    }
    let problems = one.json("/v1/status")["problems"].to_string();
    assert!(!problems.contains("recovery_differs") && !problems.contains("missed"), "{problems}");
}

#[test]
#[ignore = "broker"]
fn a_sender_repeats_the_tail_that_the_broker_has_lost() {
    assert_lost_tail_is_repeated();
}

/// No later event reveals the loss, and the owner has never seen the lost messages.
pub(super) fn assert_lost_tail_is_repeated() {
    let (mut broker, [one, mut two]) = two_cells(Kind::Nats);
    publish(&one, 0..20);
    assert_both_have(&broker, [&one, &two], 0..20);
    two.kill();
    publish(&one, 20..50);
    status_becomes(&one, "unsent", 0);
    broker.save_data();
    publish(&one, 50..80);
    status_becomes(&one, "unsent", 0);

    broker.go_back_to_saved_data();
    two.start(broker.cell_command(&two, "marks", "2/2"));
    assert_both_have(&broker, [&one, &two], 0..80);
}

/// Returns two cells. The one with this index has a backup, and then half of the partitions have moved to cell 2.
fn moved_after_backup(idx: usize) -> (Broker, [Node; 2]) {
    let (broker, cells) = first_and_empty_cell(Kind::chosen_with_log());
    publish(&cells[0], 0..5);
    assert_all_read(&cells[1], 0..5);
    cells[idx].back_up();
    publish(&cells[0], 5..10);
    cells[0].run("cell move --to 2 --partitions 1,3,5");
    publish(&cells[0], 10..15);
    assert_all_read(&cells[1], 0..15);
    status_becomes(&cells[0], "unsent", 0);
    (broker, cells)
}

/// By its backup, cell 1 owns all partitions.
#[test]
#[ignore = "broker"]
fn a_cell_whose_backup_is_older_than_a_move_away_does_not_take_the_partitions_back() {
    let (broker, [mut one, two]) = moved_after_backup(0);
    one.restore_backup();
    one.start(broker.cell_command(&one, "marks", "1/1"));
    one.partitions_become(json!([0, 2, 4]));
    assert_both_have(&broker, [&one, &two], 0..15);
    publish(&one, 15..20);
    assert_both_have(&broker, [&one, &two], 0..20);
}

/// By its backup, cell 2 owns no partition.
#[test]
#[ignore = "broker"]
fn a_cell_whose_backup_is_older_than_a_move_to_it_gets_the_partitions_again() {
    let (broker, [one, mut two]) = moved_after_backup(1);
    two.restore_backup();
    two.start(broker.cell_command(&two, "marks", "2/1"));
    two.partitions_become(json!([1, 3, 5]));
    publish(&one, 15..20);
    assert_both_have(&broker, [&one, &two], 0..20);
}

/// After the backup, two keys pass a number on. Then one of them moves away, and the other one is erased.
#[test]
#[ignore = "broker"]
fn the_events_of_moved_and_of_erased_keys_are_not_reported_as_missing() {
    let (broker, [mut one, two]) = first_and_empty_cell(Kind::chosen_with_log());
    let [erased, moved] = [1, 2].map(|cell| broker.keys_of(cell).remove(0));
    one.back_up();
    for payer in [&erased, &moved] {
        let mut passed = mark(payer, 7);
        passed["data"]["pass_to"] = json!(["payee"]);
        one.post_events("marks", [passed]).unwrap();
    }
    becomes(PATIENCE, json!([7, 7]), || two.state_of("marks", "payee"));
    one.run("cell move --to 2 --partitions 1,3,5");
    one.run(&format!("erase --topic * --key {erased}"));
    one.command("backup export").arg(one.folder.join("backups")).text();

    one.restore_backup();
    one.start(broker.cell_command(&one, "marks", "1/1"));
    let report = || one.json("/v1/status")["cell"]["last_recovery"].take();
    wait_until(PATIENCE, || report() != Value::Null);
    assert_eq!(report()["missing"], 0);
}
