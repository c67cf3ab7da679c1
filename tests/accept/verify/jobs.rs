//! `tidings verify jobs`: jobs of 100 steps under faults, and under a deploy that reorders the steps.

mod slow {
    use serde_json::Value;

    use crate::harness::*;
    use crate::verify::{n_faults, verify_in, verify_relaxed};

    const FLAGS: &str = "jobs --seed 1 --for 40s --fault kill:8s --fault partition:10s";

    /// The history stays in `target/tmp`, where it can be read after a failure.
    #[test]
    #[ignore = "slow"]
    fn jobs_end_and_repeat_only_the_steps_that_ran_at_a_fault() {
        let report = verify_relaxed(FLAGS).json();
        println!("{report:#}");
        assert_eq!(n_faults(&report, &["deploy"]), 3);
        assert!(n_faults(&report, &["kill"]) > 0);
        assert!(n_faults(&report, &["cut"]) + n_faults(&report, &["delay"]) > 0);
        let of = |figure: &str| number(&report[figure]);
        assert!(of("ended") >= of("acknowledged") && of("reordered") > 0);
        assert_eq!(of("calls"), 100 * of("ended") + of("repeats"));
    }

    /// The deploy does not always interrupt a step, so the test adds a repeat to the ledger of a run that has passed.
    #[test]
    #[ignore = "slow"]
    fn a_repeat_without_a_fault_fails_the_run() {
        let folder = Folder::new();
        let flags = "jobs -o json --seed 1 --nodes 1 --instances 1 --for 9s --no-faults";
        assert_eq!(verify_in(&folder, flags).json()["verdict"], "pass");

        let path = ".tidings/verify/1.ledger.jsonl";
        let ledger = text_of(folder.join(path));
        let is_call = |line: &&str| {
            serde_json::from_str::<Value>(line).is_ok_and(|it| it["entry"] == "called")
        };
        let call = ledger.lines().find(is_call).unwrap();
        folder.write(path, format!("{call}\n{ledger}"));
        let mut again = verify_in(&folder, "history .tidings/verify/1.jsonl --jobs -o json");
        let report = again.exits_with(1).json();
        assert_contains(&report["violations"].to_string(), "only if it was running at a fault");
    }
}
