//! Bridges and topics at a broker, with real servers of NATS, Kafka and RabbitMQ.
//!
//! A test of one broker names that broker. The other tests use NATS, or the broker in `ACCEPT_BROKER`. If that
//! is a URL, they create streams, topics or queues there whose names begin with `tidings-test`. A test that
//! stops or configures its server always starts a server of its own.

mod kafka;
mod route;
mod server;

mod any_cell;
mod bank;
mod bridges;
mod cell_operations;
mod cells;
mod channels;
mod erase;
mod fixtures;
mod formats;
mod identity;
mod kafka_cluster;
mod kafka_streams;
mod launcher;
mod marketplace;
mod moves;
mod nats;
mod nats_cluster;
mod positions;
mod quick;
mod rabbitmq;
mod read_models;
mod rejections;
mod restored_cells;
mod round_trip;
mod topics;
mod upgrade;
mod workflows;
