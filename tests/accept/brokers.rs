//! Bridges and topics at a broker, with real servers of NATS, Kafka and RabbitMQ.
//!
//! `ACCEPT_BROKER` chooses the broker, and the tests of other brokers are skipped. If it is a URL, the
//! tests create streams, topics or queues there whose names begin with `tidings-test`, and the tests
//! that need to stop or configure the server are skipped.

mod route;
mod server;

mod bridges;
mod nats;
mod rabbitmq;
mod round_trip;
mod topics;
