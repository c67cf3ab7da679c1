//! The files for systemd, Compose and Kubernetes.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use crate::harness::*;

const UNIT: &str = include_str!("../../cluster-config/systemd/tidings.service");
const CHARTS: [&str; 2] = ["tidings", "tidings-service"];
const COMPOSE: &str = "cluster-config/compose.yaml";
const COMPOSE_SERVICE: &str = "cluster-config/compose.welcome.yaml";

fn chart(name: &str) -> PathBuf {
    in_repository("cluster-config/helm").join(name)
}

/// The values and the templates of a chart.
fn text_of_chart(name: &str) -> String {
    let templates = fs::read_dir(chart(name).join("templates")).unwrap();
    let files = templates.map(|it| it.unwrap().path()).chain([chart(name).join("values.yaml")]);
    files.map(text_of).collect()
}

/// The program that the unit starts, and its arguments.
fn command_of_unit() -> (&'static str, &'static str) {
    line_after(UNIT, "ExecStart=").split_once(' ').unwrap()
}

#[test]
#[ignore = "acceptance"]
fn the_unit_is_valid() {
    // The unit names an installed program, which this machine may not have.
    let folder = Folder::new();
    let program = command_of_unit().0;
    let unit = folder.write("tidings.service", UNIT.replace(program, binary().to_str().unwrap()));
    let output = tool("systemd-analyze", "apt-get install systemd")
        .args(["verify", "--man=no"])
        .arg(unit)
        .output();
    // Unknown settings are only warnings, and other units may have warnings too.
    let (is_valid, said) = output.map(|it| (it.status.success(), format!("{it:?}"))).unwrap();
    assert!(is_valid && !said.contains("tidings.service"), "{said}");
}

#[test]
#[ignore = "acceptance"]
fn the_compose_files_are_valid() {
    let arguments = ["--builtin-schema", "vendor.compose-spec"];
    tool("check-jsonschema", "pip install check-jsonschema")
        .args(arguments)
        .args([COMPOSE, COMPOSE_SERVICE].map(in_repository))
        .text();
}

/// `.ci/check-charts` tries further values, with a real API server.
#[test]
#[ignore = "acceptance"]
fn the_charts_make_valid_manifests() {
    let folder = Folder::new();
    let files = CHARTS.map(|name| {
        let mut helm = tool("helm", ".ci/install-tools");
        helm.args(["template", "--set=image=example", name]).arg(chart(name));
        folder.write(&format!("{name}.yaml"), helm.text())
    });
    tool("kubernetes-validate", "pip install kubernetes-validate")
        .args(["--strict", "--quiet"])
        .args(files)
        .text();
}

#[test]
#[ignore = "acceptance"]
fn the_grace_period_of_a_pod_follows_its_time_to_drain() {
    for name in CHARTS {
        let mut helm = tool("helm", ".ci/install-tools");
        helm.args(["template", "--set=image=example,drainTimeoutSeconds=1200", name]);
        let text = helm.arg(chart(name)).text();
        assert!(text.contains("terminationGracePeriodSeconds: 1220"), "{text}");
        assert!(text.contains(r#"TIDINGS_NODE__DRAIN_TIMEOUT, value: "1200s""#), "{text}");
    }
}

/// A node refuses variables that it does not know.
#[test]
fn all_variables_in_the_files_exist() {
    fn variables(text: &str) -> BTreeSet<&str> {
        let words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
        words.filter(|word| word.starts_with("TIDINGS_") && *word != "TIDINGS_CONFIG").collect()
    }
    let files = CHARTS.map(text_of_chart).concat()
        + &text_of(in_repository(COMPOSE))
        + &text_of(in_repository(COMPOSE_SERVICE))
        + UNIT;
    let reference = tidings("config reference --quiet").text();
    let used = variables(&files);
    let known = variables(&reference);
    assert!(!used.is_empty() && used.is_subset(&known), "{:?}", &used - &known);
}

#[test]
fn the_unit_runs_a_node_and_does_not_restart_one_with_wrong_settings() {
    let mut node = Node::new();
    let with_settings = |folder: &Folder, settings| {
        let mut command = tidings(command_of_unit().1);
        command.env("TIDINGS_CONFIG", folder.write("tidings.toml", settings));
        command
    };
    node.start(with_settings(&node.folder, ""));
    node.stop();

    let wrong = with_settings(&node.folder, r#"http.port = "none""#);
    let status = Process::start(wrong, node.folder.join("wrong.log")).wait(secs(60));
    let code = line_after(UNIT, "RestartPreventExitStatus=").parse().unwrap();
    assert_eq!(status.code(), Some(code));
}
