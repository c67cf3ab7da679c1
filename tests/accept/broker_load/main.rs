//! Fills a broker, and checks the output of bridges. For `tests/accept/brokers.rs`.
//!
//! ```text
//! broker-load fill URL PLACE N      publishes N numbered messages with 500 keys
//! broker-load fill URL PLACE N S    the same, spread over S seconds
//! broker-load write URL PLACE N     the same as fill, with the headers that a bridge writes
//! broker-load check URL PLACE N     reads them all, and prints what is missing, repeated or out of order
//! broker-load large URL PLACE N     publishes N messages that are too large for an event
//! broker-load speed URL PLACE N     how fast the client alone reads them, and acknowledges each (Kafka: no commits)
//! broker-load put URL PLACE P K M…  publishes the payloads M with the key K to partition P (not RabbitMQ)
//! broker-load delete URL PLACE 0    deletes the place (not RabbitMQ)
//! broker-load properties SCHEME     prints whether the broker replays and deduplicates, as 0 or 1
//! ```
//!
//! PLACE is a stream of NATS, a topic of Kafka, or an exchange of RabbitMQ with a queue of this name.

#![expect(clippy::print_stdout, reason = "its output is for a test")]

#[cfg(feature = "kafka")]
mod kafka;

#[cfg(feature = "nats")]
mod nats;

#[cfg(feature = "rabbitmq")]
mod rabbitmq;

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use tidings_bridges::BrokerProperties;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const N_KEYS: u64 = 500;
const WINDOW: u64 = 1_000;
const PAYLOAD_BYTES: usize = 256;
/// These headers are as long as the headers that a bridge writes. A server can need more time for
/// them than for the payload.
const HEADERS: [(&str, &str); 7] = [
    ("ce_specversion", "1.0"),
    ("ce_id", "01jfs6y3q8m2k7c4"),
    ("ce_type", "orders.placed.v1"),
    ("ce_source", "orders"),
    ("ce_time", "2026-01-31T12:00:00.000Z"),
    ("ce_partitionkey", "k100"),
    ("ce_datacontenttype", "application/json"),
];
/// The program expects no more messages after a silence of this length.
#[cfg(any(feature = "nats", feature = "rabbitmq"))]
const SILENCE: Duration = Duration::from_secs(3);

/// The broker's own client, used as its documentation advises.
trait Client: Sized {
    async fn connect(url: &str) -> Result<Self>;

    async fn create(&self, place: &str) -> Result<()>;

    async fn delete(&self, _place: &str) -> Result<()> {
        Err("only streams and topics can be deleted".into())
    }

    /// Returns when all messages, with their keys, are confirmed. The place `NAME.3` is partition 3 of `NAME`.
    async fn publish(
        &self,
        place: &str,
        messages: Vec<(String, Vec<u8>)>,
        headers: &[(&str, &str)],
    ) -> Result<()>;

    /// Reads from the start, and acknowledges each message, until there are no more or `n` are read.
    async fn read(&self, place: &str, n: u64, each: impl FnMut(&str, &[u8]) + Send) -> Result<()>;
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let ["properties", scheme] = args[..] {
        let properties = BrokerProperties::of(scheme).ok_or("unknown URL scheme")?;
        println!("{} {}", u8::from(properties.replay), u8::from(properties.deduplication));
        return Ok(());
    }
    let [command, url, place, n_messages, ref rest @ ..] = args[..] else {
        return Err(
            "usage: broker-load fill|write|large|check|speed|put|delete URL PLACE N [S]".into()
        );
    };
    let n_messages = n_messages.parse()?;
    match url.split("://").next() {
        #[cfg(feature = "kafka")]
        Some("kafka") => run::<kafka::Kafka>(command, url, place, n_messages, rest).await,
        #[cfg(feature = "nats")]
        Some("nats") => run::<nats::Nats>(command, url, place, n_messages, rest).await,
        #[cfg(feature = "rabbitmq")]
        Some("amqp") => run::<rabbitmq::RabbitMq>(command, url, place, n_messages, rest).await,
        _ => Err(format!("{url}: this broker was not built").into()),
    }
}

async fn run<C: Client>(
    command: &str,
    url: &str,
    place: &str,
    n_messages: u64,
    rest: &[&str],
) -> Result<()> {
    let client = C::connect(url).await?;
    let time = || rest.first().unwrap_or(&"0").parse::<u64>().map(Duration::from_secs);
    match command {
        "fill" => fill(&client, place, n_messages, &[], time()?).await,
        "write" => fill(&client, place, n_messages, &HEADERS, time()?).await,
        "large" => {
            let large = |n| (format!("large{n}"), vec![b'x'; 1 << 20]);
            client.publish(place, (0..n_messages).map(large).collect(), &[]).await
        }
        "put" => {
            let (key, payloads) = rest.split_first().ok_or("the key is missing")?;
            let messages = payloads.iter().map(|it| ((*key).to_owned(), it.as_bytes().to_vec()));
            client.publish(&format!("{place}.{n_messages}"), messages.collect(), &[]).await
        }
        "delete" => client.delete(place).await,
        "check" => check(&client, place, n_messages).await,
        "speed" => {
            let mut began = None;
            client
                .read(place, n_messages, |_, _| _ = began.get_or_insert_with(Instant::now))
                .await?;
            print_speed(n_messages, began.ok_or("there are no messages")?);
            Ok(())
        }
        _ => Err(format!("there is no command {command}").into()),
    }
}

fn print_speed(n_messages: u64, began: Instant) {
    println!("{{\"per_s\":{:.0}}}", n_messages as f64 / began.elapsed().as_secs_f64());
}

/// The messages of a key are numbered from 0.
async fn fill(
    client: &impl Client,
    place: &str,
    n_messages: u64,
    headers: &[(&str, &str)],
    time: Duration,
) -> Result<()> {
    client.create(place).await?;
    let began = Instant::now();
    let message =
        |n| (format!("k{}", n % N_KEYS), format!("{:0>PAYLOAD_BYTES$}", n / N_KEYS).into_bytes());
    for start in (0..n_messages).step_by(usize::try_from(WINDOW)?) {
        tokio::time::sleep_until((began + time.mul_f64(start as f64 / n_messages as f64)).into())
            .await;
        let window = start..n_messages.min(start + WINDOW);
        client.publish(place, window.map(message).collect(), headers).await?;
    }
    print_speed(n_messages, began);
    Ok(())
}

async fn check(client: &impl Client, place: &str, n_messages: u64) -> Result<()> {
    let mut next_of: HashMap<String, u64> = HashMap::new();
    let mut seen = HashSet::new();
    let mut read = 0;
    let mut out_of_order = 0;
    let mut repeated = 0;
    let each = |key: &str, payload: &[u8]| {
        let number: u64 = str::from_utf8(payload).expect("digits").parse().expect("a number");
        let next = next_of.entry(key.to_owned()).or_default();
        out_of_order += u64::from(number > *next);
        repeated += u64::from(!seen.insert((key.to_owned(), number)));
        *next = (*next).max(number + 1);
        read += 1;
    };
    client.read(place, u64::MAX, each).await?;
    let missing = n_messages - seen.len() as u64;
    println!(
        "{{\"read\":{read},\"missing\":{missing},\"out_of_order\":{out_of_order},\"repeated\":{repeated}}}"
    );
    Ok(())
}
