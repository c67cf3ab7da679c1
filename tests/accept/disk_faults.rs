//! Disk faults under load: slow and failed syncs, failed writes, and full or read-only disks.
//!
//! After each fault of a lone node, the node restarts in the same directory without a fault, and
//! every acknowledged event must be there.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime};

use crate::harness::*;

/// Requests per second.
const RATE: u64 = 300;
/// The first segment of a new node.
const FIRST_SEGMENT: &str = "log/0000000000000000.seg";
const READ: &str = "/v1/topics/users/events?from=0&limit=5";
/// The code of the problem that a full disk causes.
const DISK_IS_FULL: &str = "T0124";

fn assert_nothing_is_lost(mut node: Node, requests: &[Request]) {
    node.kill();
    node.start(demo());
    node.assert_handled(requests);
    node.stop();
}

/// Every refusal has a documented reason: too much in flight, no leader, disk full, or stopping.
fn assert_refusals_are_typed(requests: &[Request]) {
    for request in requests {
        if let Outcome::Refused(status, code) = &request.outcome {
            assert!(matches!(status, 429 | 503) && !code.is_empty(), "{request:?}");
        }
    }
}

/// The 300th call on the open segment fails: the process exits at once and acknowledges nothing
/// more. If the fault lasts, the next start must fail as well.
fn assert_node_exits(fault: &str, is_lasting: bool) {
    /// The failing call is delayed, so that the responses for earlier events arrive before it ends.
    /// So a later acknowledgement can only come from a node that has ignored the failure.
    const DELAY: Duration = secs(2);
    let strace = Strace::new();
    let mut node = Node::new();
    let when = if is_lasting { "300+" } else { "300" };
    let delayed = format!("{fault}:delay_enter={}:when={when}", DELAY.as_micros());
    node.start(strace.around(&demo(), &delayed, Some(&node.data.join(FIRST_SEGMENT))));
    let load = SignUps::start(&node, RATE);
    assert!(!node.process().wait(secs(180)).success());
    let ended = SystemTime::now();
    let requests = load.stop();

    let began = strace.first_fault();
    let failed = began + DELAY;
    print_figure("exit ms", ended.duration_since(failed).unwrap_or_default().as_millis());
    let acknowledged = || requests.iter().filter(|request| request.is_acknowledged());
    for request in acknowledged() {
        let is_from_before = request.sent <= began && request.answered < failed;
        assert!(is_from_before, "{request:?}, although the failed call began at {began:?}");
    }
    // The fault struck in the middle of the load.
    assert!(acknowledged().any(|request| request.answered <= began));
    assert!(requests.iter().any(|request| request.sent < failed && request.answered > began));
    if is_lasting {
        let from_the_start = strace.around(&demo(), &format!("{fault}:when=1+"), None);
        assert!(!node.spawn(from_the_start).wait(secs(60)).success());
    }
    assert_nothing_is_lost(node, &requests);
}

/// Calls on one file or on all files are slow or interrupted. The node keeps acknowledging, and its
/// probes and reads do not wait for the disk. It is not ready only while it names a stall of its disk.
fn assert_node_goes_on(fault: &str, file: Option<&str>, duration: Duration) {
    const READY: &str = "/readyz?verbose";

    let strace = Strace::new();
    let mut node = Node::new();
    node.start(strace.around(&demo(), fault, file.map(|file| node.data.join(file)).as_deref()));
    let load = SignUps::start(&node, RATE);
    load.wait_for(secs(30), Request::is_acknowledged);
    let probe = |path, goes_on: &dyn Fn() -> bool| {
        let mut get = node.connect();
        let mut slowest = Duration::ZERO;
        while goes_on() {
            let began = Instant::now();
            let response = get(path).unwrap();
            let body = String::from_utf8_lossy(&response.body);
            let is_stall = path == READY && body.contains("writes on n1 are not reaching the disk");
            assert!(response.status == 200 || is_stall, "{path}: {body}");
            slowest = slowest.max(began.elapsed());
            sleep(millis(25));
        }
        print_figure("slowest probe ms", slowest.as_millis());
        // A probe that waited for the longest stall would take 5 s.
        assert!(slowest < secs(4), "{path} took {slowest:?}");
    };
    meanwhile(["/livez", READY, READ], probe, || {
        sleep(duration);
        wait_until(secs(60), || strace.has_struck());
    });
    wait_until(secs(30), || node.connect()(READY).unwrap().status == 200);
    let requests = load.stop();
    let began = strace.first_fault();
    assert!(requests.iter().any(|request| request.is_acknowledged() && request.answered > began));
    assert_refusals_are_typed(&requests);
    assert_nothing_is_lost(node, &requests);
}

