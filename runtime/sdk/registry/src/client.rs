//! Fetches schemas from a registry with Confluent's API, and decodes records with them.

pub(crate) mod settings;

mod cache;

mod fetch;

mod http;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::client::cache::{Cache, Part, SchemaKey};
use crate::client::http::Http;
use crate::client::settings::Settings;
use crate::decoded::{Decoded, Options};
use crate::error::{Error, InvalidSettings, Undecodable};
use crate::frame::Framed;
use crate::schema::Schema;

/// How long a server of the registry gets to learn of a schema that was just registered at another.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// The shortest time between two such pauses, so that many records with wrong ids do not hold up the others.
const PAUSE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A client of one registry.
pub struct Registry {
    http: Http,
    topic: Option<String>,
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
        Ok(Self {
            http,
            topic: settings.topic,
            options: settings.options,
            state: Mutex::new(state),
        })
    }

    /// Decodes a value. It waits only if the schema is not cached, and it is cancel-safe.
    ///
    /// # Errors
    /// See [`Error`] for what the caller must do.
    pub async fn decode(&self, record: Framed<'_>) -> Result<Decoded, Error> {
        Ok(self.schema((record.id, Part::Value)).await?.decode(record, &self.options)?)
    }

    /// As [`Self::decode`], for a key.
    ///
    /// # Errors
    /// See [`Error`] for what the caller must do.
    pub async fn decode_key(&self, record: Framed<'_>) -> Result<Decoded, Error> {
        Ok(self.schema((record.id, Part::Key)).await?.decode(record, &self.options)?)
    }

    /// A schema, from the cache if possible. [`Error::Undecodable`] means that the registry works, and that the schema
    /// is missing or invalid.
    async fn schema(&self, key: SchemaKey) -> Result<Arc<Schema>, Error> {
        if let Some(answer) = self.state().cache.get(key, Instant::now) {
            return Ok(answer?);
        }
        // The box keeps the future small for the many records that find their schema above.
        let answer = match Box::pin(self.load(key)).await {
            Ok(schema) => Ok(Arc::new(schema)),
            Err(Error::Undecodable(failure)) => Err(failure),
            Err(unavailable @ Error::Unavailable(_)) => return Err(unavailable),
        };
        self.state().cache.insert(key, answer.clone(), Instant::now());
        Ok(answer?)
    }

    async fn load(&self, (id, part): SchemaKey) -> Result<Schema, Error> {
        let suffix = match part {
            Part::Key => "key",
            Part::Value => "value",
        };
        let subject = self.topic.as_ref().map(|topic| format!("{topic}-{suffix}"));
        let subject = subject.as_deref();
        let mut source = fetch::source(&self.http, id, subject).await?;
        if source.is_none() && self.may_pause() {
            sleep(CATCH_UP_TIME).await;
            self.state().paused_at = Some(Instant::now());
            source = fetch::source(&self.http, id, subject).await?;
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
