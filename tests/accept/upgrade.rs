//! The promises of `docs/operations/upgrade.md`: with the data of earlier releases, and with a trial of the next release.

pub(crate) mod fixtures;
pub(crate) mod migrate;
mod open_work;
pub(crate) mod slow;

use std::path::PathBuf;

use crate::harness::*;

/// The binary with `tests/upgrade/next.patch`.
fn next_binary() -> PathBuf {
    let binary = in_repository("target/next/tidings");
    assert!(binary.is_file(), "this test needs the trial release; run tests/upgrade/build-next.sh");
    binary
}

mod release {
    use tidings_types::version::ClusterVersion;

    use super::*;

    #[test]
    #[ignore = "acceptance"]
    fn an_upgrade_with_a_rollback_loses_nothing() {
        let folder = Folder::new();
        let mut verify =
            tidings("verify bank --seed 1 --nodes 3 --instances 2 --rate 200 --upgrade-to");
        let ended = verify.arg(next_binary()).current_dir(folder.path()).exits_with(0);
        println!("{}{}", ended.stderr, ended.stdout);
        let mut check = tidings("verify -o json history .tidings/verify/1.jsonl --bank");
        let report = check.current_dir(folder.path()).json();
        for pause in ["publish_max_ms", "delivery_max_ms"] {
            print_figure(pause, &report["outages"][pause]);
        }
        let steps = ended.stderr.lines().filter_map(|line| line.split_once("cluster version "));
        let versions: Vec<u16> = steps.map(|(_, number)| number.parse().unwrap()).collect();
        let own = ClusterVersion::NEWEST.get();
        // The ninth step upgrades the last node, and the version rises soon after it.
        assert_eq!((&versions[..8], &versions[9..]), (&[own; 8][..], &[own + 1; 2][..]));
    }
}
