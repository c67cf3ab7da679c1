//! The thread that writes the log, and a second thread for maintenance tasks.
//!
//! ```text
//!   submit ──WriteJob──▶ writer thread ──MaintenanceTask──▶ maintenance thread
//!                           │  ▲ └──Persisted──▶ on_persisted        │
//!                           │  └─────────MaintenanceResult───────────┘
//! ```
//!
//! A batch contains all jobs that arrived during the previous fdatasync. So there is no added delay
//! at low load, and group commit under high load. Plain threads are used because file APIs of async
//! runtimes may hide a failed write, and because a busy runtime must not delay the disk. The queue
//! is unbounded; the replica limits the bytes of uncommitted proposals.
//!
//! A failed write or fdatasync aborts the process. The kernel may mark pages as clean that it could
//! not write, so a successful retry would prove nothing.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidings_types::limits::MARK_AFTER_IDLE;

use crate::block::DiskSpace;
use crate::error::WriteError;
use crate::fill_throttle::FillThrottle;
use crate::maintenance::{MaintenanceResult, MaintenanceTask};
use crate::shared::Shared;
use crate::write_job::{Persisted, WriteJob};
use crate::writer::Writer;

/// Delay before maintenance is retried on a full disk.
const FULL_RETRY: Duration = Duration::from_secs(1);
/// How often an idle log reads the free space of its disk.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) type OnPersisted = Box<dyn Fn(Persisted) + Send>;
pub(crate) type OnFatal = Box<dyn FnOnce(&WriteError) + Send>;

enum Message {
    Job(WriteJob),
    Done(MaintenanceResult),
    Failed(WriteError),
    Stop,
}

/// Starts the writer and maintenance threads.
#[derive(Debug)]
pub struct WriterThread;

impl WriterThread {
    /// Starts both threads. `on_persisted` runs on the writer thread and must not block.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn spawn(
        writer: Writer,
        on_persisted: Box<dyn Fn(Persisted) + Send>,
    ) -> io::Result<WriterHandle> {
        spawn(writer, on_persisted, Box::new(abort))
    }
}

fn abort(error: &WriteError) {
    tracing::error!(%error, "log writer failed; aborting the process");
    std::process::abort();
}

/// Turns a panic into an error. Without its log threads a node would keep running, and never acknowledge anything
/// again.
fn fail_on_panic<T>(work: impl FnOnce() -> Result<T, WriteError>) -> Result<T, WriteError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(WriteError::Panicked))
}

pub(crate) fn spawn(
    mut writer: Writer,
    on_persisted: OnPersisted,
    on_fatal: OnFatal,
) -> io::Result<WriterHandle> {
    let (sender, messages) = channel();
    let (tasks, task_queue) = channel::<MaintenanceTask>();
    let shared = writer.shared().clone();
    let results = sender.clone();
    let maintenance_thread = Builder::new().name("tidings-maint".to_owned()).spawn(move || {
        while let Some(task) = next_task(&task_queue, &shared) {
            let run = || task.run(&shared, &FillThrottle::background(&shared.gauge));
            let message = match fail_on_panic(run) {
                Ok(done) => Message::Done(done),
                Err(error) => Message::Failed(error),
            };
            if results.send(message).is_err() {
                return;
            }
        }
    })?;
    let thread = Builder::new().name("tidings-log".to_owned()).spawn(move || {
        let jobs = VecDeque::new();
        let retry_at = None;
        let is_stopping = false;
        let mut queue = Queue { messages, jobs, retry_at, is_stopping };
        if let Err(error) = fail_on_panic(|| drive(&mut writer, &mut queue, &tasks, &on_persisted))
        {
            on_fatal(&error);
        }
        drop(tasks);
        writer.shared().gauge.close();
        // Joined, so that no thread uses the directory after `stop` has returned.
        let _ = maintenance_thread.join();
    })?;
    let threads = Arc::new(Threads { sender, thread: Mutex::new(Some(thread)) });
    Ok(WriterHandle { threads })
}

/// Waits for a task. Meanwhile it watches the free space, which other programs change too.
fn next_task(tasks: &Receiver<MaintenanceTask>, shared: &Shared) -> Option<MaintenanceTask> {
    loop {
        shared.spare.measure(&*shared.disk);
        shared.spare.adjust_ballast(&*shared.disk);
        match tasks.recv_timeout(MEASURE_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received.ok(),
        }
    }
}

