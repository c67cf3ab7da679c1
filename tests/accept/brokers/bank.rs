//! The bank of `tidings verify` on two cells, while their broker is killed too.

use std::time::Instant;

use serde_json::Value;

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::verify::{n_faults, verify};

/// The total must stay, and transfers and timers must have been tried.
#[track_caller]
fn assert_money_adds_up(report: &Value) {
    let audit = &report["audits"][0];
    assert_eq!([number(&audit["nodes"]), number(&audit["total_cents"])], [6, 1_000 * 10_000]);
    assert!(number(&audit["crossed"]) > 0 && number(&audit["holds_expired"]) > 0, "{audit}");
}

/// Six nodes with the default timeouts need all cores.
mod alone {
    use super::*;

    /// The total must stay, and each transfer and timer must count once. Only the full size fills the window of ids.
    #[test]
    #[ignore = "broker"]
    fn money_adds_up_when_leaders_cells_and_the_broker_are_killed() {
        let mut broker = Broker::forgetful(Kind::chosen_with_log());
        let load = sized(
            "--for 25s --rate 150 --fault kill:7s --fault kill-all:14s --ids 2000",
            "--for 5m --rate 500 --fault kill:15s --fault kill-all:50s --ids 200000",
        );
        let flags = format!("cells {} --nodes 3 --accounts 1000 {load}", broker.url);
        let (interval, n_planned) = sized((secs(10), 2), (secs(40), 7));
        let mut report = Value::Null;
        let [n_kills] = meanwhile(
            [&mut broker],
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

        assert_money_adds_up(&report);
        assert_eq!(n_faults(&report, &["other ids"]), 2);
        let n_with_cell = n_faults(&report, &["whole cell"]);
        assert!(n_with_cell >= 6 && n_with_cell < n_faults(&report, &["kill"]), "{report}");
        let n_repeats = number(&report["audits"][0]["repeats_dropped"]);
        assert!(!is_full_size() || n_repeats > 0, "no repeat was provoked");
    }

    #[test]
    #[ignore = "broker"]
    fn money_adds_up_when_three_brokers_of_kafka_fail_in_turn() {
        let mut kafka = KafkaCluster::of_three("");
        let load = sized("--rate 50 --ids 2000", "--rate 300 --ids 200000");
        let flags =
            format!("cells {} --nodes 3 --accounts 1000 --fault kill:25s {load}", kafka.url);
        kafka.fail_in_turn_during(|seconds| {
            assert_money_adds_up(&verify(&format!("{flags} --for {seconds}s")));
        });
    }
}
