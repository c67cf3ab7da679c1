//! `tidings serve --test`: runs a temporary node for one test, which can advance its time.

#[cfg(feature = "postgres")]
mod outbox;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use serde_json::json;
use tidings::Node;
use tidings::signals::ShutdownSignal;
use tidings_actors::time::skipping_clock::SkippingClock;
#[cfg(feature = "postgres")]
use tidings_admin::NodeInternals;
use tidings_bridges::Bridges;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_config::config::{Config, OutboxConfig, Secret};
use tidings_node::lifecycle::Extensible;
use tidings_types::retention::Retention;
use tokio::sync::oneshot;

/// The time that a test node waits for its handlers when it stops. The data is deleted anyway, so no outcome is worth a
/// long wait.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The name in the database by which a test node recognises the rows of earlier tests.
const OUTBOX_NAME: &str = "tidings-serve-test";
const OUTBOX_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a node for tests. The node has the default settings, so that the settings of a real cluster cannot reach a
/// test.
pub(super) async fn run(
    context: &Context,
    port: Option<u16>,
    outbox_url: Option<&str>,
) -> Result<(), CliError> {
    let mut signal = ShutdownSignal::listen(DRAIN_TIMEOUT)?;
    let folder = tempfile::Builder::new().prefix("tidings-test-").tempdir()?;
    let mut config = Config::default();
    config.node.data_dir = folder.path().to_owned();
    config.node.drain_timeout = DRAIN_TIMEOUT;
    config.http.port = port.unwrap_or(0);
    config.instances.listen = Some(SocketAddr::new(config.http.address, 0));
    let clock_file = tempfile::Builder::new().prefix("tidings-clock-").tempfile()?;
    let clock = Arc::new(SkippingClock::open(clock_file.path())?);
    if let Some(url) = outbox_url.map(Secret::new) {
        let outbox =
            OutboxConfig { url, poll_interval: OUTBOX_POLL_INTERVAL, ..OutboxConfig::default() };
        config.outboxes.insert(OUTBOX_NAME.to_owned(), outbox);
    }
    #[cfg(feature = "postgres")]
    let outbox = match outbox_url {
        Some(url) => Some(outbox::TestOutbox::open(url).await?),
        None => None,
    };
    let node = Node::with(config).bridges().map_err(process::not_started)?.extend(|options| {
        options.test_clock = Some(clock);
        // A test that has skipped a month still wants to read all its events.
        options.retention = Retention::FOREVER;
        Ok(())
    });
    let (running, _) = process::start(node).await?;
    #[cfg(feature = "postgres")]
    if let Some(outbox) = outbox {
        running.handle().set_test_source(Box::new(outbox));
    }
    let connect = running.instances_addr();
    let ready = json!({"url": running.url(), "connect": connect, "clock": clock_file.path()});
    context.output.json_line(&ready)?;
    tokio::select! {
        () = signal.wait() => {}
        () = end_of_input() => {}
    }
    running.stop().await;
    Ok(())
}

/// The standard input also ends if the test is killed. Tokio's own reader would keep the process from ending
/// after a signal.
async fn end_of_input() {
    let (ended, has_ended) = oneshot::channel();
    thread::spawn(move || ended.send(io::copy(&mut io::stdin(), &mut io::sink())));
    // An input that cannot be read has ended, too.
    let _ = has_ended.await;
}
