//! `tidings verify` with programs on the libraries for Python and TypeScript: the accounts of the bank, in `bank/`.

mod slow {
    use serde_json::Value;

    use crate::harness::*;
    use crate::verify::{n_faults, verify_in};

    const PYTHON: &str = "tests/accept/verify/bank/accounts.py";
    const TYPESCRIPT: &str = "tests/accept/verify/bank/accounts.mts";
    const N_ACCOUNTS: u64 = 1_000;
    /// Holds, whose timers fire, and events that only the canary handles.
    const PUBLISH_FILE: &str = r#"
        [[publish]]
        topic = "bank"
        type = "bank.posting.v1"
        rate = 30
        data = '{"account":{key},"transfer":{n},"action":{"hold":{"to":0,"cents":1,"sent_ms":0,"for_ms":500}}}'
        [[publish]]
        topic = "bank"
        type = "bank.statement_requested.v1"
        rate = 1
        data = '{"account":{key}}'
    "#;

    /// A project in which a shell wraps each of two instances, and the command line of the program.
    fn project(program: &str, version: &str) -> (Folder, String) {
        let line = format!("{:?} {:?}", script(program).get_program(), in_repository(program));
        let project = format!(
            "nodes = 3
            [services.accounts]
            protocol = 'http'
            command = ['sh', '-c', '{line} {version}; exit']
            instances = 2
            consume = {{ verify-bank = ['bank'] }}
            publish = ['bank']"
        );
        let folder = Folder::new();
        folder.write("project.toml", project);
        folder.write("verify.toml", PUBLISH_FILE);
        (folder, line)
    }

    /// The report of a run that has passed. `words` come before the project file. The history stays in `target/tmp`.
    fn verify_under_faults(program: &str, words: &str) -> Value {
        let (folder, line) = project(program, "");
        let faults = sized(
            "--fault kill:20s --fault partition:24s --fault pause:30s",
            "--fault kill:10s --fault partition:12s --fault pause:15s",
        );
        let command = tidings(&format!("verify -o json {words}"));
        let mut command = if cfg!(debug_assertions) { relaxed(command) } else { command };
        command.arg(folder.join("project.toml")).args(faults.split(' '));
        let report = command.arg(format!("--canary=accounts={line} canary")).json();
        println!("{program}: {report:#}");
        assert_eq!(n_faults(&report, &["canary"]), 2);
        assert!(
            n_faults(&report, &["kill"]) > 0
                && n_faults(&report, &["cut"]) + n_faults(&report, &["delay"]) > 0
        );
        report
    }

    fn assert_total_is_unchanged(program: &str) {
        let load = sized("--for 45s --rate 30", "--for 3m --rate 500");
        let report =
            verify_under_faults(program, &format!("bank --accounts {N_ACCOUNTS} {load} --project"));
        assert_eq!(report["audits"][0]["total_cents"], N_ACCOUNTS * 10_000);
        assert!(number(&report["handled_by_new_version"]) > 0);
    }

    fn assert_journals_pass(program: &str) {
        let report = verify_under_faults(program, sized("project --for 45s", "project --for 90s"));
        let of = |figure: &str| number(&report[figure]);
        assert!(of("ignored") > 0 && of("ignored") < of("acknowledged") / 10);
        assert!(of("acknowledged") <= of("delivered") + of("ignored") && of("failed_attempts") > 0);
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_python_keeps_its_total() {
        assert_total_is_unchanged(PYTHON);
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_typescript_keeps_its_total() {
        assert_total_is_unchanged(TYPESCRIPT);
    }

    #[test]
    #[ignore = "slow"]
    fn the_journals_of_python_show_no_violation() {
        assert_journals_pass(PYTHON);
    }

    #[test]
    #[ignore = "slow"]
    fn the_journals_of_typescript_show_no_violation() {
        assert_journals_pass(TYPESCRIPT);
    }

    /// A credit that is published, and not emitted, stays when its handler fails afterwards.
    #[test]
    #[ignore = "slow"]
    fn a_bank_that_publishes_its_credits_fails() {
        let (folder, _) = project(TYPESCRIPT, "wrong");
        let flags =
            "bank --project project.toml --nodes 1 --accounts 1000 --for 10s --rate 100 -o json";
        let report = verify_in(&folder, flags).exits_with(1).json();
        println!("{report:#}");
        assert_contains(&report["violations"].to_string(), "the total is unchanged");
    }
}
