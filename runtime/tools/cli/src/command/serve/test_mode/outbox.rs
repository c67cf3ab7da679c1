//! The database of a test node, whose outbox the node relays and waits for.

use tidings::postgres::tokio_postgres::{Client, SimpleQueryMessage};
use tidings::postgres::{Connector, describe};
use tidings_command::error::CliError;
use tidings_node::test_mode::{SourceCheck, TestSource};
use tokio::sync::Mutex;
use tokio::time::{Duration, timeout};

use super::OUTBOX_NAME;

const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The statements that empty the outbox and the inbox. A new node would publish the whole log of earlier tests again,
/// and their inbox would hide events with fixed ids.
const FORGET_EARLIER_TESTS: &str = "
    delete from tidings.outbox; delete from tidings.outbox_log; delete from tidings.inbox;
    update tidings.relay set deleted_through = 0, clusters = '{}'";

#[derive(Debug)]
pub(super) struct TestOutbox {
    source: String,
    connector: Connector,
    client: Mutex<Option<Client>>,
}

impl TestOutbox {
    /// Prepares a database for a new test. A database that a real cluster uses is refused, and stays as it is.
    pub(super) async fn open(url: &str) -> Result<Self, CliError> {
        let refused = |reason: String| CliError::Usage {
            what: format!("--outbox: {reason}"),
            help: "name a database that only tests use, with the tables of `tidings bridge outbox-sql`",
        };
        let connector = Connector::new(url).map_err(|error| refused(error.to_string()))?;
        let outbox =
            Self { source: format!("outbox.{OUTBOX_NAME}"), connector, client: Mutex::default() };
        let relay = outbox.query("select name from tidings.relay").await.map_err(refused)?;
        let handled =
            outbox.query("select id from tidings.inbox limit 1").await.map_err(refused)?;
        // With this row, handlers can emit before the relay has connected.
        let claim = format!("insert into tidings.relay (name) values ('{OUTBOX_NAME}')");
        let preparation = match relay.as_deref() {
            None if handled.is_some() => {
                return Err(refused("its inbox has rows that no test wrote".to_owned()));
            }
            None => claim.as_str(),
            Some(OUTBOX_NAME) => FORGET_EARLIER_TESTS,
            Some(other) => {
                return Err(refused(format!("the database belongs to [outbox.{other}]")));
            }
        };
        outbox.query(preparation).await.map_err(refused)?;
        Ok(outbox)
    }

    /// Returns the first value. After an error it connects again, since a test may restart its database.
    async fn query(&self, sql: &str) -> Result<Option<String>, String> {
        let mut kept = self.client.lock().await;
        let client = match kept.take() {
            Some(client) => client,
            None => self.connector.connect().await.map_err(|error| error.to_string())?,
        };
        let answer = timeout(QUERY_TIMEOUT, client.simple_query(sql)).await;
        let answer = answer.map_err(|_| format!("no answer within {QUERY_TIMEOUT:?}"))?;
        let messages = answer.map_err(|error| describe(&error))?;
        *kept = Some(client);
        Ok(messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }
}

impl TestSource for TestOutbox {
    fn name(&self) -> &str {
        &self.source
    }

    fn check_ends_at(&self, position: u64) -> SourceCheck<'_> {
        let unpublished = format!(
            "select type from tidings.outbox
             union all select type from tidings.outbox_log where position > {position} limit 1"
        );
        Box::pin(async move {
            match self.query(&unpublished).await {
                Ok(None) => Ok(()),
                Ok(Some(kind)) => Err(format!("the outbox still has an event of the type {kind}")),
                Err(error) => Err(format!("the outbox cannot be read: {error}")),
            }
        })
    }
}
