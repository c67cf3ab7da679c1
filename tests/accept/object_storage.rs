//! Encrypted backups in object storage, with SeaweedFS as the S3 server.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;

use crate::harness::*;

const INSTALL: &str = ".ci/install-tools --full";
const LOCATION: &str = "s3://backups/shop";
const SIGNED: [&str; 4] = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "test:secret"];
const PATIENCE: std::time::Duration = secs(120);

/// A server with one empty bucket, and a key for the backups in it.
struct Bucket {
    _server: Process,
    folder: Folder,
    s3_port: u16,
    /// The server's file API, which shows the objects without a signature.
    files_url: String,
    key_file: PathBuf,
}

impl Bucket {
    fn start() -> Self {
        Self::with_headers(&[])
    }

    /// The bucket is created with these headers.
    fn with_headers(headers: &[&str]) -> Self {
        let folder = Folder::new();
        let credentials = json!([{"accessKey": "test", "secretKey": "secret"}]);
        let identity = json!({"name": "test", "credentials": credentials, "actions": ["Admin"]});
        let config = folder.write("s3.json", json!({"identities": [identity]}).to_string());
        let mut weed = tool("weed", INSTALL);
        weed.current_dir(folder.path());
        weed.args(["server", "-ip=127.0.0.1", "-dir=.", "-s3", "-s3.port.iceberg=0"]);
        weed.args(["-master.volumeSizeLimitMB=64", "-volume.max=32", "-master.peers=none"]);
        weed.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        weed.arg("-s3.config").arg(config);
        let [_, _, filer_port, s3_port] = ["master", "volume", "filer", "s3"].map(|part| {
            let port = free_port();
            weed.arg(format!("-{part}.port={port}"));
            weed.arg(format!("-{part}.port.grpc={}", free_port()));
            port
        });
        let server = Process::start(weed, folder.join("weed.log"));
        let files_url = format!("http://127.0.0.1:{filer_port}/buckets/backups");
        eventually(PATIENCE, || {
            let mut create = curl("PUT", &format!("http://127.0.0.1:{s3_port}/backups"));
            create.args(headers.iter().flat_map(|header| ["--header", header]));
            create.args(SIGNED).try_text()
        });
        let key_file = new_key(&folder, "key");
        Self { _server: server, folder, s3_port, files_url, key_file }
    }

    /// Lets a command reach the bucket.
    fn connect(&self, mut command: Command) -> Command {
        command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.s3_port));
        command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
        command.env("AWS_ALLOW_HTTP", "true").arg(LOCATION);
        command
    }

    fn with_key(&self, command: Command) -> Command {
        let mut command = self.connect(command);
        command.arg("--key-file").arg(&self.key_file);
        command
    }

    /// The names of the objects in a folder of the location.
    fn list(&self, folder: &str) -> Vec<String> {
        let mut list = curl("GET", &format!("{}/shop/{folder}/", self.files_url));
        let Ok(text) = list.args(["-H", "accept: application/json"]).try_text() else {
            return Vec::new();
        };
        let listing: serde_json::Value = serde_json::from_str(&text).unwrap();
        let entries = listing["Entries"].as_array().into_iter().flatten();
        let paths = entries.map(|entry| entry["FullPath"].as_str().unwrap());
        paths.map(|path| path.rsplit('/').next().unwrap().to_owned()).collect()
    }

    fn request(&self, method: &str, path: &str) -> String {
        curl(method, &format!("{}/shop/{path}", self.files_url)).text()
    }

    fn restore(&self) -> Node {
        let mut node = Node::new();
        self.with_key(tidings("backup restore")).arg("--data").arg(&node.data).text();
        node.start(tidings("serve"));
        node
    }
}

fn curl(method: &str, url: &str) -> Command {
    let mut curl = tool("curl", ".ci/install-tools");
    curl.args(["--silent", "--show-error", "--fail", "--request", method, url]);
    curl
}

fn new_key(folder: &Folder, name: &str) -> PathBuf {
    folder.write(name, tool("age-keygen", INSTALL).text())
}

fn node_with_keys(keys: &[&str]) -> Node {
    let node = Node::started(tidings("serve"));
    node.run("topic create t");
    for key in keys {
        node.run(&format!("publish t 0 --type a.v1 --key {key}"));
    }
    node
}

