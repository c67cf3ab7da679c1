//! Attacks on the cluster port.
//!
//! Each attack is refused within 2 s, and the healthy link does not notice.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidings_link::cluster::certs::{self, AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY};
use tidings_types::id::NodeId;
use tidings_types::limits::LINK_STRANGERS_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::process::{Cluster, Node, TIMEOUT, free_port};

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

mod alone {
    use super::*;

    /// n1 and n2 are linked. n3 belongs to the cluster but does not run; the attackers pretend to be it.
    #[tokio::test]
    #[ignore = "needs the default timeouts"]
    async fn strangers_are_refused_and_the_healthy_link_stays() {
        let cluster = Cluster::strict(3);
        let mut n1 = cluster.start(1, 1);
        let mut n2 = cluster.start(2, 1);
        n1.wait_for("up n2");
        n2.wait_for("up n1");
        let port = cluster.nodes[&1];

        // Without TLS.
        let random: Vec<u8> =
            (0..4_096_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for bytes in [&b"GET / HTTP/1.1\r\nhost: n1\r\n\r\n"[..], &random, &[0xff; 8], b""] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            is_closed(&mut stream).await;
        }

        // With TLS, but without the right certificate.
        let ca = cluster.dir.path();
        let other_ca = tempfile::tempdir().unwrap();
        let n3 = NodeId::new(3);
        certs::create_authority(other_ca.path(), None).unwrap();
        certs::issue(other_ca.path(), n3, &other_ca.path().join("n3")).unwrap();
        let cases = [
            (None, "peer sent no certificate"),
            (Some(read_identity(&other_ca.path().join("n3"))), "another cluster's CA"),
            (Some(issue_expired(ca)), "has expired"),
        ];
        for (identity, reason) in cases {
            let is_known = identity.is_some();
            // The server judges the certificate after the client has finished its part.
            if let Ok(mut stream) = connect(port, ca, identity).await {
                is_closed(&mut stream).await;
            }
            if is_known {
                n1.ask_until("info 3", |info| info.starts_with("false") && info.contains(reason));
            }
        }

        // With the certificate of n3, under another name.
        let n3_dir = ca.join("n3");
        let mut stream = connect(port, ca, Some(read_identity(&n3_dir))).await.unwrap();
        stream.write_all(&hello(ca, 2)).await.unwrap();
        let answer = is_closed(&mut stream).await;
        assert!(String::from_utf8_lossy(&answer).contains("the certificate does not belong to n2"));

        // As n3, which is accepted, and then announces a frame of 2^64 - 1 bytes.
        let mut stream = connect(port, ca, Some(read_identity(&n3_dir))).await.unwrap();
        stream.write_all(&hello(ca, 3)).await.unwrap();
        stream.read_u8().await.unwrap();
        stream.write_all(&[0xff; 8]).await.unwrap();
        is_closed(&mut stream).await;

        assert_eq!(n1.ask("info 2").split(' ').next(), Some("true"));
        n1.is_quiet_for(Duration::ZERO);
        n2.is_quiet_for(Duration::ZERO);
    }
}

/// Connections that say nothing must not keep a node out that starts again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_strangers_do_not_keep_a_node_out() {
    let cluster = Cluster::strict(2);
    let mut n1 = cluster.start(1, 1);
    let port = cluster.nodes[&1];
    let mut strangers = JoinSet::new();
    for _ in 0..4 * LINK_STRANGERS_MAX {
        strangers.spawn(async move {
            while let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await {
                let _ = stream.read_u8().await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    tokio::task::block_in_place(|| {
        n1.ask("info 2");
        let mut n2 = cluster.start(2, 1);
        n2.wait_for("up n1");
        n1.wait_for("up n2");
    });
}

/// Two processes with one identity would end each other's links for ever. Only the process that
/// started last is accepted, and the other process is told.
#[test]
fn a_second_process_with_the_same_identity_is_refused() {
    let cluster = Cluster::new(2);
    let mut nodes = cluster.start_all();
    let start_second = |incarnation| {
        let mut settings = cluster.settings(2, incarnation);
        settings.nodes.insert(2, free_port());
        Node::start(&settings)
    };
    let is_told =
        |info: &str| info.starts_with("false") && info.contains("two processes run as n2");

    // On a copy of the data directory.
    let mut copy = start_second(1);
    copy.ask_until("info 1", is_told);
    nodes[0].is_quiet_for(Duration::ZERO);
    nodes[1].is_quiet_for(Duration::ZERO);

    let mut newer = start_second(2);
    newer.wait_for("up n1");
    nodes[1].wait_for("down n1");
    nodes[1].ask_until("info 1", is_told);
    nodes[0].wait_for("up n2");
    nodes[0].is_quiet_for(Duration::from_millis(500));
}

/// Waits until the node closes the connection, and returns the bytes that it sent.
async fn is_closed(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let start = Instant::now();
    let mut answer = Vec::new();
    // An error also means that the connection is closed.
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
    assert!(read.is_ok(), "the connection stays open");
    println!("figure refused ms = {}", start.elapsed().as_millis());
    answer
}

async fn connect(
    port: u16,
    ca: &Path,
    identity: Option<Identity>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.join(AUTHORITY)).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain, key).unwrap(),
        None => config.with_no_client_auth(),
    };
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    TlsConnector::from(Arc::new(config)).connect("n1".try_into().unwrap(), stream).await
}

fn read_identity(dir: &Path) -> Identity {
    let certificate = CertificateDer::from_pem_file(dir.join(CERTIFICATE)).unwrap();
    (vec![certificate], PrivateKeyDer::from_pem_file(dir.join(KEY)).unwrap())
}

/// A certificate of n3 from this authority that ended in 2020.
fn issue_expired(ca: &Path) -> Identity {
    use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, PublicKeyData};

    let ca_key = std::fs::read_to_string(ca.join(AUTHORITY_KEY)).unwrap();
    let ca_key = KeyPair::from_pem(&ca_key).unwrap();
    let hash = ::aws_lc_rs::digest::digest(&::aws_lc_rs::digest::SHA256, ca_key.der_bytes());
    let hash: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    let mut ca_params = CertificateParams::default();
    ca_params.distinguished_name = DistinguishedName::new();
    ca_params.distinguished_name.push(DnType::CommonName, format!("tidings cluster {hash}"));

    let mut params = CertificateParams::new(["n3".to_owned()]).unwrap();
    params.not_before = rcgen::date_time_ymd(2010, 1, 1);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &Issuer::new(ca_params, ca_key)).unwrap();
    (vec![certificate.der().clone()], PrivateKeyDer::try_from(key.serialize_der()).unwrap())
}

/// The first message of a node; its layout is in `src/hello.rs`.
fn hello(ca: &Path, node: u32) -> Vec<u8> {
    let mut body = vec![0, 1, 0, 1, 0];
    body.extend_from_slice(&certs::cluster_id(ca).unwrap().get());
    body.extend_from_slice(&node.to_le_bytes());
    body.extend_from_slice(&1_u64.to_le_bytes());
    body.extend_from_slice(&[0; 8 + 1 + 8 + 8 + 1]);
    body.extend_from_slice(&tidings_types::version::MAGIC);
    let mut message = u16::try_from(body.len()).unwrap().to_le_bytes().to_vec();
    message.extend_from_slice(&body);
    message
}
