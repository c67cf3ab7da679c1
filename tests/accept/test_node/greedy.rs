//! A service that takes and returns resources of its process on request.

#![expect(clippy::unwrap_used, reason = "no holder of a lock panics")]

use std::fs::File;
use std::sync::{Mutex, RwLock};
use std::time::Duration;

use tidings::prelude::*;
use tokio::runtime::Handle as Runtime;

/// Size of the blocking pool of the program's runtime.
pub(crate) const BLOCKING_THREADS: usize = 2;

/// `Some` while the service takes every file descriptor that becomes free.
static LEAKED: Mutex<Option<Vec<File>>> = Mutex::new(None);
/// Blocking tasks wait while this is true.
static IS_BLOCKED: RwLock<bool> = RwLock::new(false);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.v1", key = what)]
struct Order {
    what: String,
}

pub(crate) struct Greedy;

impl Service for Greedy {
    const NAME: &'static str = "greedy";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).resume_on_start().on(Self::order)
    }
}

impl Greedy {
    async fn order(&mut self, order: Order, _: &mut Cx) -> Handled {
        match order.what.as_str() {
            "leak" => {
                *LEAKED.lock().unwrap() = Some(Vec::new());
                leak();
                Runtime::current().spawn(async {
                    while leak() {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                });
            }
            "block" => {
                *IS_BLOCKED.write().unwrap() = true;
                for _ in 0..BLOCKING_THREADS {
                    tokio::task::spawn_blocking(|| {
                        while *IS_BLOCKED.read().unwrap() {
                            std::thread::park_timeout(Duration::from_millis(20));
                        }
                    });
                }
            }
            "offload" => tokio::task::spawn_blocking(|| ()).await?,
            "release" => {
                *LEAKED.lock().unwrap() = None;
                *IS_BLOCKED.write().unwrap() = false;
            }
            _ => {}
        }
        eprintln!("handled {}", order.what);
        Ok(())
    }
}

/// Takes all free descriptors. Returns `false` after the release.
fn leak() -> bool {
    let mut leaked = LEAKED.lock().unwrap();
    let Some(files) = leaked.as_mut() else { return false };
    files.extend(std::iter::from_fn(|| File::open("/dev/null").ok()));
    true
}