#[test]
#[ignore = "acceptance"]
fn backups_are_incremental_and_a_restore_keeps_later_erasures_and_revocations() {
    let bucket = Bucket::start();
    let old = node_with_keys(&["ann", "bob"]);
    old.publish_megabytes(3).unwrap();
    old.run("credential create mallory --role admin");
    assert_contains(&old.text("/metrics"), "tidings_backup_timestamp_seconds 0\n");
    let back_up = || bucket.with_key(old.command("-o json backup --keep 1")).json();
    let first = back_up();
    old.run("publish t 0 --type a.v1 --key eve");
    let second = back_up();
    assert!(number(&second["copied_bytes"]) < number(&first["copied_bytes"]) / 10);
    assert_eq!(second["removed"], json!([1]));
    assert!(!old.text("/metrics").contains("tidings_backup_timestamp_seconds 0\n"));
    assert_contains(&bucket.with_key(tidings("backup check")).text(), "intact");
    assert_eq!(bucket.list("locks"), [""; 0]);

    old.run("erase --topic * --key ann");
    old.run("credential revoke mallory");
    assert_contains(&bucket.connect(old.command("backup export")).error(), "are encrypted");
    bucket.with_key(old.command("backup export")).text();
    let new = bucket.restore();
    let events = new.events("t");
    let keys: Vec<_> = events.iter().filter_map(|event| event["key"].as_str()).collect();
    assert_eq!((keys, events.len()), (vec!["bob", "eve"], 5));
    assert!(new.try_run("credential show mallory").is_err());

    // The files need no tidings to be decrypted.
    let manifest = bucket.folder.join("manifest");
    let url = format!("{}/shop/backup-000002.json", bucket.files_url);
    curl("GET", &url).arg("--output").arg(&manifest).text();
    assert!(fs::read(&manifest).unwrap().starts_with(b"age-encryption.org/v1"));
    let text = tool("age", INSTALL)
        .args(["--decrypt", "--identity"])
        .args([&bucket.key_file, &manifest])
        .text();
    assert_contains(&text, "cluster_version");
}

#[test]
#[ignore = "acceptance"]
fn a_bucket_with_object_lock_takes_backups_and_errors_name_their_cause() {
    let bucket = Bucket::with_headers(&["x-amz-bucket-object-lock-enabled: true"]);
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let mut retain =
        curl("PUT", &format!("http://127.0.0.1:{}/backups?object-lock=", bucket.s3_port));
    retain
        .args(SIGNED)
        .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .args(["--header", "content-type: application/xml", "--data", rule])
        .text();
    let node = node_with_keys(&["ann"]);
    bucket.with_key(node.command("backup --keep 1")).text();
    node.run("publish t 0 --type a.v1 --key bob");
    bucket.with_key(node.command("backup --keep 1")).text();
    assert_eq!(bucket.restore().events("t").len(), 2);

    for (variable, value, help) in [
        ("AWS_SECRET_ACCESS_KEY", "wrong", "check AWS_ACCESS_KEY_ID"),
        ("AWS_ALLOW_HTTP", "false", "AWS_ALLOW_HTTP=true"),
    ] {
        assert_contains(&bucket.with_key(tidings("backup ls")).env(variable, value).error(), help);
    }
    let public = tool("age-keygen", INSTALL).arg("-y").arg(&bucket.key_file).text();
    let mut list = bucket.connect(tidings("backup ls"));
    list.arg("--key-file").arg(bucket.folder.write("public", public));
    assert_contains(&list.error(), "only a public key");
}

#[test]
#[ignore = "acceptance"]
fn a_wrong_key_an_interrupted_upload_and_a_missing_object_leave_the_first_backup_usable() {
    let bucket = Bucket::start();
    let node = node_with_keys(&["ann"]);
    bucket.with_key(node.command("backup")).text();
    let first_files = bucket.list("events");

    let other_key = new_key(&bucket.folder, "other-key");
    for words in ["backup", "backup check", "backup restore --data unused"] {
        let error = bucket.connect(node.command(words)).arg("--key-file").arg(&other_key).error();
        assert_contains(&error, "encrypted with a different key");
        assert_contains(&bucket.connect(node.command(words)).error(), "--key-file");
    }

    node.publish_megabytes(20).unwrap();
    let slow = bucket.with_key(node.command("backup --rate 1KiB"));
    let mut stopped = Process::start(slow, bucket.folder.join("stopped.log"));
    stopped.wait_until(PATIENCE, || !bucket.list("locks").is_empty());
    signal(stopped.pid(), Signal::TERM);
    stopped.wait(PATIENCE);
    assert_eq!(bucket.list("locks"), [""; 0]);

    let slow = bucket.with_key(node.command("backup --rate 8KiB"));
    let mut interrupted = Process::start(slow, bucket.folder.join("interrupted.log"));
    interrupted.wait_until(PATIENCE, || bucket.list("events").len() > first_files.len());
    signal(interrupted.pid(), Signal::KILL);
    interrupted.wait(PATIENCE);
    assert_contains(&bucket.with_key(tidings("backup ls")).text(), "interrupted");
    assert_eq!(bucket.restore().events("t").len(), 1);
    let locks = bucket.list("locks");
    assert_contains(&bucket.with_key(node.command("backup")).error(), &locks[0]);
    bucket.request("DELETE", &format!("locks/{}", locks[0]));
    bucket.with_key(node.command("backup")).text();
    assert_eq!(bucket.restore().events("t").len(), 21);

    let lost = bucket.list("events").into_iter().find(|it| !first_files.contains(it)).unwrap();
    bucket.request("DELETE", &format!("events/{lost}"));
    let missing = format!("{lost}: it is missing");
    assert_contains(&bucket.with_key(tidings("backup check")).error(), &missing);
    let restore = |words: &str| {
        let mut command = bucket.with_key(tidings(words));
        command.arg("--data").arg(bucket.folder.join("restored"));
        command
    };
    assert_contains(&restore("backup restore").error(), &missing);
    restore("backup restore --backup 1").text();
}
