//! Starts, kills and stops the nodes of a cluster as a user would, with real processes.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_json::Value;

/// A cluster in a directory of its own, removed on drop.
struct Cluster {
    dir: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("the system has room for temporary files") }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    fn run(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
        // The environment of the machine must not influence a test.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("TIDINGS_") {
                command.env_remove(name);
            }
        }
        // For a machine that runs other tests at the same time.
        command.env("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
        command.args(args).current_dir(&self.dir);
        command.output().expect("the binary was built for this test")
    }

    /// Runs a command for the cluster that must succeed, and returns its rows.
    fn rows(&self, args: &[&str]) -> Vec<Value> {
        let dir = self.path().display().to_string();
        let (command, args) = args.split_first().expect("there is a command");
        let output = self.run(&[&[command, "-o", "json", "--dir", &dir], args].concat());
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        serde_json::from_slice(&output.stdout).expect("it prints a list")
    }

    /// One field of each node in `ps`.
    fn ps(&self, field: &str) -> Vec<Value> {
        self.rows(&["ps"]).iter().map(|row| row[field].clone()).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The command fails if the test has already removed the cluster.
        self.run(&["down", "--wipe", "--dir", &self.path().display().to_string()]);
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A node keeps its events when it is killed, paused or stopped, and other files in its directory
/// survive the wipe.
#[test]
fn nodes_are_killed_and_revived() {
    let cluster = Cluster::new();
    let up = cluster.rows(&["up", "-n", "1", "--port", "0"]);
    assert_eq!(up[0]["state"], "ready");
    assert_eq!(up[0]["role"], "leader");
    let url = up[0]["url"].as_str().expect("it has a URL");
    let publish =
        |servers: &str| cluster.run(&["publish", "t", "{}", "--type", "a.v1", "--server", servers]);
    assert!(cluster.run(&["topic", "create", "t", "--server", url]).status.success());
    assert!(publish(url).status.success());

    // A node that runs already is left alone.
    assert_eq!(cluster.rows(&["up"])[0]["pid"], up[0]["pid"]);

    assert_eq!(cluster.rows(&["pause", "n1"])[0]["done"], "paused");
    assert_eq!(cluster.ps("state"), ["paused"]);
    assert_eq!(cluster.rows(&["revive", "n1"])[0]["done"], "resumed");
    assert_eq!(cluster.ps("state"), ["ready"]);

    assert_eq!(cluster.rows(&["kill", "n1"])[0]["pid"], up[0]["pid"]);
    assert_eq!(cluster.rows(&["kill", "n1"])[0]["done"], "not_running");
    assert_eq!(cluster.ps("state"), ["stopped"]);
    assert_eq!(cluster.rows(&["revive", "1"])[0]["done"], "started");

    assert_eq!(cluster.rows(&["down"])[0]["signal"], "TERM");
    assert_eq!(cluster.ps("pid"), [Value::Null]);
    let again = cluster.rows(&["up"]);
    assert_eq!(again[0]["url"], url, "it keeps its address");

    // The client asks the next node when a node does not answer. The port was free a moment ago.
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let free = format!("http://{}", free.expect("loopback has a free port"));
    let output = publish(&format!("{free},{url}"));
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(stderr(&output).contains(&format!("asked {url} instead")), "{}", stderr(&output));
    let tail = ["tail", "t", "--from", "start", "--no-follow", "-o", "jsonl", "--server", url];
    let events = cluster.run(&tail).stdout;
    assert_eq!(String::from_utf8_lossy(&events).lines().count(), 2);

    let other = cluster.path().join("notes.txt");
    std::fs::write(&other, "mine").expect("the directory is ours");
    cluster.rows(&["down", "--wipe"]);
    let left = cluster.path().read_dir().expect("it is not empty");
    assert_eq!(
        left.map(|entry| entry.expect("it can be read").path()).collect::<Vec<_>>(),
        [other]
    );
}

/// The most common mistake is in the user's own program, so the last lines of its output are shown.
#[test]
fn program_that_does_not_start_is_named_with_its_log() {
    let cluster = Cluster::new();
    let dir = cluster.path().display().to_string();
    let up = ["up", "-n", "1", "--port", "0", "--dir", &dir, "--", "sh", "-c"];
    let output = cluster.run(&[&up[..], &["echo no database at $TIDINGS_CONFIG; exit 3"]].concat());
    assert_eq!(output.status.code(), Some(1));
    let told = stderr(&output);
    let expected = "ended with exit status: 3\n  | no database at /";
    assert!(told.contains(expected) && told.contains("/n1/node.toml\n"), "{told}");

    // The program is kept for the next start, and can be replaced.
    let up = cluster.run(&["up", "--dir", &dir]);
    assert!(stderr(&up).contains("no database"), "{}", stderr(&up));
    let up = cluster.rows(&["up", "--", "tidings", "serve"]);
    assert_eq!(up[0]["state"], "ready");
}

/// A program may do other things before it starts the node, or never start a node. `down` must end
/// it all the same.
#[test]
fn programs_without_a_node_are_found_and_stopped() {
    let cluster = Cluster::new();
    let dir = cluster.path().display().to_string();
    let up = ["up", "-n", "1", "--port", "0", "--dir", &dir, "--", "sleep", "300"];
    std::thread::scope(|scope| {
        let up = scope.spawn(|| cluster.run(&up));
        let ps = || cluster.run(&["ps", "-o", "json", "--dir", &dir]);
        let is_listed = || String::from_utf8_lossy(&ps().stdout).contains("has not started a node");
        assert!((0..2_000).any(|_| is_listed()), "{:?}", ps());
        assert_eq!(cluster.rows(&["down"])[0]["signal"], "TERM");
        let up = up.join().expect("it does not panic");
        assert!(stderr(&up).contains("`sleep 300` ended with signal: 15"), "{}", stderr(&up));
    });
    assert_eq!(cluster.ps("state"), ["stopped"]);
}

#[test]
fn clusters_with_an_even_number_of_nodes_are_refused() {
    let output = Cluster::new().run(&["up", "-n", "2"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("tolerates no more failures"), "{}", stderr(&output));
}

/// Certificates for several machines are made once, in a directory for each node.
#[test]
fn certificates_are_made_and_shown() {
    let cluster = Cluster::new();
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../cluster-config/three-node.toml");
    let certs = |args: &[&str]| {
        let output = cluster.run(&[&["certs"], args, &["--config", config, "-o", "json"]].concat());
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        let rows: Vec<Value> = serde_json::from_slice(&output.stdout).expect("it prints a list");
        rows
    };
    let made = certs(&["dev"]);
    assert_eq!(made.len(), 3);
    assert_eq!(made[1]["node"], "n2");
    assert_eq!(made[1]["is_valid"], true);
    assert_eq!(made[1]["cluster"], made[2]["cluster"]);
    assert_eq!(certs(&["dev"]), made, "what exists stays");
    assert_eq!(certs(&["show"]), made);
    assert_eq!(certs(&["show", ".tidings/certs/n3"])[0], made[2]);
}

/// The steps under "Certificates" in docs/cluster.md, and a machine with only its own certificate.
#[test]
fn certificates_are_renewed_and_get_a_new_authority() {
    let cluster = Cluster::new();
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../cluster-config/three-node.toml");
    let run = |args: &[&str]| {
        cluster.run(&[&["certs"], args, &["--config", config, "-o", "json"]].concat())
    };
    let certs = |args: &[&str]| {
        let output = run(args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        serde_json::from_slice::<Vec<Value>>(&output.stdout).expect("it prints a list")
    };
    let dir = cluster.dir.path().join(".tidings/certs");
    let read = |path: &str| std::fs::read(dir.join(path)).unwrap();
    let made = certs(&["dev"]);
    let (authority, first) = (read("ca.crt"), read("n2/tls.crt"));
    certs(&["dev", "--renew"]);
    assert!(read("n2/ca.crt") == authority && read("n2/tls.crt") != first);

    let id = made[0]["cluster"].as_str().unwrap();
    assert_eq!(certs(&["dev", "--dir", "new", "--cluster", id])[1]["cluster"], id);
    assert!(read("../../new/n2/ca.crt") != authority);
    assert_eq!(
        run(&["dev", "--cluster", id]).status.code(),
        Some(2),
        "an authority is never replaced"
    );

    ["n1", "n3"].iter().for_each(|node| std::fs::remove_dir_all(dir.join(node)).unwrap());
    ["ca.crt", "ca.key"].iter().for_each(|file| std::fs::remove_file(dir.join(file)).unwrap());
    let shown = certs(&["show"]);
    assert_eq!(shown.iter().map(|row| &row["node"]).collect::<Vec<_>>(), ["n2"]);
    assert_eq!(run(&["dev"]).status.code(), Some(2), "n2 would not accept another authority");
}
