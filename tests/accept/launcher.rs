//! Starts, kills and stops the nodes of a cluster as a user would, with real processes.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::*;

/// A node keeps its events when it is killed, suspended or stopped, and other files in its directory
/// survive the wipe. The commands run in another folder, and find the cluster with `--dir`.
#[test]
fn nodes_are_killed_and_revived() {
    let cluster = Cluster::new(&[RELAXED]);
    let dir = cluster.folder.join(".tidings/cluster");
    let rows = |words| relaxed(tidings(words)).args(["-o", "json", "--dir"]).arg(&dir).json();
    // A probe of `ps` can time out on a busy machine.
    let shows = |field: &str, value| {
        let column =
            || rows("ps").as_array().unwrap().iter().map(|row| row[field].clone()).collect();
        becomes(secs(60), vec![value], column);
    };
    let up = rows("up -n 1 --port 0");
    assert_eq!([&up[0]["state"], &up[0]["role"]], ["ready", "leader"]);
    let url = up[0]["url"].as_str().unwrap();
    let node = Servers(vec![url.to_owned()]);
    node.run("topic create t");
    node.publish(1).unwrap();

    // A node that runs already is left alone.
    assert_eq!(rows("up")[0]["pid"], up[0]["pid"]);

    assert_eq!(rows("chaos pause n1")[0]["done"], "paused");
    shows("state", json!("paused"));
    assert_eq!(rows("chaos revive n1")[0]["done"], "resumed");
    shows("state", json!("ready"));

    assert_eq!(rows("chaos kill n1")[0]["pid"], up[0]["pid"]);
    let missed = cluster.command("chaos kill n1 -o json").exits_with(4);
    assert_eq!(missed.json()[0]["done"], "not_running");
    assert_contains(&missed.stderr, "inconclusive");
    shows("state", json!("stopped"));
    let revived = rows("chaos revive 1");
    assert_eq!(revived[0]["done"], "started");
    let restarted = rows("restart n1 1");
    assert_eq!(restarted.as_array().unwrap().len(), 1, "both names mean the same node");
    assert_ne!(restarted[0]["pid"], revived[0]["pid"]);
    shows("state", json!("ready"));

    assert_eq!(rows("down")[0]["signal"], "TERM");
    shows("pid", Value::Null);
    assert_eq!(rows("up")[0]["url"], url, "it keeps its address");

    // The client asks the next node when a node does not answer.
    let both = Servers(vec![Node::new().url(), url.to_owned()]);
    let told = both.command("publish t 2 --type a.v1").exits_with(0).stderr;
    assert_contains(&told, &format!("asked {url} instead"));
    assert_eq!(node.events("t").len(), 2);

    let other = cluster.folder.write(".tidings/cluster/notes.txt", "mine");
    rows("down --wipe");
    let left: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(left, [other]);
}

/// The most common mistake is in the user's own program, so the last lines of its output are shown.
#[test]
fn program_that_does_not_start_is_named_with_its_log() {
    let cluster = Cluster::new(&[RELAXED]);
    let script = "echo no database at $TIDINGS_CONFIG; exit 3";
    let told = cluster.up("-n 1 -- sh -c").arg(script).exits_with(1).stderr;
    assert_contains(&told, "ended with exit status: 3\n  | no database at /");
    assert_contains(&told, "/n1/node.toml\n");

    // The program is kept for the next start, and can be replaced.
    assert_contains(&cluster.command("up").error(), "no database");
    assert_eq!(cluster.run("up -- tidings serve")[0]["state"], "ready");
}

/// A program may do other things before it starts the node, or never start a node. `down` must end
/// it all the same.
#[test]
fn programs_without_a_node_are_found_and_stopped() {
    let cluster = Cluster::new(&[RELAXED]);
    let mut up = Process::start(cluster.up("-n 1 -- sleep 300"), cluster.folder.join("up.log"));
    cluster.wait_for_text("ps -o json", "has not started a node");
    assert_eq!(cluster.run("down")[0]["signal"], "TERM");
    up.wait(secs(60));
    assert_contains(&up.log(), "`sleep 300` ended with signal: 15");
    let [node] = cluster.list("ps").try_into().unwrap();
    assert_eq!(node["state"], "stopped");
}