/// Jobs and messages that are not processed yet.
struct Queue {
    messages: Receiver<Message>,
    jobs: VecDeque<WriteJob>,
    /// Time of the next maintenance retry after a full disk.
    retry_at: Option<Instant>,
    is_stopping: bool,
}

impl Queue {
    fn take(&mut self, writer: &mut Writer, message: Message) -> Result<(), WriteError> {
        match message {
            Message::Job(job) => self.jobs.push_back(job),
            Message::Done(done) => writer.done(done),
            Message::Failed(error) => return Err(error),
            Message::Stop => self.is_stopping = true,
        }
        Ok(())
    }

    /// After a full disk: lets the writer retry if it is time, or returns the remaining delay. Uses
    /// a point in time, because each incoming message would restart a relative delay.
    #[expect(
        clippy::disallowed_methods,
        reason = "the writer thread may use the clock for timeouts"
    )]
    fn retry(&mut self, writer: &mut Writer) -> Option<Duration> {
        if !writer.has_to_wait() {
            self.retry_at = None;
            return None;
        }
        let now = Instant::now();
        let retry_at = *self.retry_at.get_or_insert(now + FULL_RETRY);
        if now < retry_at {
            return Some(retry_at - now);
        }
        self.retry_at = None;
        writer.try_again();
        None
    }

    /// Waits for a message or a timeout.
    fn wait(&mut self, writer: &mut Writer, retry_in: Option<Duration>) -> Result<(), WriteError> {
        let wait = if writer.wants_mark() { Some(MARK_AFTER_IDLE) } else { retry_in };
        let received = match wait {
            Some(wait) => self.messages.recv_timeout(wait),
            None => self.messages.recv().map_err(RecvTimeoutError::from),
        };
        match received {
            Ok(message) => self.take(writer, message)?,
            Err(RecvTimeoutError::Disconnected) => self.is_stopping = true,
            Err(RecvTimeoutError::Timeout) => writer.idle_mark()?,
        }
        Ok(())
    }
}

fn drive(
    writer: &mut Writer,
    queue: &mut Queue,
    tasks: &Sender<MaintenanceTask>,
    on_persisted: &OnPersisted,
) -> Result<(), WriteError> {
    while !queue.is_stopping || !queue.jobs.is_empty() {
        let retry_in = queue.retry(writer);
        // Before the tasks: they include the segment that the next job needs.
        let batch = writer.next_batch(&mut queue.jobs);
        for task in writer.tasks() {
            // Sending only fails if the maintenance thread has panicked. Then no more segments are
            // prepared.
            let _ = tasks.send(task);
        }
        match batch {
            Some(jobs) => on_persisted(write(writer, jobs)?),
            // The jobs wait for disk space. None of them was confirmed.
            None if queue.is_stopping && writer.space() != DiskSpace::Available => break,
            None => queue.wait(writer, retry_in)?,
        }
        while let Ok(message) = queue.messages.try_recv() {
            queue.take(writer, message)?;
        }
    }
    writer.close()
}

#[expect(clippy::disallowed_methods, reason = "only measures the duration")]
fn write(writer: &mut Writer, jobs: Vec<WriteJob>) -> Result<Persisted, WriteError> {
    let start = Instant::now();
    let persisted = writer.write(jobs)?;
    Ok(Persisted { duration: start.elapsed(), ..persisted })
}

struct Threads {
    sender: Sender<Message>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Fails only if the thread has ended.
        let _ = self.sender.send(Message::Stop);
    }
}

/// Submits jobs to the writer thread, which ends when the last clone is dropped.
#[derive(Clone)]
pub struct WriterHandle {
    threads: Arc<Threads>,
}

impl WriterHandle {
    /// Queues a job. Jobs must be submitted in the order of their ids.
    pub fn submit(&self, job: WriteJob) {
        // Fails only if the thread has ended; then nothing is persisted any more.
        let _ = self.threads.sender.send(Message::Job(job));
    }

    /// Writes all queued jobs, then stops and joins the threads.
    pub fn stop(&self) {
        let _ = self.threads.sender.send(Message::Stop);
        let thread = self.threads.thread.lock().take();
        if let Some(thread) = thread {
            // A panic of the thread was already reported.
            let _ = thread.join();
        }
    }
}
