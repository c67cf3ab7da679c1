//! The example `services/shop`: three languages, PostgreSQL, a nightly job and a webhook in one project.

use std::process::Command;

use crate::harness::*;
use crate::project::FILE;

/// Copies the shop, with the programs of this build.
fn copy_shop(folder: &Folder, flags: &[&str]) {
    let mut copy = Command::new(in_repository("tests/accept/shop/copy.sh"));
    copy.arg(folder.path()).arg(example("orders")).args(flags).text();
    // Python compiles these packages at their first import, which must not count against the start of the catalog.
    let imports =
        "import fastapi, psycopg, sqlalchemy.dialects.postgresql, sqlalchemy.ext.asyncio, tidings";
    python("fastapi psycopg sqlalchemy uvicorn").args(["-c", imports]).text();
}

/// Returns the body of the response, followed by its status.
fn send(method: &str, url: &str, json: &str) -> String {
    let mut curl = tool("curl", "apt-get install curl");
    curl.args(["--silent", "--write-out", " %{http_code}", "--request", method, url]);
    curl.args(["--header", "content-type: application/json", "--data", json]).text()
}

#[test]
#[ignore = "acceptance"]
fn an_order_a_price_and_a_tick_reach_the_partner() {
    let cluster = Cluster::new(&[RELAXED]);
    copy_shop(&cluster.folder, &[]);
    let for_test = |line: &str| match line.split_once(" = ") {
        Some(("port", _)) => format!("port = {}\n", free_port()),
        Some((key @ ("nodes" | "instances"), _)) => format!("{key} = 1\n"),
        _ => format!("{line}\n"),
    };
    let project: String = text_of(cluster.folder.join(FILE)).lines().map(for_test).collect();
    cluster.folder.write(FILE, project);
    let processes = cluster.up("-o json").json();
    let url = |name: &str, path: &str| {
        let process = processes.as_array().unwrap().iter().find(|it| it["instance"] == name);
        format!("{}{path}", process.unwrap()["url"].as_str().unwrap().replace("tcp:", "http:"))
    };

    // The customer repeats the order until it is shipped, which must take its stock only once.
    let order = r#"{"cents":2850,"items":[{"sku":"tea-1","quantity":3}]}"#;
    eventually(secs(120), || {
        let answer = send("PUT", &url("orders.1", "/orders/A-1"), order);
        if answer.contains("shipped") { Ok(()) } else { Err(answer) }
    });
    let product = send("PUT", &url("catalog.1", "/products/tea-1/price"), r#"{"cents":990}"#);
    assert_contains(&product, r#""stock":97} 200"#);
    eventually(secs(60), || cluster.try_run("schedule run catalog.report_stock"));
    eventually(secs(120), || {
        let log = text_of(cluster.file("instances/partner.1", "log.txt"));
        let expected = ["parcel.shipped.v1", r#""cents":990"#, r#""tea-1":97"#];
        if expected.iter().all(|part| log.contains(part)) { Ok(()) } else { Err(log) }
    });
    cluster.wait_for_text("tail purchases --from start --no-follow", "supplies.ordered.v1");
    assert_eq!(send("POST", &url("partner.1", "/events"), "{}"), " 401", "it has no signature");
    cluster.run("down");
}

mod slow {
    use serde_json::Value;

    use super::*;
    use crate::verify::verify_in;

    /// Returns the report, in which no event may be lost or out of order. Without the inbox, a handler can commit
    /// twice, which also stores its emitted events twice.
    fn verify_shop(variant: &[&str], flags: &str) -> Value {
        let folder = Folder::new();
        copy_shop(&folder, variant);
        let faults = "--fault kill:10s --fault kill-dependency:15s";
        let flags = format!("-o json project {FILE} {faults} {flags}");
        let report = verify_in(&folder, &flags).end().json();
        println!("{report:#}{}", report["final_check"]["output"].as_str().unwrap_or_default());
        assert_eq!((number(&report["missing"]), number(&report["out_of_order"])), (0, 0));
        assert!(number(&report["faults"]["crash of postgres"]) > 0);
        report
    }

    #[test]
    #[ignore = "slow"]
    fn nothing_is_lost_doubled_stuck_or_out_of_order_under_kills() {
        let report = verify_shop(&[], "--for 5m --fault kill-all:1m");
        assert_eq!(report["verdict"], "pass");
        assert!(report["final_check"].is_object());
    }

    #[test]
    #[ignore = "slow"]
    fn the_same_check_fails_without_the_inbox() {
        let report = verify_shop(&["--without-inbox"], "--for 1m --fault kill-all:15s");
        assert_eq!(report["verdict"], "fail");
        assert_contains(report["final_check"]["output"].as_str().unwrap(), "something is doubled");
    }
}
