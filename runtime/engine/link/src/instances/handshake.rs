//! The first messages of a connection: versions, proofs, and the id of the instance.
//!
//! The messages with the versions never change their layout, and the node's greeting always begins with the magic
//! number. All messages are bincode.

use std::io;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::codec::{decode, encode};
use tidings_types::credential::Verifier;
use tidings_types::effect::Refused;
use tidings_types::id::{ClusterId, Incarnation, InstanceNonce, NodeId};
use tidings_types::limits::INSTANCE_SILENT_MAX;
use tidings_types::name::CredentialName;
use tidings_types::version::{ClusterVersion, MAGIC};

use crate::instances::connection::Connection;
use crate::instances::secret::{Key, Secret, is_client_proof, server_proof};

const OLDEST_VERSION: u16 = ClusterVersion::FIRST.get();
const VERSION: u16 = ClusterVersion::NEWEST.get();
const OWN_VERSIONS: Versions = Versions { oldest: OLDEST_VERSION, newest: VERSION };

/// The cluster versions that one side speaks. They are its first message.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Versions {
    oldest: u16,
    newest: u16,
}

/// The node at the other side of a connection. It is proved only by an [`Admission`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    pub cluster: ClusterId,
    pub node: NodeId,
}

#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    credential: CredentialName,
    proof: Key,
    nonce: InstanceNonce,
    is_open: bool,
}

/// A node has accepted an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub instance: NodeId,
    pub incarnation: Incarnation,
    /// Scales the member leases and the timeouts of links: 1, or 3 with relaxed timeouts.
    pub timeout_factor: u32,
    /// The nodes of the cluster. Each of them can become the leader.
    pub nodes: Vec<NodeId>,
}

/// Why a node does not accept an instance.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The credential is not accepted. A stranger is not told whether the name exists.
    #[error(
        "the cluster does not accept the credential {name}: it is revoked or expired, its secret was rotated, \
         or it belongs to another cluster; `tidings credential ls` shows the credentials"
    )]
    Credential { name: CredentialName },
    #[error(
        "the cluster closed this instance because it was unreachable for \
         {INSTANCE_SILENT_MAX:?}; restart it"
    )]
    Closed,
    #[error("the node has no leader, and cannot admit a new instance without one")]
    NoLeader,
    #[error(transparent)]
    Refused(Refused),
    /// The nodes belong to another cluster. The instance concludes this itself, from the greetings of the nodes.
    #[error(
        "the nodes now belong to another cluster, as after a restore, so this instance may remember events \
         that no longer exist; restart it"
    )]
    OtherCluster,
}

impl Refusal {
    /// Whether no later attempt of this process can succeed.
    pub const fn is_final(&self) -> bool {
        matches!(self, Self::Credential { .. } | Self::Closed | Self::OtherCluster)
    }
}

/// Why a connection was not established.
#[derive(Debug, Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(
        "the other side speaks the protocol versions {oldest} to {newest}, and this program speaks \
         {OLDEST_VERSION} to {VERSION}; build the older of the two with a newer tidings"
    )]
    Version { oldest: u16, newest: u16 },
    #[error(
        "the node runs release c044f262 or a development build; upgrade its cluster first, as `tidings migrate --help` \
         describes"
    )]
    Unreleased,
    #[error("the other side sent an invalid message")]
    Malformed,
    #[error(
        "the other side cannot prove that it knows the credential, so it is not one of the \
         cluster's nodes"
    )]
    Impostor,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Reads which node has accepted the connection of an instance.
///
/// # Errors
/// If the other side is no node, or has no version in common with this program.
pub async fn read_greeting(connection: &mut Connection) -> Result<Greeting, HandshakeError> {
    let versions = read(connection).await?;
    let message = connection.read().await?;
    let greeting = message.strip_prefix(&MAGIC).ok_or(HandshakeError::Unreleased)?;
    agree(connection, versions)?;
    decode(greeting).map_err(|_| HandshakeError::Malformed)
}

/// Asks the node to admit an instance. `is_open` says that another connection has admitted it before: then
/// the node must not open it again.
///
/// # Errors
/// [`HandshakeError::Refused`] with the node's reason, which nothing authenticates, or
/// [`HandshakeError::Impostor`].
pub async fn apply(
    connection: &mut Connection,
    secret: &Secret,
    nonce: InstanceNonce,
    is_open: bool,
) -> Result<Admission, HandshakeError> {
    let credential = secret.name().clone();
    let proof = secret.client_proof(&connection.binding);
    connection
        .write(&[&encode(&OWN_VERSIONS), &encode(&Hello { credential, proof, nonce, is_open })])
        .await?;
    let (admission, proof) = read::<Result<(Admission, Key), Refusal>>(connection).await??;
    let is_proved = secret.is_server_proof(&connection.binding, &proof);
    if is_proved { Ok(admission) } else { Err(HandshakeError::Impostor) }
}

