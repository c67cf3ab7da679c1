//! Measures whether the machine has CPU time to spare, so that a run can tell a stall from starvation.
//!
//! A thread alternates between sleeping and a short burst of work. A sleeping thread alone would notice little,
//! because schedulers favour it. The probe sees competing processes, CPU quotas and suspended virtual machines alike.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

const INTERVAL: Duration = Duration::from_secs(1);
/// The CPU time of one burst, which spans several time slices.
const BURST: Duration = Duration::from_millis(20);
/// A burst that takes longer than this got less than a tenth of a core.
const BURST_WALL_MAX: Duration = Duration::from_millis(200);
/// A run is starved if its bursts were that slow for this part of the time.
const STARVED_PERCENT_MIN: u8 = 25;

pub(super) struct CpuProbe {
    stop: Sender<()>,
    thread: JoinHandle<u8>,
}

impl CpuProbe {
    pub(super) fn start() -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread =
            thread::Builder::new().name("cpu-probe".to_owned()).spawn(move || measure(&stopped))?;
        Ok(Self { stop, thread })
    }

    /// If the run was starved, for what percentage of its time.
    pub(super) fn finish(self) -> Option<u8> {
        drop(self.stop);
        let percent = self.thread.join().expect("the probe does not panic");
        (percent >= STARVED_PERCENT_MIN).then_some(percent)
    }
}

fn measure(stopped: &Receiver<()>) -> u8 {
    let began = Instant::now();
    let mut starved = Duration::ZERO;
    let mut round_began = began;
    while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let until = thread_cpu_time() + BURST;
        while thread_cpu_time() < until {}
        let round = round_began.elapsed();
        if round > INTERVAL + BURST_WALL_MAX {
            starved += round;
        }
        round_began += round;
    }
    (100.0 * starved.div_duration_f64(began.elapsed())) as u8
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}
