//! Queries about credentials and open instances.

use std::num::NonZeroU32;
use std::sync::Arc;

use tidings_types::credential::Credential;
use tidings_types::id::{InstanceNonce, NodeId, ProcessId};
use tidings_types::name::CredentialName;

use crate::state::StateMachine;
use crate::state::access::table::{Credentials, Instance};

/// Queries about credentials and open instances.
#[derive(Clone, Copy, Debug)]
pub struct AccessQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn access(&self) -> AccessQueries<'_> {
        AccessQueries { state: self }
    }

    pub fn credential(&self, name: &CredentialName) -> Option<&Credential> {
        self.credentials.get(name).map(AsRef::as_ref)
    }

    pub fn instance(&self, id: NodeId) -> Option<&Instance> {
        self.instances.get(&id)
    }
}

impl<'a> AccessQueries<'a> {
    /// All credentials, by name.
    pub fn credentials(self) -> impl Iterator<Item = (&'a CredentialName, &'a Credential)> {
        self.state.credentials.iter().map(|(name, credential)| (name, &**credential))
    }

    /// All credentials. While a caller holds a clone, every change gives them another address.
    pub const fn shared_credentials(self) -> &'a Arc<Credentials> {
        &self.state.credentials
    }

    /// The events per second that a credential may publish. `None` if it has no limit, or does not exist.
    pub fn publish_rate(self, name: &CredentialName) -> Option<NonZeroU32> {
        self.state.credential(name)?.permissions.publish_rate
    }

    /// The open instances, by id.
    pub fn instances(self) -> impl Iterator<Item = (NodeId, &'a Instance)> {
        self.state.instances.iter().map(|(&id, instance)| (id, instance))
    }

    /// The open instance that has this credential and this nonce.
    pub fn find_instance(
        self,
        credential: &CredentialName,
        nonce: InstanceNonce,
    ) -> Option<ProcessId> {
        let is_it = |(_, it): &(_, &Instance)| {
            it.nonce == nonce && it.credential.as_ref() == Some(credential)
        };
        self.instances()
            .find(is_it)
            .map(|(node, it)| ProcessId { node, incarnation: it.incarnation })
    }

    /// Whether this incarnation of an instance is open.
    pub fn is_open(self, process: ProcessId) -> bool {
        self.state.instance(process.node).is_some_and(|it| it.incarnation == process.incarnation)
    }
}
