//! RabbitMQ with quorum queues.

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind,
};
use tokio::time::timeout;

use crate::{Client, Result, SILENCE};

const PREFETCH: u16 = 2_000;
const PERSISTENT: u8 = 2;

pub(crate) struct RabbitMq {
    _connection: Connection,
    channel: Channel,
}

impl Client for RabbitMq {
    async fn connect(url: &str) -> Result<Self> {
        let connection = Connection::connect(url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
        Ok(Self { _connection: connection, channel })
    }

    async fn create(&self, place: &str) -> Result<()> {
        let none = FieldTable::default;
        let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
        self.channel.exchange_declare(place.into(), ExchangeKind::Topic, durable, none()).await?;
        let mut arguments = none();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        // The default of version 4.
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(20));
        let durable = QueueDeclareOptions { durable: true, ..Default::default() };
        self.channel.queue_declare(place.into(), durable, arguments).await?;
        let options = QueueBindOptions::default();
        Ok(self.channel.queue_bind(place.into(), place.into(), "#".into(), options, none()).await?)
    }

    async fn publish(
        &self,
        place: &str,
        messages: Vec<(String, Vec<u8>)>,
        headers: &[(&str, &str)],
    ) -> Result<()> {
        let mut sent = Vec::with_capacity(messages.len());
        for (key, payload) in messages {
            let mut table = FieldTable::default();
            for (name, value) in headers {
                table.insert((*name).into(), AMQPValue::LongString((*value).into()));
            }
            let properties =
                BasicProperties::default().with_delivery_mode(PERSISTENT).with_headers(table);
            let options = BasicPublishOptions { mandatory: true, ..Default::default() };
            let exchange = place.into();
            let key = key.into();
            sent.push(
                self.channel.basic_publish(exchange, key, options, &payload, properties).await?,
            );
        }
        for confirmation in sent {
            if confirmation.await? != Confirmation::Ack(None) {
                return Err("a message was not stored".into());
            }
        }
        Ok(())
    }

    async fn read(
        &self,
        place: &str,
        n: u64,
        mut each: impl FnMut(&str, &[u8]) + Send,
    ) -> Result<()> {
        let options = BasicConsumeOptions::default();
        let none = FieldTable::default();
        let mut messages =
            self.channel.basic_consume(place.into(), "".into(), options, none).await?;
        for _ in 0..n {
            let Ok(Some(message)) = timeout(SILENCE, messages.next()).await else { break };
            let message = message?;
            each(message.routing_key.as_str(), &message.data);
            message.ack(BasicAckOptions::default()).await?;
        }
        Ok(())
    }
}
