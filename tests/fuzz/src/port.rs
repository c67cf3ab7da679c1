//! The bytes of a connection between an instance and a node, inside TLS: the handshake and the frames.
//!
//! ```text
//!   input   bytes that arrive with one read, minus 1, u8 · the bytes of the other side
//! ```

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use tidings_link::instances::{
    Admission, Applicant, Connection, Greeting, Refusal, Secret, apply, channel, read_greeting,
};
use tidings_types::codec::encode;
use tidings_types::id::{ClusterId, Incarnation, InstanceNonce, NodeId};
use tidings_types::limits::{FRAME_BYTES_MAX, MESSAGE_BYTES_MAX};
use tidings_types::name::CredentialName;
use tidings_types::version::MAGIC;
use tokio::io::{AsyncWriteExt, duplex, join, sink};

const GREETING: Greeting = Greeting { cluster: ClusterId::new([1; 16]), node: NodeId::new(1) };
const BINDING: [u8; 32] = [7; 32];
const KEEP_ALIVE: u8 = 0;
const MESSAGE: u8 = 1;
const GOODBYE: u8 = 2;

/// Each side reads the bytes as its handshake, and then as frames. Neither side panics or accepts a proof that
/// was made without the secret, and the frames are the same however the network cuts them.
pub fn run(bytes: &[u8]) {
    let Some((&read_bytes, bytes)) = bytes.split_first() else { return };
    let connect = || connection_with(bytes.to_vec(), usize::from(read_bytes) + 1);
    let secret: Secret = format!("tidings:billing:{}", "5a".repeat(32)).parse().expect("a secret");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime without threads").block_on(async {
        if let Ok(applicant) = Applicant::greet(&mut connect(), GREETING).await {
            assert!(!applicant.knows(&secret.verifier()));
        }
        let mut connection = connect();
        if read_greeting(&mut connection).await.is_ok() {
            let admitted = apply(&mut connection, &secret, InstanceNonce::default(), false).await;
            assert!(!admitted.expect_err("no proof").to_string().contains(char::is_control));
        }
        let mut received = Vec::new();
        let receive = |body| {
            received.push(body);
            ready(())
        };
        let end = connect().run(channel().1, Duration::MAX, receive).await;
        assert_eq!((received, end.is_broken), frames(bytes));
        assert!(end.reason.len() <= MESSAGE_BYTES_MAX && !end.reason.contains(char::is_control));
    });
}

/// A connection on which these bytes arrive, and then its end.
fn connection_with(bytes: Vec<u8>, read_bytes: usize) -> Connection {
    let (reader, mut other) = duplex(read_bytes);
    tokio::runtime::Handle::current().spawn(async move { other.write_all(&bytes).await });
    Connection::new(join(reader, sink()), BINDING, String::new())
}

/// The messages, and whether the connection breaks before a frame that ends it.
fn frames(mut bytes: &[u8]) -> (Vec<Bytes>, bool) {
    let mut messages = Vec::new();
    while let Some((&[a, b, c, d, kind], rest)) = bytes.split_first_chunk() {
        let n_bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        match (rest.split_at_checked(n_bytes), kind) {
            (None, _) => return (messages, n_bytes <= FRAME_BYTES_MAX),
            (Some((_, rest)), KEEP_ALIVE) => bytes = rest,
            (Some((body, rest)), MESSAGE) => {
                messages.push(Bytes::copy_from_slice(body));
                bytes = rest;
            }
            _ => return (messages, false),
        }
    }
    (messages, true)
}

/// The bytes of an instance, of a node that admits it, and of a node that refuses it. All proofs are wrong.
pub fn seeds() -> [(&'static str, Vec<u8>); 3] {
    let credential = CredentialName::new("billing").expect("a name");
    let proof = [9_u8; 32];
    let instance = NodeId::instance(1);
    let incarnation = Incarnation::new(9);
    let admission =
        Admission { instance, incarnation, timeout_factor: 1, nodes: vec![GREETING.node] };
    let hello = encode(&(&credential, proof, InstanceNonce::default(), false));
    let admitted = encode(&Ok::<_, Refusal>((admission, proof)));
    let refused = encode(&Err::<(), _>(Refusal::Credential { name: credential }));
    let stream = |handshake: &[Vec<u8>]| {
        let versions = encode(&(0_u16, u16::MAX));
        let mut bytes = vec![16];
        let messages = [&versions].into_iter().chain(handshake).map(|body| (MESSAGE, &body[..]));
        for (kind, body) in messages.chain([(KEEP_ALIVE, &b""[..]), (GOODBYE, b"stopped")]) {
            bytes.extend([&(body.len() as u32).to_le_bytes()[..], &[kind], body].concat());
        }
        bytes
    };
    [
        ("instance", stream(&[hello])),
        ("admitted", stream(&[encode(&(MAGIC, GREETING)), admitted])),
        ("refused", stream(&[encode(&(MAGIC, GREETING)), refused])),
    ]
}
