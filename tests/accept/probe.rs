//! Continuously checks that a node is alive, ready and readable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tidings_client::Connection;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::Failed;

const PATHS: [&str; 3] = ["/livez", "/readyz", "/v1/topics/users/events?from=0&limit=5"];
const INTERVAL: Duration = Duration::from_millis(25);
/// Longest response time: probes must not wait for the disk.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Results of the probes.
pub(crate) struct Seen {
    pub(crate) line: String,
    pub(crate) holds: bool,
}

struct OfPath {
    n_asked: u32,
    n_bad: u32,
    slowest: Duration,
}

/// Probes that run until they are stopped.
pub(crate) struct Probes {
    is_over: Arc<AtomicBool>,
    clients: Vec<JoinHandle<OfPath>>,
}

impl Probes {
    pub(crate) fn start(port: u16) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let client = |path| {
            let probe = probe(port, path, Arc::clone(&is_over));
            tokio::runtime::Handle::current().spawn(probe)
        };
        let clients = PATHS.into_iter().map(client).collect();
        Self { is_over, clients }
    }

    pub(crate) async fn stop(self) -> Result<Seen, Failed> {
        self.is_over.store(true, Ordering::Relaxed);
        let (mut words, mut holds) = (Vec::new(), true);
        for (name, client) in ["livez", "readyz", "reads"].into_iter().zip(self.clients) {
            let OfPath { n_asked, n_bad, slowest } = client.await?;
            holds &= n_bad == 0 && n_asked > 0 && slowest < TIMEOUT;
            words.push(format!("{name}={}/{n_asked} slowest={slowest:.0?}", n_asked - n_bad));
        }
        Ok(Seen { line: words.join(" "), holds })
    }
}

async fn probe(port: u16, path: &'static str, is_over: Arc<AtomicBool>) -> OfPath {
    let mut client = Connection::local(port);
    let mut seen = OfPath { n_asked: 0, n_bad: 0, slowest: Duration::ZERO };
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        let answer = client.get(path).await;
        seen.n_asked += 1;
        seen.n_bad += u32::from(!answer.is_ok_and(|answer| answer.status == 200));
        seen.slowest = seen.slowest.max(began.elapsed());
        sleep(INTERVAL).await;
    }
    seen
}
