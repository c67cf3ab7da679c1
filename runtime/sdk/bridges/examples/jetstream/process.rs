//! A child process that talks in lines, and is killed when it is dropped.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

const LINE_TIMEOUT: Duration = Duration::from_secs(300);
/// The unit of CPU time in `/proc`, on all architectures that run tidings.
const CLOCK_TICK: Duration = Duration::from_millis(10);

pub(crate) struct Process {
    child: Child,
    lines: Receiver<String>,
}

pub(crate) struct Line(pub(crate) String);

impl Line {
    pub(crate) fn numbers<const N: usize>(&self) -> Result<[u64; N]> {
        let numbers: Vec<u64> = self.0.split(' ').map_while(|word| word.parse().ok()).collect();
        numbers.try_into().map_err(|_| format!("expected {N} numbers: {}", self.0).into())
    }
}

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child =
            spawned.map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        let (output, (sender, lines)) = (child.stdout.take().expect("it is piped"), channel());
        thread::spawn(move || {
            BufReader::new(output)
                .lines()
                .map_while(|line| line.ok())
                .try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, lines })
    }

    pub(crate) fn next_line(&self) -> Result<Line> {
        Ok(Line(self.lines.recv_timeout(LINE_TIMEOUT)?))
    }

    pub(crate) fn ask(&mut self, question: &str) -> Result<Line> {
        writeln!(self.child.stdin.as_mut().expect("it is piped"), "{question}")?;
        self.next_line()
    }

    pub(crate) fn resident_mib(&self) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
        Ok(kib.ok_or("the process has ended")?.trim().parse::<f64>()? / 1_024.0)
    }

    /// The time in user and kernel mode: the fields 14 and 15 of proc_pid_stat(5).
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let ticks = stat.split(' ').skip(13).take(2).map(str::parse::<u32>);
        Ok(CLOCK_TICK * ticks.sum::<Result<u32, _>>()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

pub(crate) fn first_line_of_any(processes: &[Process]) -> Result<Line> {
    let deadline = Instant::now() + LINE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(line) = processes.iter().find_map(|process| process.lines.try_recv().ok()) {
            return Ok(Line(line));
        }
        thread::sleep(CLOCK_TICK);
    }
    Err("no process has answered".into())
}
