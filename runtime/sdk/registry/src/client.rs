//! Fetches schemas from a registry with Confluent's API, and decodes records with them.

pub(crate) mod settings;

mod cache;

mod fetch;

mod http;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::client::cache::Cache;
use crate::client::http::Http;
use crate::client::settings::Settings;
use crate::decoded::{Decoded, Options};
use crate::error::{Error, InvalidSettings, Undecodable};
use crate::frame::{Framed, SchemaId};
use crate::schema::Schema;

/// How long a server of the registry gets to learn of a schema that was just registered at another.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// The shortest time between two such pauses, so that many records with wrong ids do not hold up the others.
const PAUSE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A client of one registry.
pub struct Registry {
    http: Http,
    options: Options,
    state: Mutex<State>,
}

struct State {
    cache: Cache,
    paused_at: Option<Instant>,
}

impl Registry {
    /// Makes a client, and sends no request yet.
    ///
    /// # Errors
    /// The URL, the credentials or the certificates are malformed.
    pub fn new(settings: Settings) -> Result<Self, InvalidSettings> {
        let state = State { cache: Cache::new(settings.cache_bytes_max), paused_at: None };
        let http = Http::new(&settings)?;
        Ok(Self { http, options: settings.options, state: Mutex::new(state) })
    }

    /// Decodes a key or a value. It waits only if the schema is not cached, and it is cancel-safe.
    ///
    /// # Errors
    /// See [`Error`] for what the caller must do.
    pub async fn decode(&self, record: Framed<'_>) -> Result<Decoded, Error> {
        Ok(self.schema(record.id).await?.decode(record, &self.options)?)
    }

    /// The schema with this id, from the cache if possible.
    ///
    /// # Errors
    /// [`Error::Undecodable`] means that the registry works, and that the schema is missing or invalid.
    pub async fn schema(&self, id: SchemaId) -> Result<Arc<Schema>, Error> {
        if let Some(answer) = self.state().cache.get(id, Instant::now) {
            return Ok(answer?);
        }
        // The box keeps the future small for the many records that find their schema above.
        let answer = match Box::pin(self.load(id)).await {
            Ok(schema) => Ok(Arc::new(schema)),
            Err(Error::Undecodable(failure)) => Err(failure),
            Err(unavailable @ Error::Unavailable(_)) => return Err(unavailable),
        };
        self.state().cache.insert(id, answer.clone(), Instant::now());
        Ok(answer?)
    }

    async fn load(&self, id: SchemaId) -> Result<Schema, Error> {
        let mut source = fetch::source(&self.http, id).await?;
        if source.is_none() && self.may_pause() {
            sleep(CATCH_UP_TIME).await;
            self.state().paused_at = Some(Instant::now());
            source = fetch::source(&self.http, id).await?;
        }
        let source = source.ok_or_else(|| Undecodable {
            format: None,
            id: Some(id),
            reason: "the registry does not have this schema".to_owned(),
        })?;
        Ok(Schema::compile(id, &source)?)
    }

    fn may_pause(&self) -> bool {
        self.state().paused_at.is_none_or(|at| at.elapsed() >= PAUSE_INTERVAL_MIN)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
