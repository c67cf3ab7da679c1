//! Three nodes that are killed or suspended.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;

use rustix::process::Signal;
use tidings_log::{Identity, LogOptions, RealDisk};
use tidings_types::id::ProducerId;
use tidings_types::layout::entry::{EntryData, SectionKind};
use tidings_types::layout::records::Records;

use crate::harness::*;

#[test]
#[ignore = "acceptance"]
fn any_one_node_can_fail() {
    let cluster = Cluster::started(&[RELAXED]);
    for node in NODES {
        cluster.run(&format!("chaos kill {node}"));
        cluster.publish(node).unwrap();
        cluster.run(&format!("chaos revive {node}"));
        assert!(!cluster.shows_a_node_down(), "{node} is shown as down");
    }
    assert_eq!(cluster.events("t").len(), 3);
}

#[test]
#[ignore = "acceptance"]
fn a_publish_without_a_majority_is_refused_and_not_stored() {
    let cluster = Cluster::started(&[RELAXED]);
    // A leader would append the event before it misses the others, and the outcome would be unknown.
    let survivor = cluster.with_role("follower");
    let killed: Vec<_> = NODES.into_iter().filter(|node| *node != survivor).collect();
    let servers = cluster.at(&[&[survivor.as_str()], killed.as_slice()].concat());
    cluster.run(&format!("chaos kill {}", killed.join(" ")));
    // The error must be the answer of the survivor, which is asked first, and not that the others are down.
    let error = servers.try_run("publish t 4 --type a.v1 --timeout 10s").unwrap_err();
    assert!(!error.contains("cannot reach"), "{error}");
    cluster.run(&format!("chaos revive {}", killed.join(" ")));
    eventually(secs(60), || servers.publish(5));
    assert!(servers.events("t").iter().all(|event| event["data"] == 5));
}

/// Reads the log of a stopped node since its newest checkpoint.
fn has_a_batch_twice(data: &Path) -> bool {
    let disk = RealDisk::open(data).unwrap();
    let identity = Identity::read(&disk).unwrap().unwrap();
    let log = tidings_log::open(Arc::new(disk), LogOptions::default(), identity).unwrap();
    let entries = log.replay.map(Result::unwrap).filter(|it| it.kind == 0 && !it.data.is_empty());
    let sections = entries.flat_map(|entry| EntryData::parse(entry.data).unwrap().sections);
    let sections = sections.filter(|section| section.kind == SectionKind::Records);
    let batches = sections.map(|section| Records::parse(section.body).unwrap());
    let mut seen = BTreeSet::new();
    batches
        .filter(|batch| batch.producer != ProducerId::NONE)
        .any(|batch| !seen.insert((batch.producer, batch.sequence)))
}

mod slow {
    use super::*;

    /// A leader that is suspended for more than a second answers late. Meanwhile the node of the
    /// publishers has resent its batches, so the leader gets them twice. At last that leader is killed.
    #[test]
    #[ignore = "slow"]
    fn batches_that_are_sent_again_are_stored_once_and_in_order() {
        let cluster = Cluster::started(&[RELAXED]);
        let leader = cluster.leader();
        let pid = cluster.pid(&leader);
        let follower = cluster.at(&[&cluster.with_role("follower")]);
        let publish = |key, goes_on: &dyn Fn() -> bool| {
            let mut n_sent = 0;
            let events = (0..).take_while(|_| goes_on()).map(|n| {
                n_sent += 1;
                sleep(millis(if n % 50 == 0 { 10 } else { 0 }));
                format!(r#"{{"type":"a.v1","key":"{key}","data":{n}}}"#)
            });
            follower.publish_all("t", events).unwrap();
            (key, n_sent)
        };
        let sent = meanwhile(["a", "b", "c", "d"], publish, || {
            for _ in 0..5 {
                sleep(millis(500));
                signal(pid, Signal::STOP);
                sleep(millis(1_250));
                signal(pid, Signal::CONT);
            }
            cluster.run(&format!("chaos kill {leader}"));
            cluster.run(&format!("chaos revive {leader}"));
        });

        let events = follower.events("t");
        for (key, n_sent) in sent {
            let stored = events.iter().filter(|it| it["key"] == key).map(|it| number(&it["data"]));
            assert!(n_sent > 0 && stored.eq(0..n_sent), "the {n_sent} events of {key} differ");
        }
        cluster.run("down");
        assert!(has_a_batch_twice(&cluster.file(&leader, "data")), "no batch was sent again");
    }
}
