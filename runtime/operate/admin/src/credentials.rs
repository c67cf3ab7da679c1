//! Credentials: list, show, create, change, rotate and revoke.

use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_actors::instance::Secret;
use tidings_api::{CredentialInfo, IssuedCredential, time_text};
use tidings_node::handle::NodeHandle;
use tidings_state_machine::StateMachine;
use tidings_types::credential::{Credential, Expiry, Permissions};
use tidings_types::layout::command::{Command, CredentialChange};
use tidings_types::name::CredentialName;
use tidings_types::seam::millis;
use tracing::info;

use crate::admin::Admin;
use crate::error::FindError;

/// Manages credentials.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    node: &'a NodeHandle,
}

impl Admin {
    pub const fn credentials(&self) -> Credentials<'_> {
        Credentials { node: &self.node }
    }
}

impl Credentials<'_> {
    /// All credentials, by name.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn list(self) -> Result<Vec<CredentialInfo>, CallError> {
        let wall_ms = self.node.wall_ms();
        let query = move |state: &StateMachine| {
            state
                .access()
                .credentials()
                .filter_map(|(name, _)| describe(state, name, wall_ms))
                .collect()
        };
        self.node.read_state(query).await
    }

    /// One credential.
    ///
    /// # Errors
    /// If the credential does not exist, or the node does not reply.
    pub async fn get(self, name: &CredentialName) -> Result<CredentialInfo, FindError> {
        let wanted = name.clone();
        let wall_ms = self.node.wall_ms();
        let found = self.node.read_state(move |state| describe(state, &wanted, wall_ms)).await?;
        found.ok_or_else(|| FindError::NotFound { what: format!("credential {name}") })
    }

    /// Creates a credential with a new secret. Without a `lifetime`, it is valid until it is revoked.
    ///
    /// # Errors
    /// If the credential exists, a limit is reached, or the command fails.
    pub async fn create(
        self,
        name: &CredentialName,
        permissions: Permissions,
        lifetime: Option<Duration>,
    ) -> Result<IssuedCredential, FindError> {
        let secret = Secret::generate(name.clone());
        let verifier = secret.verifier();
        let issued_ms = self.node.wall_ms();
        let expiry = lifetime.map(|lifetime| Expiry::after(issued_ms, millis(lifetime)));
        let credential = Credential { expiry, ..Credential::new(permissions, verifier, issued_ms) };
        self.change_credential(name, CredentialChange::Create(Box::new(credential))).await?;
        Ok(IssuedCredential { credential: self.get(name).await?, secret: secret.expose() })
    }

    /// Replaces the permissions of a credential, also for its running instances.
    ///
    /// # Errors
    /// If the credential does not exist, the permissions have too many names, or the command fails.
    pub async fn set_permissions(
        self,
        name: &CredentialName,
        permissions: Permissions,
    ) -> Result<CredentialInfo, FindError> {
        self.change_credential(name, CredentialChange::SetPermissions(permissions)).await?;
        self.get(name).await
    }

    /// Lets a credential expire after a lifetime that begins now, or never. Its secrets stay.
    ///
    /// # Errors
    /// If the credential does not exist, or the command fails.
    pub async fn set_expiry(
        self,
        name: &CredentialName,
        lifetime: Option<Duration>,
    ) -> Result<CredentialInfo, FindError> {
        let expiry = lifetime.map(|lifetime| Expiry::after(self.node.wall_ms(), millis(lifetime)));
        self.change_credential(name, CredentialChange::SetExpiry(expiry)).await?;
        self.get(name).await
    }

    /// Gives a credential a new secret, and its whole lifetime again. The replaced secret stays valid for `keep_old`,
    /// and all earlier secrets become invalid at once.
    ///
    /// # Errors
    /// If the credential does not exist, or the command fails.
    pub async fn rotate(
        self,
        name: &CredentialName,
        keep_old: Duration,
    ) -> Result<IssuedCredential, FindError> {
        let secret = Secret::generate(name.clone());
        let verifier = secret.verifier();
        let wall_ms = self.node.wall_ms();
        let rotate = CredentialChange::Rotate { verifier, wall_ms, keep_old_ms: millis(keep_old) };
        self.change_credential(name, rotate).await?;
        Ok(IssuedCredential { credential: self.get(name).await?, secret: secret.expose() })
    }

    /// Deletes a credential, so that its instances exit and its leases and schemas end. Returns its last description.
    ///
    /// # Errors
    /// If the credential does not exist, or the command fails.
    pub async fn revoke(self, name: &CredentialName) -> Result<CredentialInfo, FindError> {
        let info = self.get(name).await?;
        self.change_credential(name, CredentialChange::Revoke).await?;
        Ok(info)
    }

    /// Commits a change of a credential. Every change leaves a line in the node's log, for audits.
    async fn change_credential(
        self,
        name: &CredentialName,
        change: CredentialChange,
    ) -> Result<(), CommandError> {
        let action = match change {
            CredentialChange::Create(_) => "create",
            CredentialChange::SetPermissions(_) => "set_permissions",
            CredentialChange::Rotate { .. } => "rotate",
            CredentialChange::Revoke => "revoke",
            CredentialChange::SetExpiry(_) => "set_expiry",
        };
        self.node.run(Command::ChangeCredential { name: name.clone(), change }).await?;
        info!(credential = name.as_str(), action, "credential changed");
        Ok(())
    }
}

fn describe(state: &StateMachine, name: &CredentialName, wall_ms: u64) -> Option<CredentialInfo> {
    let Credential { permissions, issued_ms, previous, expiry, .. } = state.credential(name)?;
    let end_ms = expiry.map_or(u64::MAX, |expiry| expiry.at_ms);
    let old_expires_ms =
        previous.map(|old| old.expires_ms.min(end_ms)).filter(|&at_ms| wall_ms < at_ms);
    Some(CredentialInfo {
        name: name.to_string(),
        permissions: permissions.clone().into(),
        issued_at: time_text(*issued_ms),
        expires_at: expiry.map(|expiry| time_text(expiry.at_ms)),
        old_secret_expires_at: old_expires_ms.map(time_text),
        instances: state
            .access()
            .instances()
            .filter(|(_, it)| it.credential.as_ref() == Some(name))
            .count() as u64,
    })
}
