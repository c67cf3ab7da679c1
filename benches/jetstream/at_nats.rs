//! The clients of JetStream: `async-nats` over plain TCP, with pull consumers and an acknowledgement per message.

use std::time::Duration;

use async_nats::jetstream::consumer::pull::{self, MessagesErrorKind};
use async_nats::jetstream::{self, Context, stream};
use futures_util::StreamExt;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;
use tokio::time::sleep;

use crate::client::{self, Load, Meter, OUTSTANDING_MAX};
use crate::orders::Orders;

pub(crate) const STREAM: &str = "bench";
/// A new cluster needs seconds to elect its leader, and a moment until every server knows of a stream.
const ATTEMPTS: u32 = 100;

pub(crate) async fn connect(servers: &str) -> Result<Context> {
    let options = async_nats::ConnectOptions::new().retry_on_initial_connect();
    Ok(jetstream::new(options.connect(servers.split(',').collect::<Vec<_>>()).await?))
}

pub(crate) async fn create(servers: &str, num_replicas: usize) -> Result<()> {
    let mut context = connect(servers).await?;
    context.set_timeout(Duration::from_millis(500));
    let config = stream::Config { name: STREAM.to_owned(), num_replicas, ..Default::default() };
    retry(async || Ok(context.create_stream(config.clone()).await?)).await?;
    println!("ready");
    Ok(())
}

pub(crate) async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS {
        if let Ok(value) = attempt().await {
            return Ok(value);
        }
        sleep(Duration::from_millis(100)).await;
    }
    attempt().await
}

pub(crate) async fn publish(servers: &str, load: Load) -> Result<()> {
    let context = connect(servers).await?;
    retry(async || Ok(context.get_stream(STREAM).await?)).await?;
    let orders = Orders::generate();
    let submit = async |number: u32| {
        let sent_us = now_us().to_le_bytes();
        let key = load.key_of(number).to_le_bytes();
        let payload = [&sent_us[..], orders.get(number).get().as_bytes(), &key].concat();
        let ack = context.publish(STREAM, payload.into()).await?;
        Ok(async { Ok(ack.await.map(drop)?) })
    };
    client::publish(load, submit).await
}

pub(crate) async fn consume(servers: &str, group: &str, n_events: usize) -> Result<()> {
    let durable_name = Some(format!("g{group}"));
    let meter = Meter::new(n_events);
    let config = pull::Config { durable_name, max_ack_pending: 10_000, ..Default::default() };
    let context = connect(servers).await?;
    let consumer =
        retry(async || Ok(context.create_consumer_on_stream(config.clone(), STREAM).await?))
            .await?;
    let start_pulling = || consumer.stream().max_messages_per_batch(OUTSTANDING_MAX).messages();
    let mut messages = start_pulling().await?;
    println!("ready");
    while let Some(message) = messages.next().await {
        if message.as_ref().is_err_and(|it| it.kind() == MessagesErrorKind::NoResponders) {
            // This server does not know the leader of the new consumer yet, and the client would not ask again.
            sleep(Duration::from_millis(10)).await;
            messages = start_pulling().await?;
            continue;
        }
        let message = message?;
        meter.received(u64::from_le_bytes(
            *message.payload.first_chunk().ok_or("a foreign message")?,
        ));
        message.ack().await?;
    }
    Ok(())
}
