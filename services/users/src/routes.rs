//! HTTP routes: sign up, and look up a user.

use std::time::Duration;

use thiserror::Error;
use tidings::axum::extract::{Path, State};
use tidings::axum::http::StatusCode;
use tidings::axum::response::{IntoResponse, Response};
use tidings::axum::routing::{get, post};
use tidings::axum::{Json, Router};
use tidings::prelude::{Deserialize, PublishError, Publisher, Serialize, Uuid};

use crate::address::{self, BadAddress};
use crate::directory::{Directory, User};
use crate::event::UserSignedUp;

/// How long a lookup waits for an unknown user, who may have just signed up.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);
const NAME_CHARS_MAX: usize = 200;

#[derive(Clone, Debug)]
struct Web {
    publisher: Publisher,
    directory: Directory,
}

/// Returns the routes of the service.
pub fn routes(publisher: Publisher, directory: Directory) -> Router {
    Router::new()
        .route("/users", post(sign_up))
        .route("/users/{user_id}", get(show))
        .with_state(Web { publisher, directory })
}

#[derive(Debug, Deserialize)]
struct SignUp {
    email: String,
    #[serde(default)]
    name: String,
}

#[derive(Debug, Serialize)]
struct SignedUp {
    user_id: String,
}

/// Signs a user up. 201: the sign-up is stored. 4xx, 429 and 503: it is not stored. 504: the outcome is unknown.
async fn sign_up(
    State(web): State<Web>,
    Json(SignUp { email, name }): Json<SignUp>,
) -> Result<(StatusCode, Json<SignedUp>), WebError> {
    address::check(&email)?;
    if name.chars().count() > NAME_CHARS_MAX {
        return Err(WebError::NameTooLong);
    }
    let user_id = Uuid::now_v7().to_string();
    web.publisher.publish(&UserSignedUp { user_id: user_id.clone(), email, name }).await?;
    Ok((StatusCode::CREATED, Json(SignedUp { user_id })))
}

async fn show(State(web): State<Web>, Path(user_id): Path<String>) -> Result<Json<User>, WebError> {
    let found = web.directory.wait_for(&user_id, FIND_TIMEOUT).await?;
    found.map(Json).ok_or(WebError::NoSuchUser { user_id })
}

/// Why a request failed.
#[derive(Debug, Error)]
enum WebError {
    #[error(transparent)]
    Address(#[from] BadAddress),
    #[error("name has more than {NAME_CHARS_MAX} characters")]
    NameTooLong,
    #[error("user {user_id} does not exist")]
    NoSuchUser { user_id: String },
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Directory(#[from] tidings::projection::Error),
}

/// The node turns plain text into problem+json. A [`PublishError`] has its own response.
impl IntoResponse for WebError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Publish(error) => return error.into_response(),
            Self::Address(_) | Self::NameTooLong => StatusCode::UNPROCESSABLE_ENTITY,
            Self::NoSuchUser { .. } => StatusCode::NOT_FOUND,
            Self::Directory(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.to_string()).into_response()
    }
}
