//! The files for systemd, Compose and Kubernetes.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use crate::harness::*;

const UNIT: &str = include_str!("../../cluster-config/systemd/tidings.service");
const CHARTS: [&str; 2] = ["tidings", "tidings-service"];
const CLUSTER_ID: &str = "0123456789abcdef0123456789abcdef";
const COMPOSE: &str = "cluster-config/compose.yaml";
const COMPOSE_SERVICE: &str = "cluster-config/compose.welcome.yaml";

fn chart(name: &str) -> PathBuf {
    in_repository("cluster-config/helm").join(name)
}

/// The manifests of a chart with these values.
fn render(name: &str, values: &str) -> String {
    let mut helm = tool("helm", ".ci/install-tools");
    helm.args(["template", "--set=image=example", "--set", values, name]).arg(chart(name)).text()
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
    let usual = "serviceAccount.create=true,podLabels.team=shop,priorityClassName=high,\
        envFrom[0].secretRef.name=own,podSecurityContext.runAsUser=2000,networkPolicy.enabled=true,\
        affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key=disk,\
        affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].operator=Exists";
    let of_nodes = format!(
        "{usual},tls.secretName=tls,backup.url=s3://b/new,backup.keySecret=key,restore.url=s3://b/old,clusterId={CLUSTER_ID}"
    );
    let of_service = format!("{usual},protocol=http,nodes.caSecret=tls,service.enabled=true");
    let mut files = Vec::new();
    for (name, values) in CHARTS.into_iter().zip([of_nodes, of_service]) {
        files.push(folder.write(&format!("{name}.yaml"), render(name, "")));
        files.push(folder.write(&format!("{name}-full.yaml"), render(name, &values)));
    }
    tool("kubernetes-validate", "pip install kubernetes-validate")
        .args(["--strict", "--quiet"])
        .args(files)
        .text();
}

#[test]
#[ignore = "acceptance"]
fn the_grace_period_of_a_pod_follows_its_time_to_drain() {
    for name in CHARTS {
        let text = render(name, "drainTimeoutSeconds=1200");
        assert!(text.contains("terminationGracePeriodSeconds: 1220"), "{text}");
        assert!(text.contains(r#"TIDINGS_NODE__DRAIN_TIMEOUT, value: "1200s""#), "{text}");
    }
}

#[test]
#[ignore = "acceptance"]
fn one_value_turns_on_https_for_the_probes_and_for_every_client() {
    let nodes = render("tidings", "tls.secretName=tls,backup.url=s3://b/shop");
    assert_eq!(nodes.matches("scheme: HTTPS").count(), nodes.matches("httpGet").count());
    let service = render("tidings-service", "protocol=http,keda.service=mail,nodes.caSecret=tls");
    for text in [nodes, service] {
        assert!(text.contains("https://") && !text.contains("http://"), "{text}");
    }
}

#[test]
#[ignore = "acceptance"]
fn the_container_of_a_node_gets_only_its_own_key_and_each_renewal() {
    let manifests = render("tidings", "");
    let (sidecar, node) = manifests.split_once("      containers:").unwrap();
    let (node, _) = node.split_once("      volumes:").unwrap();
    assert!(sidecar.contains(r#"name: "n2""#) && !node.contains(r#"name: "n2""#), "{node}");

    let folder = Folder::new();
    let [all, own] = ["all", "own"].map(|name| folder.join(name));
    fs::create_dir(&own).unwrap();
    let issue = |flags: &str| {
        let mut create = tidings(&format!("node certs create {flags} --dir"));
        create.arg(&all).env("TIDINGS_CLUSTER__NODES", "n1=a:1,n2=b:1,n3=c:1").text()
    };
    issue("");
    let mut copy = tool("sh", "a POSIX shell");
    copy.arg(chart("tidings").join("files/copy-certs.sh")).args([&all, &own]);
    copy.arg(folder.write("settings", "node.id = 2")).arg(CLUSTER_ID);
    let mut sidecar = Process::start(copy, folder.join("sidecar.log"));
    let is_current =
        || fs::read(own.join("n2/tls.key")).ok() == fs::read(all.join("n2/tls.key")).ok();
    sidecar.wait_until(secs(60), is_current);
    issue("--renew");
    sidecar.wait_until(secs(60), is_current);

    assert_contains(&tidings("node certs show").arg(own.join("n2")).text(), CLUSTER_ID);
    assert!(!own.join("n1").exists());
    assert!(sidecar.terminate().success());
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
