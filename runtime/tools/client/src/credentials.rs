//! The requests for credentials and service instances. They need the operator's token.

use std::time::Duration;

use serde_json::json;
use tidings_api::{CredentialInfo, InstanceInfo, IssuedCredential};
use tidings_types::credential::Permissions;
use tidings_types::name::CredentialName;
use tidings_types::seam::millis;

use crate::connection::JSON;
use crate::error::ClientError;
use crate::node_client::NodeClient;

impl NodeClient {
    /// All credentials, without their secrets.
    pub async fn credentials(&self) -> Result<Vec<CredentialInfo>, ClientError> {
        self.get("/v1/credentials").await
    }

    /// One credential. It is refused with 404 if it does not exist.
    pub async fn credential(&self, name: &CredentialName) -> Result<CredentialInfo, ClientError> {
        self.get(&format!("/v1/credentials/{name}")).await
    }

    /// Creates a credential, and returns its secret. It is refused with 409 if the credential exists.
    pub async fn create_credential(
        &self,
        name: &CredentialName,
        Permissions { consume, publish, publish_rate }: &Permissions,
    ) -> Result<IssuedCredential, ClientError> {
        let body = json!({"name": name, "consume": consume, "publish": publish, "publish_rate": publish_rate});
        self.post("/v1/credentials", JSON, body.to_string()).await
    }

    /// Replaces the permissions of a credential, also for its running instances.
    pub async fn set_permissions(
        &self,
        name: &CredentialName,
        permissions: &Permissions,
    ) -> Result<CredentialInfo, ClientError> {
        let path = format!("/v1/credentials/{name}/permissions");
        self.put(&path, JSON, json!(permissions).to_string()).await
    }

    /// Gives a credential a new secret. The replaced secret stays valid for `keep_old`.
    pub async fn rotate_credential(
        &self,
        name: &CredentialName,
        keep_old: Duration,
    ) -> Result<IssuedCredential, ClientError> {
        let body = json!({"keep_old_ms": millis(keep_old)});
        self.post(&format!("/v1/credentials/{name}/rotate"), JSON, body.to_string()).await
    }

    /// Deletes a credential, so that its instances exit. Returns its last description.
    pub async fn revoke_credential(
        &self,
        name: &CredentialName,
    ) -> Result<CredentialInfo, ClientError> {
        self.delete(&format!("/v1/credentials/{name}")).await
    }

    /// The open instances, by id.
    pub async fn instances(&self) -> Result<Vec<InstanceInfo>, ClientError> {
        self.get("/v1/instances").await
    }
}
