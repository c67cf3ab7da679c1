//! An OpenTelemetry collector that decodes spans with the official classes.

use serde_json::Value;

use crate::harness::{Folder, Process, becomes, free_port, in_repository, python, secs};

pub(crate) struct Collector {
    process: Process,
    /// The variables with which a program exports its spans to this collector, ten times a second.
    pub(crate) variables: Vec<(&'static str, String)>,
    _folder: Folder,
}

impl Collector {
    /// `scheme` is `http` or `https`.
    pub(crate) fn start(scheme: &str) -> Self {
        let folder = Folder::new();
        let port = free_port();
        let mut command = python("opentelemetry-proto");
        command.arg(in_repository("tests/accept/harness/collector.py")).arg(port.to_string());
        let mut variables = vec![
            ("OTEL_EXPORTER_OTLP_ENDPOINT", format!("{scheme}://127.0.0.1:{port}")),
            ("OTEL_BSP_SCHEDULE_DELAY", "100".to_owned()),
        ];
        if scheme == "https" {
            let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
            let certificate = folder.write("collector.crt", own.cert.pem());
            command
                .arg(&certificate)
                .arg(folder.write("collector.key", own.signing_key.serialize_pem()));
            variables.push(("SSL_CERT_FILE", certificate.display().to_string()));
        }
        let mut process = Process::start(command, folder.join("collector.log"));
        let log = folder.join("collector.log");
        process.wait_until(secs(60), || super::text_of(&log).contains("listening"));
        Self { process, variables, _folder: folder }
    }

    pub(crate) fn spans(&self) -> Vec<Value> {
        self.process.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits until the spans below `parent` are these lines, in which children are indented. The spans of one
    /// parent are sorted.
    #[track_caller]
    pub(crate) fn assert_tree(&self, trace: &str, parent: &str, expected: &[&str]) {
        becomes(secs(60), expected.join("\n"), || {
            let mut spans = self.spans();
            spans.retain(|span| span["trace"] == trace);
            tree(&spans, parent, "").join("\n")
        });
        println!("trace {trace}\n{}", expected.join("\n"));
    }
}

fn tree(spans: &[Value], parent: &str, indent: &str) -> Vec<String> {
    let branch = |span: &Value| {
        let fields = ["name", "messaging.tidings.attempt", "messaging.tidings.outcome", "error"];
        let words = fields.iter().map(|field| &span[field]).filter(|value| !value.is_null());
        let words: Vec<_> =
            words.map(|it| it.as_str().map_or(it.to_string(), str::to_owned)).collect();
        let line = format!("{indent}{}: {}", span["service"].as_str().unwrap(), words.join(" "));
        [vec![line], tree(spans, span["id"].as_str().unwrap(), &format!("{indent}  "))].concat()
    };
    let mut branches: Vec<_> =
        spans.iter().filter(|it| it["parent"] == parent).map(branch).collect();
    branches.sort();
    branches.concat()
}
