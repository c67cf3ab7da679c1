//! Changes credentials, and opens and closes service instances.
//!
//! An instance is a process without a replica. It gets the lowest free id, and the index of its entry
//! as incarnation. So the pair is never reused, and lists by id stay short. Closing an instance deletes
//! every record of it.

#[cfg(test)]
mod instances_test;
pub(crate) mod queries;
mod quotas;
#[cfg(test)]
mod quotas_test;
pub(crate) mod table;

use std::sync::Arc;

use tidings_types::credential::Credential;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{Incarnation, InstanceNonce, NodeId, ProcessId};
use tidings_types::layout::command::{CredentialChange, InstanceHost};
use tidings_types::limits::{
    CREDENTIAL_INSTANCES_MAX, CREDENTIALS_MAX, INSTANCES_MAX, PERMISSIONS_MAX,
};
use tidings_types::name::{CredentialName, GroupOwner};

use crate::state::StateMachine;
use crate::state::access::table::Instance;
use crate::state::groups::remove_group;

/// Creates, changes or revokes a credential. The instances of a revoked credential stay open until they are silent:
/// their member leases must expire before other members get their events.
pub(crate) fn change_credential(
    state: &mut StateMachine,
    name: CredentialName,
    change: CredentialChange,
) -> Result<CommandReply, Refused> {
    let changed = match (change, state.credential(&name).cloned()) {
        (CredentialChange::Create(_), Some(_)) => {
            return Err(Refused::CredentialExists { name });
        }
        (CredentialChange::Create(_), None) if state.credentials.len() >= CREDENTIALS_MAX => {
            return Err(Refused::TooManyCredentials);
        }
        (CredentialChange::Create(credential), None) => *credential,
        (_, None) => return Err(Refused::NoSuchCredential { name }),
        (CredentialChange::Revoke, Some(_)) => {
            Arc::make_mut(&mut state.credentials).remove(&name);
            return Ok(CommandReply::Done);
        }
        (CredentialChange::SetPermissions(permissions), Some(old)) => {
            Credential { permissions, ..old }
        }
        (CredentialChange::Rotate { verifier, wall_ms, keep_old_ms }, Some(old)) => {
            old.rotated(verifier, wall_ms, keep_old_ms)
        }
        (CredentialChange::SetExpiry(expiry), Some(old)) => Credential { expiry, ..old },
    };
    if changed.permissions.n_names() > PERMISSIONS_MAX {
        return Err(Refused::TooManyPermissions);
    }
    Arc::make_mut(&mut state.credentials).insert(name, Arc::new(changed));
    Ok(CommandReply::Done)
}

/// Deletes the schemas that a credential has registered, and could no longer register.
pub(crate) fn remove_forbidden_schemas(
    state: &mut StateMachine,
    name: &CredentialName,
    effects: &mut Vec<Effect>,
) {
    let permissions = state.credentials.get(name).map(|it| &it.permissions);
    let n_removed = state.schemas.remove_all(|topic, schema| {
        schema.credential.as_ref() == Some(name)
            && permissions.zip(state.topics.get(topic)).is_none_or(|(permissions, topic)| {
                schema.owner.check_permission(name, permissions, &topic.name).is_err()
            })
    });
    effects.extend((n_removed > 0).then_some(Effect::SchemasChanged));
}

/// Opens an instance with the lowest free id. A repeat gets the same reply.
pub(crate) fn open_instance(
    state: &mut StateMachine,
    credential: Option<CredentialName>,
    nonce: InstanceNonce,
    host: Option<InstanceHost>,
) -> Result<CommandReply, Refused> {
    if let Some(name) = credential.clone().filter(|name| state.credential(name).is_none()) {
        return Err(Refused::NoSuchCredential { name });
    }
    let is_it = |(_, it): &(_, &Instance)| it.nonce == nonce && it.credential == credential;
    if let Some((instance, &Instance { incarnation, .. })) = state.access().instances().find(is_it)
    {
        return Ok(CommandReply::Instance { instance, incarnation });
    }
    let n_same = state.instances.values().filter(|it| it.credential == credential).count();
    let mut ids = (1..=INSTANCES_MAX as u32).map(NodeId::instance);
    let free = ids.find(|id| !state.instances.contains_key(id));
    let instance =
        free.filter(|_| n_same < CREDENTIAL_INSTANCES_MAX).ok_or(Refused::TooManyInstances)?;
    // One entry can close an instance and open the next, but it cannot close an instance that it has
    // opened: nobody knows that incarnation yet.
    let incarnation = Incarnation::new(state.applied.get());
    Arc::make_mut(&mut state.instances)
        .insert(instance, Instance { incarnation, credential, nonce, host });
    Ok(CommandReply::Instance { instance, incarnation })
}

/// Takes the instance out of all groups, and deletes the groups of its broadcast services. A repeat
/// changes nothing.
pub(crate) fn close_instance(
    state: &mut StateMachine,
    process: ProcessId,
    effects: &mut Vec<Effect>,
) {
    if !state.access().is_open(process) {
        return;
    }
    let instance = process.node;
    Arc::make_mut(&mut state.instances).remove(&instance);
    let mut own_groups = Vec::new();
    for (&id, group) in &mut state.groups {
        if group.members.contains_key(&instance) || group.removals.contains_key(&instance) {
            let group = Arc::make_mut(group);
            group.leave(instance, state.ts_ms);
            group.removals.remove(&instance);
            effects.push(group.members_changed(id));
        }
        if group.name.owner() == Some(GroupOwner::Process(instance)) {
            own_groups.push(id);
        }
    }
    for group in own_groups {
        // Only a node can have joined it too, and then the group is the node's.
        let _ = remove_group(state, group, effects);
    }
}
