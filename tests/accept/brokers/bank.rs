//! The bank of `tidings verify` on cells, while their broker is killed too.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::verify::{n_faults, verify};

/// The total must stay, and transfers and timers must have been tried.
#[track_caller]
fn assert_money_adds_up(report: &Value, n_nodes: u64) {
    let audit = &report["audits"][0];
    assert_eq!([number(&audit["nodes"]), number(&audit["total_cents"])], [n_nodes, 1_000 * 10_000]);
    assert!(number(&audit["crossed"]) > 0 && number(&audit["holds_expired"]) > 0, "{audit}");
}

/// Runs `tidings verify`, and meanwhile kills and starts the broker so many times, with this interval.
fn verify_while_broker_fails(
    broker: &mut Broker,
    flags: &str,
    interval: Duration,
    n_planned: u32,
) -> Value {
    let flags = format!("cells {} --accounts 1000 {flags}", broker.url);
    let mut report = Value::Null;
    let [n_kills] = meanwhile(
        [broker],
        |broker, is_running| {
            for n_kills in 0..n_planned {
                let due = Instant::now() + interval;
                wait_until(2 * interval, || Instant::now() > due || !is_running());
                if !is_running() {
                    return n_kills;
                }
                broker.crash();
                broker.start();
            }
            n_planned
        },
        || report = verify(&flags),
    );
    println!("the broker was killed {n_kills} times");
    assert!(n_kills > 0);
    report
}

/// `verify` itself demands that faults have met moves.
fn assert_bank_grows_under_kills(kind: Kind) {
    let load = sized(
        "--for 90s --rate 40 --fault kill:15s --fault kill-all:30s",
        "--for 5m --rate 300 --fault kill:15s --fault kill-all:40s",
    );
    let flags = format!("--grow --nodes 3 {load}");
    let (interval, n_planned) = sized((secs(35), 1), (secs(50), 4));
    let report = verify_while_broker_fails(&mut Broker::own(kind, ""), &flags, interval, n_planned);
    assert_money_adds_up(&report, 9);
    assert!(n_faults(&report, &["whole cell"]) >= 3, "{report}");
    // After four moves, each cell has its share.
    assert!(number(&report["audits"][0]["moves"]["done"]) >= 4, "{report}");
}

/// Six or nine nodes with the default timeouts need all cores.
mod alone {
    use super::*;

    /// The total must stay, and each transfer and timer must count once.
    #[test]
    #[ignore = "broker"]
    fn money_adds_up_when_leaders_cells_and_the_broker_are_killed() {
        let mut broker = Broker::own(Kind::chosen_with_log(), "");
        let load = sized(
            "--for 25s --rate 150 --fault kill:7s --fault kill-all:14s",
            "--for 5m --rate 500 --fault kill:15s --fault kill-all:50s --fault pause:40s",
        );
        let flags = format!("--nodes 3 {load}");
        let (interval, n_planned) = sized((secs(10), 2), (secs(40), 7));
        let report = verify_while_broker_fails(&mut broker, &flags, interval, n_planned);
        assert_money_adds_up(&report, 6);
        let n_with_cell = n_faults(&report, &["whole cell"]);
        assert!(n_with_cell >= 3 && n_with_cell < n_faults(&report, &["kill"]), "{report}");
    }

    #[test]
    #[ignore = "broker"]
    fn a_plain_cluster_grows_to_three_cells_under_kills_at_kafka() {
        assert_bank_grows_under_kills(Kind::Kafka);
    }

    #[test]
    #[ignore = "broker"]
    fn a_plain_cluster_grows_to_three_cells_under_kills_at_nats() {
        assert_bank_grows_under_kills(Kind::Nats);
    }

    /// `verify` checks the pauses only in a run without faults.
    #[test]
    #[ignore = "broker"]
    fn a_moving_account_pauses_briefly_and_other_accounts_do_not() {
        let broker = Broker::own(Kind::chosen_with_log(), "");
        // With Kafka's JVM beside the cells, the higher rate would take all of two cores.
        let rate = sized(50, if broker.kind == Kind::Kafka { 100 } else { 300 });
        let load = format!("--for {}s --rate {rate}", sized(25, 60));
        let report = verify(&format!("cells {} --grow --accounts 1000 {load}", broker.url));
        assert_money_adds_up(&report, 3);
        assert!(number(&report["audits"][0]["moves"]["longest_waits"]["moving_ms"]) > 0);
    }

    #[test]
    #[ignore = "broker"]
    fn money_adds_up_when_three_brokers_of_kafka_fail_in_turn() {
        let mut kafka = KafkaCluster::of_three("");
        let load = sized("--rate 50", "--rate 300");
        let flags =
            format!("cells {} --nodes 3 --accounts 1000 --fault kill:25s {load}", kafka.url);
        kafka.fail_in_turn_during(|seconds| {
            assert_money_adds_up(&verify(&format!("{flags} --for {seconds}s")), 6);
        });
    }
}
