//! The directory of users: a projection of the sign-ups.

use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use tidings::prelude::{Batch, Deserialize, Handled, Projection, Serialize};
use tidings::projection::Error;
use tidings::redb::{self, ReadableTable, TableDefinition};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::event::UserSignedUp;

const USERS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("users");

/// A user, as shown by the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Id of the user.
    pub user_id: String,
    /// Mail address of the user.
    pub email: String,
    /// Name of the user; may be empty.
    pub name: String,
    /// Time of the sign-up, RFC 3339.
    pub signed_up_at: String,
    /// Id of the sign-up event.
    pub event_id: String,
}

/// Read model with all users by id. Cheap to clone; all clones share the file.
#[derive(Clone, Debug)]
pub struct Directory {
    projection: Projection,
    changed: watch::Sender<()>,
}

impl Directory {
    /// Uses this file, which is created if it does not exist.
    pub fn at(file: impl Into<PathBuf>) -> Self {
        Self { projection: Projection::at(file).table(USERS), changed: watch::Sender::new(()) }
    }

    /// Opens the file, so that a corrupted one is noticed before the first event.
    ///
    /// # Errors
    /// If the file cannot be used.
    pub fn open(&self) -> Result<(), Error> {
        self.projection.open()
    }

    /// Adds users, and returns once they are on disk.
    ///
    /// # Errors
    /// If the file cannot be written. Then no user is added.
    pub async fn add(&self, sign_ups: Batch<UserSignedUp>) -> Handled {
        let write = self.projection.apply(sign_ups, |tables, sign_ups| {
            let mut users = tables.open_table(USERS)?;
            for item in sign_ups {
                let signed_up_at = Timestamp::try_from(item.time())?.to_string();
                let event_id = item.event_id().to_owned();
                let UserSignedUp { user_id, email, name } = item.event;
                // The first sign-up wins, so that a repeated id cannot take over an existing user.
                if users.get(user_id.as_str())?.is_none() {
                    let user = User { user_id, email, name, signed_up_at, event_id };
                    users.insert(user.user_id.as_str(), serde_json::to_vec(&user)?.as_slice())?;
                }
            }
            Ok(())
        });
        write.await?;
        self.changed.send_replace(());
        Ok(())
    }

    /// Returns the user with this id, if the directory has it already.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn find(&self, user_id: &str) -> Result<Option<User>, Error> {
        self.projection.read(|tables| {
            let row = tables.open_table(USERS)?.get(user_id)?;
            let user = row.map(|row| serde_json::from_slice(row.value()));
            user.transpose().map_err(|error| redb::Error::Corrupted(error.to_string()))
        })
    }

    /// Waits until the directory has a user with this id. Returns `None` after `time_limit`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub async fn wait_for(
        &self,
        user_id: &str,
        time_limit: Duration,
    ) -> Result<Option<User>, Error> {
        // Subscribes before the first check, so that no change is missed in between.
        let mut changed = self.changed.subscribe();
        let found = timeout(time_limit, async {
            loop {
                // This reads one row, usually from the page cache, which is too fast to need
                // another thread.
                if let Some(user) = self.find(user_id)? {
                    return Ok(Some(user));
                }
                changed.changed().await.expect("the sender is in `self`");
            }
        });
        found.await.unwrap_or(Ok(None))
    }
}
