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

    /// One address for three nodes, of which each request or socket gets a random one. `verify` gives each instance
    /// its own ports, so that it can cut its links. These ports become the path prefix of that instance.
    const NGINX: &str = r#"
        map $request_id $node { ~[0-4]$ $first; ~[5-9]$ $second; default $third; }
        log_format sizes "$status $bytes_sent";
        server {
            listen 127.0.0.1:PORT;
            access_log access.txt sizes;
            location ~ ^/tidings/(?<first>\d+)-(?<second>\d+)-(?<third>\d+)(?<route>/.*)$ {
                proxy_pass http://127.0.0.1:$node$route$is_args$args;
                proxy_http_version 1.1;
                proxy_set_header Upgrade $http_upgrade;
                proxy_set_header Connection upgrade;
                proxy_set_header Host $http_host;
            }
        }
    "#;
    /// A script that runs its arguments with nginx as their only server.
    const THROUGH_NGINX: &str = r#"
        ports=$(echo "$TIDINGS_CLIENT__SERVER" | sed 's|http://127.0.0.1:||g; s|,|-|g')
        TIDINGS_CLIENT__SERVER=http://127.0.0.1:PORT/tidings/$ports/ exec "$@"
    "#;
    /// A delivered posting is larger than this.
    const POSTING_BYTES_MIN: u64 = 200;

    fn command_line(program: &str) -> String {
        format!("{:?} {:?}", script(program).get_program(), in_repository(program))
    }

    /// A project in which a shell wraps each of two instances.
    fn project(line: &str, version: &str) -> Folder {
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
        folder
    }

    /// The report of a run that has passed. `words` come before the project file. The history stays in `target/tmp`.
    fn verify_under_faults(line: &str, words: &str) -> Value {
        let folder = project(line, "");
        let faults = sized(
            "--fault kill:20s --fault partition:24s --fault pause:30s",
            "--fault kill:10s --fault partition:12s --fault pause:15s",
        );
        let command = tidings(&format!("verify -o json {words}"));
        let mut command = if cfg!(debug_assertions) { relaxed(command) } else { command };
        command.arg(folder.join("project.toml")).args(faults.split(' '));
        let report = command.arg(format!("--canary=accounts={line} canary")).json();
        println!("{line}: {report:#}");
        assert_eq!(n_faults(&report, &["canary"]), 2);
        assert!(
            n_faults(&report, &["kill"]) > 0
                && n_faults(&report, &["cut"]) + n_faults(&report, &["delay"]) > 0
        );
        report
    }

    fn assert_total_is_unchanged(line: &str) -> Value {
        let load = sized("--for 45s --rate 30", "--for 3m --rate 500");
        let report =
            verify_under_faults(line, &format!("bank --accounts {N_ACCOUNTS} {load} --project"));
        assert_eq!(report["audits"][0]["total_cents"], N_ACCOUNTS * 10_000);
        assert!(number(&report["handled_by_new_version"]) > 0);
        report
    }

    fn assert_total_is_unchanged_behind_nginx(program: &str) {
        let folder = Folder::new();
        let port = free_port().to_string();
        let _nginx = http_proxy(&folder, &NGINX.replace("PORT", &port));
        folder.write_script("through-nginx", &THROUGH_NGINX.replace("PORT", &port));
        let line = format!("{:?} {}", folder.join("through-nginx"), command_line(program));
        let report = assert_total_is_unchanged(&line);

        // The WebSockets of nginx must have carried the events. It logs each one when that has ended.
        let log = text_of(folder.join("access.txt"));
        let sockets = log.lines().filter_map(|line| line.strip_prefix("101 "));
        let sizes: Vec<u64> = sockets.map(|n_bytes| n_bytes.parse().unwrap()).collect();
        let n_bytes: u64 = sizes.iter().sum();
        println!("nginx has sent {n_bytes} bytes over {} WebSockets", sizes.len());
        assert!(n_bytes > number(&report["audits"][0]["events"]) * POSTING_BYTES_MIN, "{log}");
    }

    fn assert_journals_pass(program: &str) {
        let words = sized("project --for 45s", "project --for 90s");
        let report = verify_under_faults(&command_line(program), words);
        let of = |figure: &str| number(&report[figure]);
        assert!(of("ignored") > 0 && of("ignored") < of("acknowledged") / 10);
        // A statement that was requested before the canary is a dead letter if its account has moved on.
        assert!(of("acknowledged") <= of("delivered") + of("ignored") + of("dead_letters"));
        assert!(of("failed_attempts") > 0);
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_python_keeps_its_total() {
        assert_total_is_unchanged(&command_line(PYTHON));
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_typescript_keeps_its_total() {
        assert_total_is_unchanged(&command_line(TYPESCRIPT));
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_python_keeps_its_total_behind_nginx() {
        assert_total_is_unchanged_behind_nginx(PYTHON);
    }

    #[test]
    #[ignore = "slow"]
    fn the_bank_in_typescript_keeps_its_total_behind_nginx() {
        assert_total_is_unchanged_behind_nginx(TYPESCRIPT);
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
        let folder = project(&command_line(TYPESCRIPT), "wrong");
        let flags =
            "bank --project project.toml --nodes 1 --accounts 1000 --for 10s --rate 100 -o json";
        let report = verify_in(&folder, flags).exits_with(1).json();
        println!("{report:#}");
        assert_contains(&report["violations"].to_string(), "the total is unchanged");
    }
}