#[test]
fn clusters_with_an_even_number_of_nodes_are_refused() {
    let told = Cluster::new(&[]).up("-n 2").exits_with(2).stderr;
    assert_contains(&told, "tolerates no more failures");
}

/// `tidings node certs` for the example of three machines.
fn certs(folder: &Folder, words: &str) -> Command {
    let mut command = tidings(&format!("node certs {words} -o json --config"));
    command.arg(in_repository("cluster-config/three-node.toml")).current_dir(folder.path());
    command
}

/// Certificates for several machines are made once, in a directory for each node.
#[test]
fn certificates_are_made_and_shown() {
    let folder = Folder::new();
    let made = certs(&folder, "create").json();
    assert_eq!(made.as_array().unwrap().len(), 3);
    assert_eq!(made[1]["node"], "n2");
    assert_eq!(made[1]["is_valid"], true);
    assert_eq!(made[1]["cluster"], made[2]["cluster"]);
    assert_eq!(certs(&folder, "create").json(), made, "existing certificates stay");
    assert_eq!(certs(&folder, "show").json(), made);
    assert_eq!(certs(&folder, "show .tidings/certs/n3").json()[0], made[2]);
}

/// The steps under "Certificates" in docs/operations/cluster.md, and a machine with only its own certificate.
#[test]
fn certificates_are_renewed_and_get_a_new_authority() {
    let folder = Folder::new();
    let dir = folder.join(".tidings/certs");
    let read = |path: &str| fs::read(dir.join(path)).unwrap();
    let made = certs(&folder, "create").json();
    let authority = read("ca.crt");
    let first = read("n2/tls.crt");
    certs(&folder, "create --renew").json();
    assert!(read("n2/ca.crt") == authority && read("n2/tls.crt") != first);

    let id = made[0]["cluster"].as_str().unwrap();
    assert_eq!(
        certs(&folder, &format!("create --dir new --cluster {id}")).json()[1]["cluster"],
        id
    );
    assert!(read("../../new/n2/ca.crt") != authority);
    // An authority is never replaced.
    certs(&folder, &format!("create --cluster {id}")).exits_with(2);
    // A renewal never brings back an authority that a node has stopped trusting.
    fs::copy(folder.join("new/ca.crt"), dir.join("n3/ca.crt")).unwrap();
    let told = certs(&folder, "create --renew").exits_with(2).stderr;
    assert_contains(&told, "n3 does not trust the authority");

    ["n1", "n3"].iter().for_each(|node| fs::remove_dir_all(dir.join(node)).unwrap());
    ["ca.crt", "ca.key"].iter().for_each(|file| fs::remove_file(dir.join(file)).unwrap());
    let shown = certs(&folder, "show").json();
    assert_eq!(
        shown.as_array().unwrap().iter().map(|row| &row["node"]).collect::<Vec<_>>(),
        ["n2"]
    );
    // n2 would not accept another authority.
    certs(&folder, "create").exits_with(2);
}

#[test]
#[ignore = "acceptance"]
fn an_expired_authority_is_shown_and_issues_nothing() {
    let folder = Folder::new();
    let dir = folder.join(".tidings/certs");
    certs(&folder, "create").json();
    let mut openssl = tool("openssl", ".ci/install-tools");
    openssl.args("x509 -in n1/ca.crt -signkey ca.key -days -1 -out ca.crt".split(' '));
    openssl.current_dir(&dir).text();
    fs::copy(dir.join("ca.crt"), dir.join("n2/ca.crt")).unwrap();

    let shown = certs(&folder, "show").json();
    assert_eq!([&shown[0]["is_valid"], &shown[1]["is_valid"]], [true, false]);
    assert_contains(&certs(&folder, "create --renew").exits_with(2).stderr, "ca.crt expired on");
}

/// People usually add a token to a cluster that exists already, when the first colleague needs a role.
#[test]
fn token_of_a_later_start_is_kept() {
    let cluster = Cluster::new(&[RELAXED]);
    cluster.up("-n 1").text();
    cluster.run("down");
    cluster.command("up").env("TIDINGS_HTTP__TOKEN", "0123456789abcdef").exits_with(0);
    cluster.run("down");

    let up = cluster.run("up");
    let stranger = Servers(vec![up[0]["url"].as_str().unwrap().to_owned()]);
    assert_contains(&stranger.command("topic ls").error(), "T0212");
    cluster.run("topic ls");
}

