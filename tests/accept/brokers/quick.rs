//! Short cases for bridges, cells and topics at a broker, on Kafka and on NATS. `.ci/run` runs them.

use crate::brokers::any_cell::assert_any_cell_answers;
use crate::brokers::bridges::assert_kills_lose_nothing;
use crate::brokers::cells::assert_events_count_once_in_their_owner;
use crate::brokers::channels::assert_contract_holds;
use crate::brokers::identity::{
    assert_guessed_keys_change_no_state, assert_only_identical_records_share_an_id,
};
use crate::brokers::moves::{assert_cluster_splits_and_joins, assert_move_carries_everything};
use crate::brokers::restored_cells::{
    assert_lost_tail_is_repeated, assert_restored_cell_does_not_pay_twice,
};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::languages::deployment::Language;
use crate::verify::n_faults;

#[test]
#[ignore = "broker"]
fn bridges_lose_nothing_at_kafka() {
    assert_kills_lose_nothing(Kind::Kafka);
}

#[test]
#[ignore = "broker"]
fn bridges_lose_nothing_at_nats() {
    assert_kills_lose_nothing(Kind::Nats);
}

#[test]
#[ignore = "broker"]
fn guessed_keys_change_no_state_in_python() {
    assert_guessed_keys_change_no_state(Language::Python);
}

#[test]
#[ignore = "broker"]
fn only_identical_records_share_an_id() {
    assert_only_identical_records_share_an_id();
}

#[test]
#[ignore = "broker"]
fn cells_count_each_event_once_at_kafka() {
    assert_events_count_once_in_their_owner(Kind::Kafka);
}

#[test]
#[ignore = "broker"]
fn cells_count_each_event_once_at_nats() {
    assert_events_count_once_in_their_owner(Kind::Nats);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn channels_keep_their_contract_at_kafka() {
    assert_contract_holds(Kind::Kafka).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn channels_keep_their_contract_at_nats() {
    assert_contract_holds(Kind::Nats).await;
}

#[test]
#[ignore = "broker"]
fn any_cell_answers_at_nats() {
    assert_any_cell_answers(Kind::Nats);
}

#[test]
#[ignore = "broker"]
fn a_plain_cluster_splits_at_nats() {
    assert_cluster_splits_and_joins(Kind::Nats);
}

#[test]
#[ignore = "broker"]
fn a_move_carries_everything_at_nats() {
    assert_move_carries_everything(Kind::Nats);
}

#[test]
#[ignore = "broker"]
fn a_restored_cell_does_not_pay_twice_at_nats() {
    assert_restored_cell_does_not_pay_twice(Kind::Nats);
}

#[test]
#[ignore = "broker"]
fn a_lost_tail_is_repeated_at_nats() {
    assert_lost_tail_is_repeated();
}

/// The processes have the default timeouts, and lose their partitions if they wait too long for a core.
mod alone {
    use super::*;

    /// A busy machine can delay the kill until the load has ended, which makes the run inconclusive.
    fn assert_guarantees_hold(kind: Kind) {
        let broker = Broker::any(kind);
        let flags = "--processes 2 --for 10s --rate 50 --fault kill:5s --seed 1";
        let report = tidings(&format!("verify -o json broker {} {flags}", broker.url)).end().json();
        println!("{report}");
        assert_ne!(report["verdict"], "fail");
        for reason in report["inconclusive"].as_array().unwrap() {
            assert!(reason.as_str().unwrap().contains("acknowledged"), "{reason}");
        }
        assert!(number(&report["acknowledged"]) > 0 && n_faults(&report, &["kill"]) > 0);
    }

    #[test]
    #[ignore = "broker"]
    fn topics_keep_their_guarantees_at_kafka() {
        assert_guarantees_hold(Kind::Kafka);
    }

    #[test]
    #[ignore = "broker"]
    fn topics_keep_their_guarantees_at_nats() {
        assert_guarantees_hold(Kind::Nats);
    }
}
