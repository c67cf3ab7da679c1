//! Gives each service of a project a credential, and keeps its secret in a file.

use std::path::Path;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::connection::JSON;
use crate::error::ClientError;
use crate::launcher::error::LaunchError;
use crate::launcher::files::{make_private_dir, write_private_file};
use crate::launcher::project::ProjectService;
use crate::node_client::NodeClient;

#[derive(Deserialize)]
struct Issued {
    secret: String,
}

/// Creates the credential of a service, or gives it the permissions of the project file. Afterwards,
/// `file` has its secret, with mode 0600.
///
/// # Errors
/// [`LaunchError::Client`] if the cluster does not answer or refuses, and [`LaunchError::File`].
pub async fn provide(
    client: &NodeClient,
    service: &ProjectService,
    file: &Path,
) -> Result<(), LaunchError> {
    let (name, permissions) = (&service.name, &service.permissions);
    let new = json!({"name": name, "consume": permissions.consume, "publish": permissions.publish});
    let issued: Issued = match client.post("/v1/credentials", JSON, new.to_string()).await {
        Err(ClientError::Refused(problem)) if problem.status == 409 => {
            let path = format!("/v1/credentials/{name}/permissions");
            let _: IgnoredAny = client.put(&path, JSON, json!(permissions).to_string()).await?;
            if file.exists() {
                return Ok(());
            }
            let path = format!("/v1/credentials/{name}/rotate");
            client.post(&path, JSON, json!({"keep_old_ms": 0}).to_string()).await?
        }
        issued => issued?,
    };
    file.parent().map_or(Ok(()), make_private_dir)?;
    write_private_file(file, &issued.secret)
}
