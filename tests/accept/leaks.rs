//! With default settings, events and secrets reach neither other accounts nor Git.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::harness::*;

const NOBODY: u32 = 65_534;
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                       sec-websocket-protocol: tidings.v1\r\nsec-websocket-key: a\r\n";

/// The status with which the node answers a GET from this account, or else from the test's.
fn status_of(node: &Node, account: Option<u32>, path: &str, headers: &str) -> String {
    let script = r#"exec 3<>/dev/tcp/127.0.0.1/$0 && printf %s "$1" >&3 && head -n 1 <&3"#;
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
    let mut bash = Command::new("bash");
    bash.args(["-c", script, &node.port.to_string(), &request]).current_dir("/");
    if let Some(account) = account {
        bash.uid(account);
    }
    bash.text().split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn a_node_without_a_token_serves_only_its_own_account() {
    let node = Node::started(tidings("serve"));
    assert_eq!(status_of(&node, None, "/v1/topics", ""), "200");
    assert_eq!(status_of(&node, None, "/v1/socket", UPGRADE), "101");
    assert_eq!(status_of(&node, None, "/v1/topics", "x-forwarded-for: 10.0.0.7\r\n"), "401");

    // Only root can act as another account. The gateway's unit tests cover the same decisions for everyone.
    if rustix::process::geteuid().is_root() {
        let secret = node.printed("credential create ann --role viewer");
        let credential = format!("authorization: Bearer {}\r\n", secret.trim());
        for (path, headers, status) in [
            ("/v1/topics", "", "401"),
            ("/v1/socket", UPGRADE, "401"),
            ("/metrics", "", "401"),
            ("/readyz", "", "200"),
            ("/v1/topics", &credential, "200"),
        ] {
            assert_eq!(status_of(&node, Some(NOBODY), path, headers), status, "{path}");
        }
    }
}

#[test]
fn a_token_file_must_have_one_line() {
    let folder = Folder::new();
    for (content, cause) in [("", "it is empty"), ("open\nsesame", "only one line")] {
        let mut show = tidings("config show --token-file");
        show.arg(folder.write("token", content)).env("TIDINGS_HTTP__TOKEN", "0123456789abcdef");
        let error = show.error();
        assert!(error.contains(cause) && !error.contains("sesame"), "{error}");
    }
}

#[test]
fn a_secret_in_the_wrong_place_is_not_printed() {
    for (words, cause) in [
        ("config show --token-file tidings:ann:sesame", "needs a path"),
        ("backup ls . --key-file AGE-SECRET-KEY-sesame", "needs a path"),
        ("backup ls ftp://ann:sesame@localhost/backups", "no user, password"),
    ] {
        let error = tidings(words).error();
        assert!(error.contains(cause) && !error.contains("sesame"), "{error}");
    }
}

#[test]
#[ignore = "acceptance"]
fn git_takes_no_data_backups_or_keys() {
    let node = Node::started(tidings("serve"));
    let project = node.folder.path();
    node.command("backup backups").current_dir(project).text();
    for words in ["backup restore backups --data restored", "node certs create --dir certs"] {
        let mut command = tidings(words);
        command.env("TIDINGS_CLUSTER__NODES", "n1=127.0.0.1:7271").current_dir(project).text();
    }
    let mut git = Command::new("sh");
    git.args(["-c", "git init --quiet && git add . && git ls-files"]).current_dir(project);
    assert_eq!(git.text(), "node.log\n");
}
