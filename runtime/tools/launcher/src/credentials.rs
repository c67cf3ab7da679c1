//! Gives each service of a project a credential, and keeps its secret in a file.

use std::fs;
use std::path::Path;

use tidings_api::routes::{
    CreateCredential, RevokeCredential, RotateCredential, SetPermissions, ShowCredential,
};
use tidings_api::{NewCredential, RotateRequest};
use tidings_client::{ClientError, NodeClient};
use tidings_types::name::CredentialName;

use crate::error::LaunchError;
use crate::files::{make_private_dir, removed, write_private_file};
use crate::project::ProjectService;

/// The settings of an existing credential that [`provide`] has replaced.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replaced {
    pub permissions: bool,
    pub secret: bool,
}

/// Creates the credential of a service, or gives it the permissions of the project file. Afterwards,
/// `file` has its secret, with mode 0600. If the file was lost, the credential is rotated.
///
/// # Errors
/// [`LaunchError::Client`] if the cluster does not answer or refuses, and [`LaunchError::File`].
pub async fn provide(
    client: &NodeClient,
    service: &ProjectService,
    file: &Path,
) -> Result<Replaced, LaunchError> {
    let name = &service.name;
    let permissions = &service.permissions;
    // The secret of an earlier credential must go first. If the response with the new secret is lost, only the missing
    // file tells the next try to rotate.
    if file.exists() && !exists(client, name).await? {
        removed(file, fs::remove_file(file))?;
    }
    let mut replaced = Replaced::default();
    let new = NewCredential::new(name, permissions);
    let issued = match client.call(CreateCredential::request(&new)).await {
        Err(ClientError::Refused(problem)) if problem.status == 409 => {
            replaced.permissions =
                client.call(ShowCredential::request(name.as_str())).await?.permissions
                    != permissions.clone().into();
            if replaced.permissions {
                client
                    .call(SetPermissions::request(name.as_str(), &permissions.clone().into()))
                    .await?;
            }
            replaced.secret = !file.exists();
            if !replaced.secret {
                return Ok(replaced);
            }
            let terms = RotateRequest { keep_old_ms: 0 };
            client.call(RotateCredential::request(name.as_str(), &terms)).await?
        }
        issued => issued?,
    };
    file.parent().map_or(Ok(()), make_private_dir)?;
    write_private_file(file, &issued.secret).map(|()| replaced)
}

async fn exists(client: &NodeClient, name: &CredentialName) -> Result<bool, ClientError> {
    match client.call(ShowCredential::request(name.as_str())).await {
        Err(ClientError::Refused(problem)) if problem.status == 404 => Ok(false),
        shown => shown.map(|_| true),
    }
}

/// Revokes a credential if it exists, and deletes the file with its secret.
pub(crate) async fn withdraw(
    client: &NodeClient,
    name: &CredentialName,
    file: &Path,
) -> Result<(), LaunchError> {
    match client.call(RevokeCredential::request(name.as_str())).await {
        Err(ClientError::Refused(problem)) if problem.status == 404 => {}
        revoked => drop(revoked?),
    }
    removed(file, fs::remove_file(file))
}
