//! Topics that the broker stores, and whose events several processes share.

use std::collections::BTreeSet;
use std::thread;

use serde_json::Value;

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::*;
use crate::verify::verify;

fn broker() -> Broker {
    Broker::any(Kind::chosen_with_log())
}

/// Three processes share the events. A process that is killed loses its data.
#[track_caller]
fn verify_at(broker: &Broker, faults: &str) -> Value {
    let load = sized("--for 20s --rate 300", "--for 3m --rate 2000");
    verify(&format!("broker {} {load} {faults}", broker.url))
}

/// The processes have the default timeouts, and lose their partitions if they wait too long for a core.
mod alone {
    use super::*;

    #[test]
    #[ignore = "broker"]
    fn guarantees_hold_when_processes_are_killed() {
        let broker = broker();
        verify_at(&broker, sized("--fault kill:6s", "--fault kill:10s"));
    }

    #[test]
    #[ignore = "broker"]
    fn guarantees_hold_when_processes_are_suspended() {
        let broker = broker();
        let pauses = sized("--fault pause:14s", "--fault pause:15s");
        verify_at(&broker, pauses);
        // No other process takes over the partitions that the only process has lost. With NATS, that
        // is the same case as above.
        if broker.kind == Kind::Kafka {
            verify_at(&broker, &format!("--processes 1 {pauses}"));
        }
    }

    #[test]
    #[ignore = "broker"]
    fn guarantees_hold_when_three_brokers_of_kafka_fail_in_turn() {
        let mut kafka = KafkaCluster::of_three("");
        let flags = format!("broker {} --rate {} --fault kill:25s", kafka.url, sized(100, 1_000));
        kafka.fail_in_turn_during(|seconds| {
            verify(&format!("{flags} --for {seconds}s"));
        });
    }

    /// The stream exists already, and has no partitions.
    #[test]
    #[ignore = "broker"]
    fn guarantees_hold_in_a_stream_that_another_program_has_created() {
        let broker = Broker::any(Kind::Nats);
        let stream = new_place();
        broker.fill(&stream, 0);
        verify_at(&broker, &format!("--topic {stream} --fault kill:{}", sized("6s", "10s")));
    }

    #[test]
    #[ignore = "broker"]
    fn two_processes_with_the_example_services_share_the_mails_and_both_count() {
        const N_USERS: usize = 1_000;
        const N_CLIENTS: usize = 8;
        let broker = broker();
        let topics = [format!("users={}", new_place()), format!("mail={}", new_place())];
        let settings =
            format!("[broker]\nurl = {:?}\ntopics = {topics:?}\npartitions = 12", broker.url);
        let mut nodes = [Node::new(), Node::new()];
        for node in &mut nodes {
            node.spawn(node.with_settings(demo(), &settings));
        }
        nodes.iter_mut().for_each(Node::wait_until_ready);
        let sign_up =
            |n: usize| assert_eq!(nodes[n % 2].sign_up(&format!("user{n}@example.org")), 201);
        thread::scope(|scope| {
            for first in 0..N_CLIENTS {
                scope.spawn(move || (first..N_USERS).step_by(N_CLIENTS).for_each(sign_up));
            }
        });

        let mails = || nodes.iter().flat_map(Node::mails);
        let n_mailed =
            || mails().map(|it| it["event_id"].to_string()).collect::<BTreeSet<_>>().len();
        let n_counted = || nodes.each_ref().map(|node| node.n_counted() as usize);
        becomes(secs(60), (N_USERS, [N_USERS; 2]), || (n_mailed(), n_counted()));
        assert_eq!(mails().count(), N_USERS);
    }

    #[test]
    #[ignore = "broker"]
    fn processes_that_start_and_stop_gracefully_repeat_no_event() {
        let broker = broker();
        // At the rate of the other tests, a debug build uses up two cores. The backlog of the hot key then
        // grows beyond the time that a hand-over may take.
        let load = sized(
            "--for 20s --rate 100 --fault rejoin:6s",
            "--for 3m --rate 2000 --fault rejoin:10s",
        );
        let report = verify(&format!("broker {} {load}", broker.url));
        assert_eq!(report["duplicates"], 0);
    }
}
