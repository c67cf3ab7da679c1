//! Everything in `docs/start/go-java.md`: the example services, and the generated clients.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::harness::*;

const PAGE: &str = "docs/start/go-java.md";

/// Classes that generated Java code uses without their package.
const JAVA_CLASSES: &str = "ApiClient ApiException ApiResponse Arrays Boolean Class Configuration \
    Consumer Duration Exception File Integer List Locale Long Map Object Objects Pair Set String Type";

/// Types that the Go generators declare next to the schemas.
const GO_TYPES: &str =
    "Bearer Client Configuration Handler Invoker Middleware Option OperationName Route Server";

/// Catches the known kinds of name collision without Go or Java. The slow tests compile the clients.
#[test]
fn schema_names_do_not_collide_with_generated_code() {
    let text = text_of(in_repository("runtime/operate/gateway/openapi.json"));
    let document: Value = serde_json::from_str(&text).unwrap();
    let schemas = document["components"]["schemas"].as_object().unwrap();

    let fixed = JAVA_CLASSES.split_whitespace().chain(GO_TYPES.split_whitespace());
    let mut taken: BTreeSet<_> = fixed.map(str::to_owned).collect();
    for name in schemas.keys() {
        taken.extend(["New", "Nullable", "Nil", "Opt"].map(|prefix| format!("{prefix}{name}")));
    }
    for path in document["paths"].as_object().unwrap().values() {
        for operation in path.as_object().unwrap().values() {
            let (first, rest) = operation["operationId"].as_str().unwrap().split_at(1);
            let name = first.to_uppercase() + rest;
            taken.extend(["Operation", "Params", "Response"].map(|end| format!("{name}{end}")));
        }
    }
    let collisions: Vec<_> = schemas.keys().filter(|name| taken.contains(*name)).collect();
    assert!(collisions.is_empty(), "rename {collisions:?} in runtime/base/api/src/openapi.rs");
}

#[test]
fn the_page_shows_only_tested_code() {
    let unindented = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let programs = [
        "services/payments/go/approvals.go",
        "services/payments/go/main.go",
        "services/payments/java/src/main/java/payments/Approvals.java",
        "services/payments/java/src/main/java/payments/Payments.java",
        "tests/accept/go_java/GsonClient.java",
        "tests/accept/go_java/NativeClient.java",
    ];
    let programs = programs.map(|path| unindented(&text_of(in_repository(path)))).concat();
    for code in ["go", "java"].into_iter().flat_map(code_blocks) {
        assert!(programs.contains(&unindented(&code)), "no program contains:\n{code}");
    }
}

fn code_blocks(language: &str) -> Vec<String> {
    let page = text_of(in_repository(PAGE));
    let fence = format!("{language}\n");
    let blocks = page.split("```").filter_map(|block| block.strip_prefix(&fence));
    let blocks: Vec<_> = blocks.map(str::to_owned).collect();
    assert!(!blocks.is_empty(), "{PAGE} has no {language} block");
    blocks
}

mod slow {
    use std::process::Command;

    use rustix::process::Signal;
    use serde_json::json;

    use super::*;
    use crate::verify::{n_faults, verify_in};

    /// The smallest integer that a 64-bit float cannot hold.
    const LARGE: u64 = (1 << 53) + 1;

    fn shell(folder: &Folder, script: &str) -> Command {
        let mut command = isolated("sh");
        command.args(["-ec", script]).current_dir(folder.path());
        command
    }

    fn copy_into(folder: &Folder, source: &str) {
        isolated("cp").arg("-R").arg(in_repository(source).join(".")).arg(folder.path()).text();
    }

