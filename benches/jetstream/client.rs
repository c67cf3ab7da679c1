//! The work that the clients of both systems share: pacing publishes, and timing events.

use std::collections::VecDeque;
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Duration;
use std::{fmt, io};

use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

pub(crate) const OUTSTANDING_MAX: usize = 1_000;

#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) n_keys: u32,
    pub(crate) n_events: u32,
    /// `None`: as fast as acknowledgements come.
    pub(crate) per_second: Option<u32>,
}

impl Load {
    /// The keys take turns, in a scattered order: the factor is a prime number.
    pub(crate) fn key_of(self, number: u32) -> u32 {
        (u64::from(number) * 2_654_435_761 % u64::from(self.n_keys)) as u32
    }

    /// Events per second, if all events took from the first to the second of these times.
    pub(crate) fn rate_between(self, began_us: u64, ended_us: u64) -> f64 {
        f64::from(self.n_events) * 1e6 / (ended_us - began_us) as f64
    }
}

/// `KEYS:EVENTS`, or `KEYS:EVENTS@RATE`.
impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.n_keys, self.n_events)?;
        self.per_second.map_or(Ok(()), |rate| write!(f, "@{rate}"))
    }
}

impl FromStr for Load {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (n_keys, text) = text.split_once(':').unwrap_or_default();
        let (n_events, rate) =
            text.split_once('@').map_or((text, None), |(n, rate)| (n, Some(rate)));
        Ok(Self {
            n_keys: n_keys.parse()?,
            n_events: n_events.parse()?,
            per_second: rate.map(str::parse).transpose()?,
        })
    }
}

/// The next line of the process that has started this one; empty at its end.
pub(crate) async fn next_question() -> Result<String> {
    let line = spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
    Ok(line.unwrap_or_default())
}

/// Waits for the start, submits the numbered events, and prints when the first was sent and the last
/// acknowledged.
pub(crate) async fn publish<Ack: Future<Output = Result<()>>>(
    load: Load,
    submit: impl AsyncFn(u32) -> Result<Ack>,
) -> Result<()> {
    println!("ready");
    next_question().await?;
    let began = Instant::now();
    let began_us = now_us();
    let mut outstanding = VecDeque::new();
    for number in 0..load.n_events {
        if let Some(rate) = load.per_second {
            sleep_until(began + Duration::from_secs(number.into()) / rate).await;
        }
        if outstanding.len() >= OUTSTANDING_MAX
            && let Some(oldest) = outstanding.pop_front()
        {
            oldest.await?;
        }
        outstanding.push_back(submit(number).await?);
    }
    for ack in outstanding {
        ack.await?;
    }
    println!("{began_us} {}", now_us());
    Ok(())
}

/// The latencies of the events that a consumer has received.
pub(crate) struct Meter {
    n_expected: usize,
    latencies_us: Mutex<Vec<u64>>,
}

impl Meter {
    pub(crate) const fn new(n_expected: usize) -> Self {
        Self { n_expected, latencies_us: Mutex::new(Vec::new()) }
    }

    /// With the last event, it prints the time and the 99th percentile.
    pub(crate) fn received(&self, sent_us: u64) {
        let now_us = now_us();
        let mut latencies = self.latencies_us.lock().expect("nothing panics here");
        latencies.push(now_us.saturating_sub(sent_us));
        if latencies.len() == self.n_expected {
            println!("{now_us} {}", latencies.select_nth_unstable(self.n_expected * 99 / 100).1);
        }
    }
}