/// Without a small disk, strace lets the preparation of a segment fail.
#[test]
#[ignore = "acceptance"]
fn a_full_disk_refuses_publishes_but_not_acks_and_reads_until_there_is_space() {
    let disk = SmallDisk::can_mount().then(SmallDisk::mount);
    let mut node = Node::new();
    let strace;
    if let Some(disk) = &disk {
        node.data = disk.join("data");
        node.start(demo());
    } else {
        strace = Strace::new();
        // Each attempt fails at its first call, once a second. That lasts long enough for
        // publishes, which wait up to 5 s, to be refused, and for stored events to be settled.
        let prepared = node.data.join("log/0000000000000002.seg.tmp");
        node.start(strace.around(&demo(), "pwritev:error=ENOSPC:when=4..16", Some(&prepared)));
    }
    // Read models must keep up: the file of one that is behind could not grow on a full disk.
    let load = SignUps::start(&node, RATE / 4);
    // Acks, transactions and dead letters continue only if there is a prepared segment.
    wait_until(secs(60), || node.data.join("log/0000000000000001.seg").exists());
    if let Some(disk) = &disk {
        // The services may need some space for their own files. A segment and the reserve need more.
        disk.fill(20 << 20);
        node.run("topic create t");
        eventually(secs(30), || node.publish_megabytes(1).err().ok_or("the disk is not full yet"));
    }

    let is_refused = |it: &Request| it.outcome == Outcome::Refused(503, DISK_IS_FULL.to_owned());
    let refused = load.wait_for(secs(30), is_refused);
    node.wait_until_settled();
    assert_eq!(node.get(READ).unwrap().status, 200);
    // Otherwise a load balancer would keep workers from draining the backlog.
    let checks = node.json("/readyz?verbose")["checks"].take();
    let disk_space = checks.as_array().unwrap().iter().find(|it| it["check"] == "disk_space");
    assert_eq!(disk_space.unwrap()["is_degraded"], true);
    assert_eq!(node.get("/readyz").unwrap().status, 200);
    assert!(load.so_far().iter().rev().take(20).any(is_refused), "the disk is not full any more");

    disk.iter().for_each(SmallDisk::free);
    load.wait_for(secs(60), |request| request.is_acknowledged() && request.sent > refused.answered);
    let requests = load.stop();
    assert_refusals_are_typed(&requests);
    assert_nothing_is_lost(node, &requests);
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "acceptance"]
    fn one_failed_sync_ends_the_node() {
        assert_node_exits("fdatasync:error=EIO", false);
    }

    #[test]
    #[ignore = "acceptance"]
    fn a_failed_write_ends_the_node() {
        assert_node_exits("pwritev:error=EIO", false);
    }

    #[test]
    #[ignore = "acceptance"]
    fn the_node_goes_on_when_every_sync_takes_200_ms_more() {
        assert_node_goes_on("fdatasync:delay_exit=200000:when=100+", None, secs(5));
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn three_nodes_store_events_with_one_full_disk_and_refuse_them_with_two() {
        let second = SmallDisk::mount();
        let third = SmallDisk::mount();
        let cluster = Cluster::started(&[RELAXED]);
        cluster.run("down");
        for (node, disk) in [("n2", &second), ("n3", &third)] {
            Command::new("mv").arg(cluster.file(node, "data")).arg(disk.join("data")).text();
            symlink(disk.join("data"), cluster.file(node, "data")).unwrap();
        }
        cluster.run("up");

        third.fill(0);
        cluster.publish_megabytes(30).unwrap();
        let is_paused =
            |node: &&serde_json::Value| node["disk_space"].to_string().contains("_paused");
        assert_eq!(cluster.members().iter().filter(is_paused).count(), 1);
        assert!(cluster.try_run("node safe-to-stop n1").is_err());

        // The full node cannot know the latest credentials, and must send their clients to another node.
        let secret = cluster.at(&["n1"]).run("credential create shop --publish t")["secret"].take();
        let mut publish = cluster.at(&["n3"]).command("publish t 1 --type a.v1");
        assert_contains(
            &publish.env("TIDINGS_CLIENT__TOKEN", secret.as_str().unwrap()).try_text().unwrap_err(),
            "T0305",
        );

        second.fill(0);
        wait_until(secs(30), || {
            cluster.publish(0).is_err_and(|error| error.contains(DISK_IS_FULL))
        });
        assert_contains(&cluster.publish_megabytes(30).unwrap_err(), DISK_IS_FULL);

        second.free();
        third.free();
        eventually(secs(30), || cluster.publish(0));
        assert_eq!(cluster.n_running(), 3);
    }

    mod alone {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn syncs_that_fail_for_ever_end_the_node_and_its_next_start() {
            assert_node_exits("fdatasync:error=EIO", true);
        }

        #[test]
        #[ignore = "slow"]
        fn a_write_that_takes_nothing_ends_the_node() {
            assert_node_exits("pwritev:retval=0", false);
        }

        #[test]
        #[ignore = "slow"]
        fn a_disk_that_turns_read_only_ends_the_node_and_its_next_start() {
            assert_node_exits("pwritev,fdatasync:error=EROFS", true);
        }

        #[test]
        #[ignore = "slow"]
        fn the_node_goes_on_when_writes_are_interrupted() {
            assert_node_goes_on("pwritev:error=EINTR:when=100+7", Some(FIRST_SEGMENT), secs(3));
        }

        #[test]
        #[ignore = "slow"]
        fn the_node_goes_on_when_a_sync_stalls_for_5_s() {
            assert_node_goes_on(
                "fdatasync:delay_enter=5000000:when=300",
                Some(FIRST_SEGMENT),
                secs(9),
            );
        }

        /// One sync of the leader takes 10 s. The other nodes have the entries that it could not write.
        #[test]
        #[ignore = "slow"]
        fn another_node_leads_when_the_disk_of_the_leader_stalls() {
            let strace = Strace::new();
            let cluster = Cluster::started(&[RELAXED]);
            let old = cluster.leader();
            let _tracer = strace.attach(cluster.pid(&old), "fdatasync:delay_enter=10000000:when=1");
            for n in 0..20 {
                let began = Instant::now();
                cluster.publish(n).unwrap();
                assert!(began.elapsed() < secs(9), "event {n} took {:?}", began.elapsed());
            }
            // Two followers are a majority, so all events can be acknowledged before the leader hands over.
            wait_until(secs(30), || cluster.leader() != old);
        }
    }
}

