//! The alert rules and the Grafana page, with a real Prometheus: `apt-get install prometheus`.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tidings_client::{Connection, segment};

use crate::harness::*;

const SETTINGS: &str = include_str!("../../cluster-config/prometheus/prometheus.yml");
const ALERTS: &str = include_str!("../../cluster-config/prometheus/alerts.yml");
const PAGE: &str = include_str!("../../cluster-config/grafana/tidings.json");

struct Prometheus {
    port: u16,
    _process: Process,
}

impl Prometheus {
    /// Runs with the repository's settings, but scrapes this node each second.
    fn scraping(node: &Node) -> Self {
        let settings = SETTINGS.replace("15s", "1s").replace("7270", &node.port.to_string());
        node.folder.write("alerts.yml", ALERTS);
        let port = free_port();
        let mut command = tool("prometheus", "apt-get install prometheus");
        command.arg("--config.file").arg(node.folder.write("prometheus.yml", settings));
        command.arg("--storage.tsdb.path").arg(node.folder.join("prometheus"));
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        Self { port, _process: Process::start(command, node.folder.join("prometheus.log")) }
    }

    /// The series of a query that have a number.
    fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let path = format!("/api/v1/query?query={}", segment(query));
        let response = RUNTIME.block_on(Connection::local(self.port).get(&path));
        let body = response.map_err(|error| error.to_string())?.body;
        let answer: Value = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let series = answer["data"]["result"].as_array().ok_or_else(|| answer.to_string())?;
        let numbers: Vec<_> = series.iter().filter(|it| it["value"][1] != "NaN").cloned().collect();
        if numbers.is_empty() { Err(format!("no data for {query}")) } else { Ok(numbers) }
    }

    /// The values of one label in the series of a query.
    fn labels(&self, query: &str, label: &str) -> BTreeSet<String> {
        let series = self.query(query).unwrap_or_default();
        series.iter().filter_map(|it| Some(it["metric"][label].as_str()?.to_owned())).collect()
    }
}

#[test]
#[ignore = "acceptance"]
fn the_alert_rules_pass_their_tests() {
    for words in ["check config prometheus.yml", "test rules alerts_test.yml"] {
        let mut promtool = tool("promtool", "apt-get install prometheus");
        println!(
            "{}",
            promtool
                .current_dir(in_repository("cluster-config/prometheus"))
                .args(words.split(' '))
                .text()
        );
    }
}

mod slow {
    use super::*;

    /// A renamed metric or label would leave a graph empty, or silence an alert.
    #[test]
    #[ignore = "slow"]
    fn every_graph_has_data_and_real_problems_alert() {
        let node = Node::started(tidings("demo --nodes 1 --rate 5"));
        let prometheus = Prometheus::scraping(&node);
        eventually(secs(60), || {
            prometheus.query(r#"tidings_dead_letters_held{service="notifications"}"#)
        });
        let no_address =
            json!({"user_id": "7d444840-9dc0-11d1-b245-5ffdce74fad2", "email": "nobody"});
        node.run(&format!("publish users {no_address} --type user.signed_up.v1"));
        becomes(secs(60), true, || {
            prometheus
                .labels(r#"ALERTS{alertname="TidingsNewDeadLetters"}"#, "service")
                .contains("notifications")
        });
        node.run("service pause notifications");
        becomes(secs(60), true, || {
            prometheus.labels(r#"ALERTS{alertname="TidingsProblem"}"#, "kind").contains("paused")
        });
        let topics = prometheus.labels("tidings_events_published_total > 0", "topic");
        assert!(topics.contains("mail"), "emitted events are not counted: {topics:?}");

        let page: Value = serde_json::from_str(PAGE).unwrap();
        let jobs = page["templating"]["list"][1]["query"].as_str().unwrap();
        let (metric, label) = line_after(jobs, "label_values(").split_once(", ").unwrap();
        let job = prometheus.labels(metric, label.trim_end_matches(')')).pop_first().unwrap();
        for panel in page["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let query = target["expr"].as_str().unwrap();
                let query = query.replace("$job", &job).replace("$__rate_interval", "1m");
                let series = eventually(secs(60), || prometheus.query(&query));
                println!("{}: {} series", panel["title"], series.len());
            }
        }
    }
}
