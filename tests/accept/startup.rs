//! Nodes that are started wrongly or have another version: each must name its problem.
//!
//! A node must refuse the data directory of a development build, and link only to peers that have a version in
//! common with it.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::harness::*;

/// The address at which other nodes reach this node.
fn address(cluster: &Cluster, node: &str) -> String {
    let settings: toml::Table = text_of(cluster.file(node, "node.toml")).parse().unwrap();
    settings["cluster"]["address"].as_str().unwrap().to_owned()
}

/// Starts a process with the settings of n2, in which each first text is replaced by the second.
fn start_as_n2(cluster: &Cluster, changes: &[(&str, &str)]) -> Process {
    let mut settings = text_of(cluster.file("n2", "node.toml"));
    for (old, new) in changes {
        assert_contains(&settings, old);
        settings = settings.replace(old, new);
    }
    let mut command = cluster.serve("n2");
    command.env("TIDINGS_CONFIG", cluster.folder.write("changed.toml", settings));
    Process::start(command, cluster.folder.write("changed.log", ""))
}

#[test]
#[ignore = "acceptance"]
fn a_node_with_a_wrong_directory_or_address_is_refused_with_the_reason() {
    let cluster = Cluster::started(&[RELAXED]);
    let other = Cluster::new(&[RELAXED]);
    other.up("-n 1").text();
    other.run("down");
    let error_with = |changes: &[(&str, &str)]| {
        let mut process = start_as_n2(&cluster, changes);
        assert_eq!(process.wait(secs(60)).code(), EXIT_REFUSED);
        process.log().lines().filter(|line| line.starts_with("error")).collect::<String>()
    };
    let data = |cluster: &Cluster, node| cluster.file(node, "data").display().to_string();

    assert_contains(&error_with(&[]), &format!("in use by process {}", cluster.pid("n2")));
    let error = error_with(&[(&data(&cluster, "n2"), &data(&other, "n1"))]);
    assert_contains(line_after(&error, "belongs to cluster "), ", not to ");
    cluster.run("chaos kill n1");
    let error = error_with(&[(&data(&cluster, "n2"), &data(&cluster, "n1"))]);
    assert!(error.contains("belongs to n1") || error.contains("belongs to node"), "{error}");
    cluster.run("chaos revive n1");

    let [first, second] = ["n1", "n2"].map(|node| address(&cluster, node));
    assert_contains(&error_with(&[(&first, &second)]), "n1 and n2 have the same address");
    assert_contains(&error_with(&[(&first, "nowhere")]), "n1=nowhere");
}

#[test]
fn a_directory_of_a_development_build_is_refused_and_left_as_it_is() {
    const UNRELEASED_IDENTITY: &str =
        "VElETg0X8HACAAAAAQAAAAtj0XfexG/TSn9qhhws8KwBAAAAAAAAAAAAAAAAAAAAEBEAAAAAAAA=";
    let mut node = Node::new();
    let identity = BASE64_STANDARD.decode(UNRELEASED_IDENTITY).unwrap();
    fs::create_dir_all(node.data.join("log")).unwrap();
    let identity_file = node.folder.write("data/IDENTITY", &identity);
    let segment = node.folder.write("data/log/0000000000000000.seg", "events\n");

    let process = node.spawn(tidings("serve"));
    assert_eq!(process.wait(secs(60)).code(), EXIT_REFUSED);
    assert_contains(&process.log(), "from a development build before tidings 0.1");
    assert_eq!(fs::read(identity_file).unwrap(), identity);
    assert_eq!(text_of(segment), "events\n");
    assert_eq!(fs::read_dir(node.data.join("log")).unwrap().count(), 1);
}

