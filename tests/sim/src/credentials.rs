//! The credentials of a run: one for each machine of instances.

use std::collections::BTreeSet;

use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::layout::command::{Command, CredentialChange};
use tidings_types::name::{CredentialName, GroupName};

use crate::plan::{Plan, group_name};

pub(crate) fn credential_name(at: usize) -> CredentialName {
    CredentialName::new(format!("service-{at}")).expect("the name is valid")
}

/// Allows all groups from this number on, and all topics except for the private topic.
pub(crate) fn permissions(plan: &Plan, first_group: usize) -> Permissions {
    let topics = BTreeSet::from(["topic-*".parse().expect("the pattern is valid")]);
    let groups = (first_group..plan.groups.len()).map(group_name).chain([broadcast_service()]);
    Permissions {
        consume: groups.map(|group| (group, topics.clone())).collect(),
        publish: topics,
        ..Permissions::default()
    }
}

/// A broadcast service that every credential allows.
pub(crate) fn broadcast_service() -> GroupName {
    GroupName::new("cache").expect("the name is valid")
}

/// Creates the credential of a machine, with a secret that depends on the time.
pub(crate) fn create_credential(plan: &Plan, at: usize, now_us: u64) -> Command {
    let mut key = [0; 32];
    key.iter_mut().zip(now_us.to_le_bytes()).for_each(|(to, byte)| *to = byte);
    let verifier = Verifier { stored_key: key, server_key: key };
    let credential = Credential::new(permissions(plan, 0), verifier, 0);
    Command::ChangeCredential {
        name: credential_name(at),
        change: CredentialChange::Create(Box::new(credential)),
    }
}
