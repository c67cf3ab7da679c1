//! NATS JetStream.

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, Context, stream};
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{Client, Result, SILENCE};

pub(crate) struct Nats(Context);

impl Client for Nats {
    async fn connect(url: &str) -> Result<Self> {
        Ok(Self(jetstream::new(async_nats::connect(url).await?)))
    }

    async fn create(&self, place: &str) -> Result<()> {
        let subjects = vec![format!("{place}.>")];
        let config = stream::Config { name: place.to_owned(), subjects, ..Default::default() };
        self.0.get_or_create_stream(config).await?;
        Ok(())
    }

    async fn delete(&self, place: &str) -> Result<()> {
        self.0.delete_stream(place).await?;
        Ok(())
    }

    async fn publish(
        &self,
        place: &str,
        messages: Vec<(String, Vec<u8>)>,
        headers: &[(&str, &str)],
    ) -> Result<()> {
        let mut sent = Vec::with_capacity(messages.len());
        for (key, payload) in messages {
            let message = PublishMessage::build().payload(payload.into());
            let message = headers.iter().fold(message, |it, &(name, value)| it.header(name, value));
            sent.push(self.0.send_publish(format!("{place}.{key}"), message).await?);
        }
        for confirmed in join_all(sent.into_iter().map(IntoFuture::into_future)).await {
            confirmed?;
        }
        Ok(())
    }

    async fn read(
        &self,
        place: &str,
        n: u64,
        mut each: impl FnMut(&str, &[u8]) + Send,
    ) -> Result<()> {
        let config = pull::Config { max_ack_pending: 10_000, ..pull::Config::default() };
        let consumer: PullConsumer =
            self.0.get_stream(place).await?.create_consumer(config).await?;
        let mut messages = consumer.stream().max_messages_per_batch(2_000).messages().await?;
        for _ in 0..n {
            let Ok(Some(message)) = timeout(SILENCE, messages.next()).await else { break };
            let message = message?;
            each(message.subject.rsplit('.').next().unwrap_or_default(), &message.payload);
            message.ack().await?;
        }
        Ok(())
    }
}