mod release {
    use super::*;

    /// The new node is killed three times while it receives a snapshot. Then it is killed at its first
    /// rename of a file, after a restart at the second, and so on. The other nodes purge their logs
    /// meanwhile, which they do only after 512 MiB.
    #[test]
    #[ignore = "release"]
    fn a_new_node_that_crashes_while_it_joins_gets_all_retained_events() {
        let strace = Strace::new();
        let cluster = Cluster::started(&[RELAXED, ("TIDINGS_RETENTION__BYTES", "512MiB")]);
        cluster.publish_megabytes(700).unwrap();
        // Otherwise the new node would get the whole log, and no snapshot.
        let has_purged = |node: &&str| !cluster.file(node, "data").join(FIRST_SEGMENT).exists();
        wait_until(secs(30), || NODES.iter().all(has_purged));
        let new = cluster.add_node();
        let start = |fault: &str| {
            let command = strace.around(&cluster.serve(&new), fault, None);
            Process::start(command, cluster.folder.join("new.log"))
        };

        for _ in 0..3 {
            // The last crash may have left a file.
            let began = SystemTime::now();
            let is_new = |file: &fs::DirEntry| {
                file.metadata().and_then(|it| it.modified()).unwrap_or(began) > began
            };
            let has_half_a_snapshot = || {
                let files = fs::read_dir(cluster.file(&new, "data/ckpt/0")).into_iter().flatten();
                files
                    .flatten()
                    .filter(is_new)
                    .any(|it| it.path().to_string_lossy().ends_with(".snap.tmp"))
            };
            // Its syncs are slow, so that the unfinished file can be seen.
            start("fsync,fdatasync:delay_enter=100000").wait_until(secs(30), has_half_a_snapshot);
        }
        let crashes_at_rename = |n: &u32| {
            thread::scope(|scope| {
                scope.spawn(|| cluster.publish_megabytes(40).unwrap());
                let mut node = start(&format!("rename:signal=KILL:when={n}"));
                let began = Instant::now();
                wait_until(secs(60), || node.ended().is_some() || began.elapsed() > secs(10));
                node.terminate().signal() == Some(9)
            })
        };
        assert_ne!((1..=8).filter(crashes_at_rename).count(), 0);

        cluster.run(&format!("chaos revive {new}"));
        cluster.at(&NODES).run(&format!("node replace n3 --with {new} --timeout 60s"));
        let retained = |node: &str| -> Result<Vec<_>, String> {
            let events = cluster.at(&[node]).try_events("t")?;
            Ok(events.iter().map(|event| (event["offset"].clone(), event["id"].clone())).collect())
        };
        // The last trim can come between two reads, or overtake one of them.
        let n_retained = eventually(secs(120), || {
            let old = retained("n1")?;
            let new = retained(&new)?;
            if old != new {
                return Err(format!("n1 has {} events, and the new node {}", old.len(), new.len()));
            }
            Ok(new.len())
        });
        assert!(n_retained > 500, "{n_retained}");
    }
}
