//! A child process that talks in lines, and is killed when it is dropped.

use std::io::{BufRead, BufReader, PipeWriter, Write, pipe};
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use tidings_benches::Result;
use tidings_launcher::process::NodeProcess;

const LINE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Process {
    pub(crate) child: NodeProcess,
    input: PipeWriter,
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
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let (stdin, input) = pipe()?;
        let (output, stdout) = pipe()?;
        command.stdin(stdin).stdout(stdout);
        let program = command.get_program().display().to_string();
        let child = NodeProcess::start(command).map_err(|error| format!("{program}: {error}"))?;
        let (sender, lines) = channel();
        thread::spawn(move || {
            BufReader::new(output)
                .lines()
                .map_while(|line| line.ok())
                .try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, input, lines })
    }

    pub(crate) fn next_line(&self) -> Result<Line> {
        Ok(Line(self.lines.recv_timeout(LINE_TIMEOUT)?))
    }

    pub(crate) fn ask(&mut self, question: &str) -> Result<Line> {
        writeln!(self.input, "{question}")?;
        self.next_line()
    }
}

pub(crate) fn first_line_of_any(processes: &[Process]) -> Result<Line> {
    let deadline = Instant::now() + LINE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(line) = processes.iter().find_map(|process| process.lines.try_recv().ok()) {
            return Ok(Line(line));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err("no process has answered".into())
}
