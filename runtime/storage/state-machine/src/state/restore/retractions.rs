//! Retractions: the erasures and revocations that a state knows of, and those that an older state has missed.
//!
//! ```text
//!   backup 1 ─── erasure ─── backup 2 ─── revocation ─── export ─── disaster
//!      │                        │                          │
//!    state ◀──── missed ────────┴────── retractions ───────┘
//! ```
//!
//! A state forgets old erasures. So later retractions are complete only as long as each of them reaches back to
//! the one before it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::codec;
use tidings_types::erasure::{Erasure, KeyDigest};
use tidings_types::id::TopicId;
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::name::TopicName;
use tidings_types::offset::LogIndex;
use tidings_types::version::{ClusterVersion, MAGIC};
use xxhash_rust::xxh3::xxh3_64;

use crate::state::access::table::Credentials;
use crate::state::checkpoint::{DecodeError, check_version};
use crate::state::erasures::erased_keys::ErasedKeys;
use crate::state::restore::ancestry::KnownUntil;
use crate::state::restore::queries::RestoreQueries;

/// The erasures and the credentials of a cluster at one moment. It has no key and no secret, only their digests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retractions {
    /// The version of the cluster. It stays the first field, as in the state.
    version: ClusterVersion,
    /// The id of the cluster, as text.
    pub cluster: String,
    /// Wall time in milliseconds since 1970.
    pub wall_ms: u64,
    /// The last entry that it reflects.
    pub applied: LogIndex,
    /// The newest erasure that the cluster had forgotten. It has all erasures after this entry.
    pub last_forgotten: LogIndex,
    erasures: Vec<Arc<Erasure>>,
    /// The topics that the erasures name. An older state can have another topic with the same name.
    topic_names: BTreeMap<TopicId, TopicName>,
    credentials: Arc<Credentials>,
}

/// The erasures and revocations that have followed a state.
#[derive(Debug)]
pub struct Missed {
    /// The missed erasures, oldest first. None of them reaches beyond the state, because a new cluster uses the later
    /// indexes again.
    pub(crate) erasures: Vec<Arc<Erasure>>,
    /// The erasures by the hashes of their keys.
    by_key: BTreeMap<u64, Vec<Arc<Erasure>>>,
    /// The same erasures for the sources that the new cluster reads again.
    pub(crate) erased_keys: ErasedKeys,
    /// The newest credentials.
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) known_until: KnownUntil,
}

impl Retractions {
    /// Encodes the retractions: the magic number, bincode, and the hash of both.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = codec::encode(&(MAGIC, self));
        let checksum = xxh3_64(&bytes);
        bytes.extend(checksum.to_le_bytes());
        bytes
    }

    /// Reads the result of [`Retractions::encode`].
    ///
    /// # Errors
    /// If the bytes are corrupted, or come from another release.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (body, _) = bytes
            .split_last_chunk()
            .filter(|(body, checksum)| xxh3_64(body).to_le_bytes() == **checksum)
            .ok_or(DecodeError::Unsound { what: "checksum" })?;
        Ok(codec::decode_checkpoint(check_version(body)?)?)
    }

    /// The number of its erasures.
    pub fn n_erasures(&self) -> usize {
        self.erasures.len()
    }

    /// The number of the credentials that were not revoked.
    pub fn n_credentials(&self) -> usize {
        self.credentials.len()
    }
}

impl Missed {
    /// The erasures, as they apply to the older state.
    pub fn erasures(&self) -> &[Arc<Erasure>] {
        &self.erasures
    }

    pub const fn known_until(&self) -> KnownUntil {
        self.known_until
    }

    /// The erasures of a key in a topic.
    pub(crate) fn erasures_of(&self, topic: TopicId, key: &[u8]) -> impl Iterator<Item = &Erasure> {
        let digest = KeyDigest::of(key);
        let of_hash = self.erasures_of_hash(HashedKey { topic, hash: digest.hash });
        of_hash.filter(move |erasure| erasure.scope.keys.contains(&digest))
    }

    /// The erasures of the keys with this hash in a topic.
    pub(crate) fn erasures_of_hash(&self, key: HashedKey) -> impl Iterator<Item = &Erasure> {
        let of_hash = self.by_key.get(&key.hash).into_iter().flatten();
        of_hash.map(Arc::as_ref).filter(move |erasure| erasure.scope.has_topic(key.topic))
    }

    fn add(&mut self, erasure: Erasure) {
        let erasure = Arc::new(erasure);
        for &key in &erasure.scope.keys {
            self.by_key.entry(key.hash).or_default().push(Arc::clone(&erasure));
        }
        self.erasures.push(erasure);
    }
}

impl RestoreQueries<'_> {
    /// The retractions of this state, which belongs to this cluster and to this wall time in milliseconds.
    pub fn retractions(self, cluster: String, wall_ms: u64) -> Retractions {
        let mut erasures: Vec<_> = self.state.erasures.remembered().cloned().collect();
        erasures.sort_by_key(|erasure| erasure.index);
        let topics = erasures.iter().flat_map(|erasure| erasure.scope.topics.iter().flatten());
        let topic_names = topics
            .filter_map(|&topic| Some((topic, self.state.topic_name(topic)?.clone())))
            .collect();
        Retractions {
            version: self.state.version,
            cluster,
            wall_ms,
            applied: self.state.applied,
            last_forgotten: self.state.erasures.last_forgotten,
            erasures,
            topic_names,
            credentials: Arc::clone(&self.state.credentials),
        }
    }

    /// Finds out what this state has missed since its wall time. `known` are retractions of its cluster in any
    /// order, of which the older ones are ignored.
    pub fn missed(self, wall_ms: u64, mut known: Vec<Retractions>) -> Missed {
        known.retain(|retractions| retractions.applied >= self.state.applied);
        known.sort_by_key(|retractions| (retractions.applied, retractions.wall_ms));
        let mut missed = Missed {
            erasures: Vec::new(),
            by_key: BTreeMap::new(),
            erased_keys: self.state.erasures().erased_keys(),
            credentials: Arc::clone(&self.state.credentials),
            known_until: KnownUntil { erasures_ms: wall_ms, revocations_ms: wall_ms },
        };
        let mut reached = self.state.applied;
        let mut is_complete = true;
        for later in known {
            is_complete &= later.last_forgotten <= reached;
            for erasure in later.erasures.iter().filter(|erasure| erasure.index > reached) {
                is_complete &= missed.erased_keys.add(erasure, &later.topic_names);
                missed.add(self.adapt(erasure, &later.topic_names));
            }
            let known_until = &mut missed.known_until;
            if is_complete {
                known_until.erasures_ms = known_until.erasures_ms.max(later.wall_ms);
            }
            known_until.revocations_ms = known_until.revocations_ms.max(later.wall_ms);
            missed.credentials = later.credentials;
            reached = later.applied;
        }
        missed
    }

    /// A later erasure as it applies to this state. A topic that was removed and created again has a new id.
    fn adapt(self, erasure: &Erasure, names: &BTreeMap<TopicId, TopicName>) -> Erasure {
        let mut adapted = erasure.clone();
        adapted.through = erasure.through.min(self.state.applied);
        if let Some(topics) = &mut adapted.scope.topics {
            let named = erasure.scope.topics.iter().flatten().filter_map(|topic| names.get(topic));
            topics.extend(named.filter_map(|name| self.state.topics.id(name)));
        }
        adapted
    }
}