    /// Generates a client with the page's command that contains `marker`. Then `program` must copy an
    /// order to its key's state and to an invoice, without changing a digit.
    fn assert_client_is_exact(marker: &str, program: &str) {
        let node = Node::started(relaxed(tidings("serve --quiet")));
        let folder = Folder::new();
        copy_into(&folder, "tests/accept/go_java");
        folder.write("openapi.json", node.text("/v1/openapi.json"));
        let blocks = code_blocks("sh");
        let command_with = |part: &str| blocks.iter().find(|it| it.contains(part)).unwrap();
        if command_with(marker).contains("openapi-generator") {
            shell(&folder, command_with("-Dartifact")).text();
        }
        shell(&folder, command_with(marker)).text();

        let data =
            format!(r#"{{"cents":950,"id":{LARGE},"note":null,"rate":1.123456789012345678}}"#);
        let order = format!(r#"{{"type":"order.placed.v1","key":"ada","data":{data}}}"#);
        node.run("topic create orders");
        node.post_events("orders", [order]).unwrap();
        shell(&folder, &format!("{program} {}", node.url())).text();

        node.wait_until_settled();
        for path in ["/v1/topics/invoices/events", "/v1/services/billing/state?key=ada"] {
            let stored = node.text(path);
            assert!(stored.contains(&data), "{stored}");
        }
    }

    fn assert_go_client_is_exact(marker: &str, package: &str) {
        assert_client_is_exact(marker, &format!("go run -mod=mod ./{package}"));
    }

    fn assert_java_client_is_exact(marker: &str, file: &str) {
        let program = format!(
            "mvn --quiet --file tidings compile dependency:copy-dependencies
            java -cp 'tidings/target/classes:tidings/target/dependency/*' {file}"
        );
        assert_client_is_exact(marker, &program);
    }

    #[test]
    #[ignore = "slow"]
    fn the_oapi_codegen_client_is_exact() {
        assert_go_client_is_exact("cmd/oapi-codegen", "oapi-codegen");
    }

    #[test]
    #[ignore = "slow"]
    fn the_ogen_client_is_exact() {
        assert_go_client_is_exact("cmd/ogen", "ogen");
    }

    #[test]
    #[ignore = "slow"]
    fn the_openapi_generator_go_client_is_exact() {
        assert_go_client_is_exact("-g go", "openapi-generator");
    }

    #[test]
    #[ignore = "slow"]
    fn the_java_gson_client_is_exact() {
        assert_java_client_is_exact("--library okhttp-gson", "GsonClient.java");
    }

    #[test]
    #[ignore = "slow"]
    fn the_java_native_client_is_exact() {
        assert_java_client_is_exact("--library native", "NativeClient.java");
    }

    fn assert_example_passes_verify(language: &str) {
        let folder = Folder::new();
        copy_into(&folder, "services/payments");
        let faults = "--for 60s --fault kill:12s --fault partition:20s --fault pause:20s";
        let flags = format!("project {language}.project.toml -o json {faults}");
        let report = verify_in(&folder, &flags).json();
        println!("{report}");
        assert!(n_faults(&report, &["kill"]) > 0);
        assert_eq!(report["unobserved_groups"], json!([]));
        assert!(number(&report["delivered"]) >= number(&report["acknowledged"]));
    }

    #[test]
    #[ignore = "slow"]
    fn the_go_example_passes_verify() {
        assert_example_passes_verify("go");
    }

    #[test]
    #[ignore = "slow"]
    fn the_java_example_passes_verify() {
        assert_example_passes_verify("java");
    }

    /// An earlier attempt has recorded the receipt, so the example must not charge again.
    fn assert_a_recorded_step_is_reused(folder: &Folder, program: &str) {
        let node = Node::started(relaxed(tidings("serve --quiet")));
        let post = |route: &str, body: Value| -> Value {
            let path = format!("/v1/services/payments/{route}");
            let response = node.post(&path, "application/json", body.to_string()).unwrap();
            response.success().unwrap().json().unwrap()
        };
        node.run("topic create orders");
        let data = json!({"order_id": 1, "cents": 950});
        let order = json!({"type": "order.placed.v1", "key": "ada", "data": data});
        node.post_events("orders", [order]).unwrap();
        let handler = json!({"topic": "orders", "type": "order.placed.v1"});
        let request = json!({"plan": {"state_version": 1, "handlers": [handler]}});
        let token = eventually(secs(60), || {
            let lease = post("lease", request.clone());
            lease["events"][0].get("token").cloned().ok_or_else(|| lease.to_string())
        });
        let step = json!({"name": "charge", "result": "first", "started_ms": 1, "duration_ms": 1});
        post("steps/open", json!({"token": token}));
        post("steps", json!({"token": token, "step": step}));
        post("report", json!({"outcomes": [{"token": token, "outcome": "release"}]}));

        let mut command = shell(folder, &format!("exec {program}"));
        command.env("TIDINGS_CLIENT__SERVER", node.url());
        let service = Process::start(command, folder.join("replay.log"));
        let payment = eventually(secs(60), || {
            node.try_events("payments")?.pop().ok_or_else(|| service.log())
        });
        assert_eq!(payment["data"]["receipt"], "first");
        assert!(!service.log().contains("charging"), "{}", service.log());
    }

    /// An operator fences the first charge. The second outlasts its lease, its node and a SIGTERM.
    fn assert_only_fencing_interrupts_a_charge(folder: &Folder, program: &str) {
        let cluster = Cluster::started(&[RELAXED]);
        let mut command = shell(folder, &format!("exec {program}"));
        command.env("TIDINGS_CLIENT__SERVER", cluster.at(&NODES).0.join(","));
        command.env("CHARGE_MS", "15000");
        let log = folder.join("payments.log");
        let idempotency_keys = || -> Vec<String> {
            let text = text_of(&log);
            let keys = text.lines().filter_map(|line| line.split("idempotency_key=").nth(1));
            keys.map(str::to_owned).collect()
        };

        cluster.run("topic create orders");
        let data = json!({"order_id": LARGE, "cents": LARGE});
        let order = json!({"type": "order.placed.v1", "key": "ada", "data": data});
        cluster.publish_all("orders", [order]).unwrap();
        let mut service = Process::start(command, log.clone());
        service.wait_until(secs(60), || !idempotency_keys().is_empty());

        // The leader learns of the instance's services from its next heartbeat.
        cluster.wait_for_text("service restart payments", "restarts on");
        service.wait_until(secs(60), || text_of(&log).contains("handler interrupted"));
        service.wait_until(secs(60), || idempotency_keys().len() >= 2);

        signal(cluster.pid("n1"), Signal::KILL);
        service.terminate();

        let payment = eventually(secs(60), || {
            cluster.try_events("payments")?.pop().ok_or_else(|| service.log())
        });
        assert_eq!(payment["data"]["order_id"], LARGE);
        assert_eq!(payment["data"]["total_cents"], LARGE);
        let keys = idempotency_keys();
        assert!(keys.len() == 2 && keys[0] == keys[1], "{}", service.log());
    }

    fn assert_no_needless_charges(build: &str, program: &str) {
        let folder = Folder::new();
        copy_into(&folder, "services/payments");
        shell(&folder, build).text();
        assert_a_recorded_step_is_reused(&folder, program);
        assert_only_fencing_interrupts_a_charge(&folder, program);
    }

    #[test]
    #[ignore = "slow"]
    fn the_go_example_repeats_only_a_fenced_charge() {
        assert_no_needless_charges("go vet -C go; go build -C go", "go/payments");
    }

    #[test]
    #[ignore = "slow"]
    fn the_java_example_repeats_only_a_fenced_charge() {
        assert_no_needless_charges(
            "mvn --quiet --file java compile dependency:copy-dependencies",
            "java -cp 'java/target/classes:java/target/dependency/*' payments.Payments",
        );
    }

    /// The instance is killed while three runs wait, and a fourth is between its payment and its confirmation.
    /// Only that confirmation may be called again, and with the same idempotency key.
    fn assert_approvals_survive_a_kill(build: &str, program: &str) {
        let folder = Folder::new();
        copy_into(&folder, "services/payments");
        shell(&folder, build).text();
        let node = Node::started(relaxed(tidings("serve --quiet")));
        let log = folder.join("approvals.log");
        let start = |variable: &str, value: &str| {
            let mut command = shell(&folder, &format!("exec {program}"));
            command.env("TIDINGS_CLIENT__SERVER", node.url()).env(variable, value);
            Process::start(command, log.clone())
        };
        let send = |kind: &str, claim: &str, data: Value| {
            let event = json!({"type": kind, "key": claim, "data": data});
            node.post_events("claims", [event]).unwrap();
        };
        let run_with = |claim: &str, status: &str| -> Value {
            eventually(secs(60), || {
                let shown = node.try_run(&format!("workflow show approvals {claim}"))?;
                if shown["run"]["status"] == status { Ok(shown) } else { Err(shown.to_string()) }
            })
        };

        node.run("topic create claims");
        let mut first = start("SLOW_STEP", "confirm");
        for claim in ["approved", "rejected", "cancelled", "killed"] {
            send("claim.submitted.v1", claim, json!({"cents": 950}));
            run_with(claim, "waiting");
        }
        send("claim.decided.v1", "killed", json!({"approved": true}));
        first.wait_until(secs(60), || text_of(&log).contains("claim=killed step=confirm"));
        signal(first.pid(), Signal::KILL);
        first.wait(secs(60));

        // The open waits keep their deadlines, so only a new run times out.
        let _second = start("REMINDER_MS", "100");
        send("claim.decided.v1", "approved", json!({"approved": true}));
        send("claim.decided.v1", "rejected", json!({"approved": false}));
        send("claim.submitted.v1", "ignored", json!({"cents": 950}));
        send("claim.submitted.v1", "invalid", json!({"cents": 0}));
        node.run("workflow cancel approvals cancelled");
        assert_eq!(run_with("approved", "completed")["result"], "paid");
        assert_eq!(run_with("rejected", "completed")["result"], "rejected");
        assert_eq!(run_with("ignored", "completed")["result"], "expired");
        assert_eq!(run_with("killed", "completed")["result"], "paid");
        run_with("cancelled", "cancelled");
        run_with("invalid", "failed");

        let text = text_of(&log);
        for (claim, expected) in [
            ("approved", "mail-0 pay confirm"),
            ("rejected", "mail-0 reject"),
            ("ignored", "mail-0 mail-1 mail-2 expire"),
            ("killed", "mail-0 pay confirm confirm"),
            ("cancelled", "mail-0"),
            ("invalid", ""),
        ] {
            let steps = words_after(&text, &format!("claim={claim} step="));
            assert_eq!(steps.join(" "), expected, "{text}");
        }
        let repeated = words_after(&text, "claim=killed step=confirm idempotency_key=");
        assert_eq!(repeated[0], repeated[1]);
        let keys = words_after(&text, "idempotency_key=");
        let distinct: BTreeSet<_> = keys.iter().collect();
        assert_eq!(distinct.len(), keys.len() - 1, "{text}");
    }

    /// The word that follows each occurrence of `part`.
    fn words_after<'a>(text: &'a str, part: &str) -> Vec<&'a str> {
        text.split(part).skip(1).filter_map(|rest| rest.split_whitespace().next()).collect()
    }

    #[test]
    #[ignore = "slow"]
    fn the_go_workflow_repeats_no_finished_step() {
        assert_approvals_survive_a_kill("go build -C go", "go/payments approvals");
    }

    #[test]
    #[ignore = "slow"]
    fn the_java_workflow_repeats_no_finished_step() {
        assert_approvals_survive_a_kill(
            "mvn --quiet --file java compile dependency:copy-dependencies",
            "java -cp 'java/target/classes:java/target/dependency/*' payments.Approvals",
        );
    }
}