/// An instance that has said hello to this node.
#[derive(Clone, Debug)]
pub struct Applicant {
    pub credential: CredentialName,
    pub nonce: InstanceNonce,
    /// Whether it says that it was admitted before.
    pub is_open: bool,
    proof: Key,
    binding: Key,
}

impl Applicant {
    /// Greets the other side, and reads its hello.
    ///
    /// # Errors
    /// If the other side is no instance, or has no version in common with this program.
    pub async fn greet(
        connection: &mut Connection,
        greeting: Greeting,
    ) -> Result<Self, HandshakeError> {
        connection.write(&[&encode(&OWN_VERSIONS), &encode(&(MAGIC, greeting))]).await?;
        let versions = read(connection).await?;
        agree(connection, versions)?;
        let Hello { credential, proof, nonce, is_open } = read(connection).await?;
        Ok(Self { credential, nonce, is_open, proof, binding: connection.binding })
    }

    /// Whether it has proved that it knows the secret of this verifier.
    pub fn knows(&self, verifier: &Verifier) -> bool {
        is_client_proof(verifier, &self.binding, &self.proof)
    }

    /// Sends the decision. An admission needs the verifier that the instance [knows](Self::knows).
    ///
    /// # Errors
    /// If the connection has ended.
    pub async fn answer(
        &self,
        connection: &mut Connection,
        decision: Result<(&Admission, &Verifier), &Refusal>,
    ) -> io::Result<()> {
        let decision = decision
            .map(|(admission, verifier)| (admission, server_proof(verifier, &self.binding)));
        connection.write(&[&encode(&decision)]).await
    }
}

/// Checks that the other side has a version in common with this program, and notes its newest version.
fn agree(connection: &mut Connection, other: Versions) -> Result<(), HandshakeError> {
    let Versions { oldest, newest } = other;
    connection.version = ClusterVersion::new(newest);
    let have_one_in_common = oldest <= VERSION && newest >= OLDEST_VERSION;
    if have_one_in_common { Ok(()) } else { Err(HandshakeError::Version { oldest, newest }) }
}

async fn read<T: DeserializeOwned>(connection: &mut Connection) -> Result<T, HandshakeError> {
    decode(&connection.read().await?).map_err(|_| HandshakeError::Malformed)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::instances::{Acceptor, dial};

    const GREETING: Greeting = Greeting { cluster: ClusterId::new([1; 16]), node: NodeId::new(2) };

    async fn connected() -> (Connection, Connection) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let accept = async {
            let (stream, address) = listener.accept().await.unwrap();
            Acceptor::generate().accept(stream, address).await.unwrap()
        };
        let (client, server) = tokio::join!(dial(listener.local_addr().unwrap()), accept);
        (client.unwrap(), server)
    }

    /// The node admits everybody. Returns whether it has found the proof valid, and the instance's result.
    async fn admit(
        secret: &Secret,
        verifier: Verifier,
    ) -> (bool, Result<Admission, HandshakeError>) {
        let (mut client, mut server) = connected().await;
        let node = async {
            let applicant = Applicant::greet(&mut server, GREETING).await.unwrap();
            let instance = NodeId::instance(1);
            let incarnation = Incarnation::new(9);
            let admission =
                Admission { instance, incarnation, timeout_factor: 1, nodes: Vec::new() };
            applicant.answer(&mut server, Ok((&admission, &verifier))).await.unwrap();
            applicant.knows(&verifier)
        };
        let instance = async {
            assert_eq!(read_greeting(&mut client).await.unwrap(), GREETING);
            apply(&mut client, secret, InstanceNonce::default(), false).await
        };
        tokio::join!(node, instance)
    }

    #[tokio::test]
    async fn each_side_finds_out_whether_the_other_knows_the_credential() {
        let [secret, other] = [(); 2].map(|()| Secret::generate(CredentialName::new("a").unwrap()));
        assert!(matches!(admit(&secret, secret.verifier()).await, (true, Ok(_))));
        assert!(matches!(
            admit(&secret, other.verifier()).await,
            (false, Err(HandshakeError::Impostor))
        ));
    }

    #[tokio::test]
    async fn a_development_build_is_refused_whatever_versions_it_names() {
        let (mut client, mut server) = connected().await;
        server.write(&[&encode(&OWN_VERSIONS), &encode(&GREETING)]).await.unwrap();
        assert!(matches!(read_greeting(&mut client).await, Err(HandshakeError::Unreleased)));
    }

    #[tokio::test]
    async fn a_node_without_a_common_version_is_refused_with_both_ranges() {
        let (mut client, mut server) = connected().await;
        server.write(&[&encode(&(VERSION + 1, VERSION + 2)), &MAGIC]).await.unwrap();
        let error = read_greeting(&mut client).await.unwrap_err().to_string();
        assert!(error.contains(&format!("versions {} to {}", VERSION + 1, VERSION + 2)), "{error}");
    }
}