/// An operator must not believe that a token is replaced while it still works, and an empty variable must not open a
/// node to everybody.
#[test]
#[ignore = "acceptance"]
fn unusable_token_changes_nothing() {
    let cluster = Cluster::new(&[RELAXED]);
    cluster.up("-n 1").env("TIDINGS_HTTP__TOKEN", "0123456789abcdef").text();
    for words in ["up", "restart n1"] {
        let error = cluster.command(words).env("TIDINGS_HTTP__TOKEN", "short").error();
        assert_contains(&error, "needs at least 16");
        cluster.run("topic ls");
    }

    let error = cluster.command("restart n1").env("TIDINGS_HTTP__TOKEN", "").error();
    assert_contains(&error, "is empty");
    cluster.command("restart n1").text();
    assert_contains(&cluster.at(&[NODES[0]]).command("topic ls").error(), "T0212");
}

/// A token that has leaked is replaced while a publisher goes on. It must then be useless: at each node, on the
/// connections that it has opened, and after later restarts.
#[test]
#[ignore = "acceptance"]
fn token_is_replaced_without_downtime() {
    const LEAKED: &str = "the-token-that-has-leaked";
    const SECOND: &str = "the-second-token-of-the-nodes";
    const THIRD: &str = "the-third-token-of-the-nodes";
    let cluster = Cluster::new(&[RELAXED]);
    cluster.up("-n 3").env("TIDINGS_HTTP__TOKEN", LEAKED).text();
    cluster.run("topic create t");
    let secret = cluster.printed("credential create shop --publish t");
    let assert_replaced = |old: &str, new: &str| {
        for node in NODES {
            let mut list = cluster.at(&[node]).command("topic ls");
            assert_contains(&list.env("TIDINGS_CLIENT__TOKEN", old).error(), "T0212");
            list.env("TIDINGS_CLIENT__TOKEN", new).text();
        }
        // The commands in the folder of the cluster find the new token.
        cluster.run("topic ls");
    };
    let mut connections = Vec::new();
    for port in NODES.map(|node| cluster.port(node)) {
        connections.push(open(port, "/v1/live", "", LEAKED, "200"));
        connections.push(open(port, "/v1/socket", UPGRADE, LEAKED, "101"));
    }

    let publish = |(), is_working: &dyn Fn() -> bool| {
        let mut n_published = 0;
        while is_working() {
            let words = format!("publish t 1 --type a.v1 --id event-{n_published}");
            // A node that stops can leave the outcome open. The id makes the repeat harmless.
            eventually(secs(30), || {
                cluster.command(&words).env("TIDINGS_CLIENT__TOKEN", secret.trim()).try_text()
            });
            n_published += 1;
        }
        n_published
    };
    let replace = || drop(cluster.command("up").env("TIDINGS_HTTP__TOKEN", SECOND).text());
    let [n_published] = meanwhile([()], publish, replace);
    assert!(n_published > 1);
    assert_eq!(cluster.events("t").len(), n_published);
    assert_replaced(LEAKED, SECOND);
    for mut connection in connections {
        // The read of a connection that is still open ends with `WouldBlock`.
        connection.set_nonblocking(true).unwrap();
        let ended = connection.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(ended, Ok(_) | Err(io::ErrorKind::ConnectionReset)), "{ended:?}");
    }

    cluster.command("restart n1 n2 n3").env("TIDINGS_HTTP__TOKEN", THIRD).text();
    cluster.run("restart n1");
    assert_replaced(SECOND, THIRD);
}

/// The headers that ask for a socket.
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                       sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\nsec-websocket-protocol: tidings.v1\r\n";

/// Sends a request whose response does not end, and checks its status.
fn open(port: u16, path: &str, headers: &str, token: &str, status: &str) -> TcpStream {
    let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
    connection.set_read_timeout(Some(secs(60))).unwrap();
    let head = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{headers}");
    write!(connection, "{head}authorization: Bearer {token}\r\n\r\n").unwrap();
    let mut start = [0; 12];
    connection.read_exact(&mut start).unwrap();
    assert_eq!(String::from_utf8_lossy(&start), format!("HTTP/1.1 {status}"));
    connection
}