#[test]
#[ignore = "acceptance"]
fn nodes_link_only_if_they_have_a_version_in_common() {
    let cluster = Cluster::started(&[RELAXED]);
    cluster.run("chaos kill n3");
    let refusal = Some("n1 and n3 have no version in common; update the older one");
    assert_eq!(refusal_of_hello(&cluster, 900, 999).as_deref(), refusal);
    assert_eq!(refusal_of_hello(&cluster, 1, 999), None);

    // The binary speaks TLS 1.2 with databases and the receivers of webhooks, but not with nodes.
    let old = tls_of(&cluster.file("n3", ""), &TLS12);
    let mut tls = ClientConnection::new(old, "n1".try_into().unwrap()).unwrap();
    let error = tls.complete_io(&mut TcpStream::connect(address(&cluster, "n1")).unwrap());
    assert_contains(&error.unwrap_err().to_string(), "ProtocolVersion");
}

/// Says hello to n1 as n3, with a range of versions. `runtime/engine/link/src/cluster/hello.rs` has the layout.
fn refusal_of_hello(cluster: &Cluster, oldest: u16, newest: u16) -> Option<String> {
    let identity = fs::read(cluster.file("n1", "data/IDENTITY")).unwrap();
    let hello = [
        &[0][..],
        &oldest.to_le_bytes(),
        &newest.to_le_bytes(),
        &identity[16..32],     // cluster
        &3_u32.to_le_bytes(),  // node
        &99_u64.to_le_bytes(), // incarnation
        &1_u64.to_le_bytes(),  // process
        &[1],                  // relaxed
        &1_u64.to_le_bytes(),  // token
        &1_u64.to_le_bytes(),  // actor
        &[0],                  // addresses
        b"TDG8",               // magic
        b"a field of a later version",
    ]
    .concat();
    let socket = TcpStream::connect(address(cluster, "n1")).unwrap();
    socket.set_read_timeout(Some(secs(60))).unwrap();
    let tls =
        ClientConnection::new(tls_of(&cluster.file("n3", ""), &TLS13), "n1".try_into().unwrap());
    let mut link = StreamOwned::new(tls.unwrap(), socket);
    link.write_all(&[&(hello.len() as u16).to_le_bytes()[..], &hello].concat()).unwrap();

    let mut length = [0; 2];
    link.read_exact(&mut length).unwrap();
    let mut answer = vec![0; u16::from_le_bytes(length).into()];
    link.read_exact(&mut answer).unwrap();
    (answer[0] != 0).then(|| String::from_utf8_lossy(&answer[1..]).into_owned())
}

fn tls_of(
    node_dir: &Path,
    version: &'static rustls::SupportedProtocolVersion,
) -> Arc<ClientConfig> {
    let certificate = |name| CertificateDer::from_pem_file(node_dir.join(name)).unwrap();
    let key = PrivateKeyDer::from_pem_file(node_dir.join("tls.key")).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("../ca.crt")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]);
    let config = config.unwrap().with_root_certificates(roots);
    Arc::new(config.with_client_auth_cert(vec![certificate("tls.crt")], key).unwrap())
}

mod slow {
    use super::*;

    /// The second process has data of its own. It is refused by the other nodes, and tries again.
    #[test]
    #[ignore = "slow"]
    fn a_second_process_with_the_id_of_a_node_does_no_harm() {
        let cluster = Cluster::started(&[RELAXED]);
        let settings = text_of(cluster.file("n2", "node.toml"));
        let port = format!("\nport = {}", line_after(&settings, "port = "));
        let instances = format!("\nlisten = {}", line_after(&settings, "listen = "));
        let changes = [
            (&*address(&cluster, "n2"), &*format!("127.0.0.1:{}", free_port())),
            (&port, &format!("\nport = {}", free_port())),
            (&instances, "\nlisten = \"\""),
            ("n2/data", "n2/second"),
        ];
        let mut second = start_as_n2(&cluster, &changes);
        wait_until(secs(60), || second.log().contains("two processes run as n2"));
        for n in 0..20 {
            cluster.publish(n).unwrap();
        }
        second.terminate();

        assert_contains(&second.log(), "peer refuses");
        let logs =
            NODES.map(|node| text_of(cluster.file(node, "log.txt"))).concat() + &second.log();
        assert!(!logs.contains("panicked"), "{logs}");
        assert_eq!(cluster.events("t").len(), 20);
        assert!(!cluster.shows_a_node_down());
    }
}
