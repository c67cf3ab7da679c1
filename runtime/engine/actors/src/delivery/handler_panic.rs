//! Panics of handlers: their places and backtraces, which only a panic hook can see.
//!
//! The hook notes a panic if its thread polls a handler, and then calls the hook that the program had before. A program
//! that replaces the hook later gets dead letters without the traces of panics.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::Cell;
use std::panic;
use std::sync::Once;

use tidings_types::stack_trace::StackTrace;

/// The frame below which a backtrace shows only the runtime.
const OUTERMOST_FRAME: &str = "actors::worker::PollTracker";

thread_local! {
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
    static LAST_PANIC: Cell<Option<Box<HandlerPanic>>> = const { Cell::new(None) };
}

/// The panic that has ended a worker.
#[derive(Debug)]
pub(crate) enum HandlerPanic {
    /// The names of the frames are looked up only for a last attempt, because that is slow.
    Real { headline: String, backtrace: Backtrace },
    /// A test has called [`simulate_crash`].
    Simulated,
}

impl HandlerPanic {
    pub(crate) fn trace(&self) -> Option<StackTrace> {
        let Self::Real { headline, backtrace } = self else { return None };
        Some(format!("{headline}{}", handler_frames(backtrace)).into())
    }
}

/// Installs the hook, once for the process.
pub(crate) fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let earlier = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if IS_POLLING.get() {
                let backtrace = Backtrace::force_capture();
                let headline = info.to_string();
                LAST_PANIC.set(Some(Box::new(HandlerPanic::Real { headline, backtrace })));
            }
            earlier(info);
        }));
    });
}

/// Notes that this thread begins to poll a handler.
pub(crate) fn poll_started() {
    IS_POLLING.set(true);
}

/// Notes the end of the poll, and returns its last panic, which the handler may have caught.
pub(crate) fn poll_ended() -> Option<Box<HandlerPanic>> {
    IS_POLLING.set(false);
    LAST_PANIC.take()
}

/// Ends the worker of the calling handler as the crash of its process would: no further code of the handler runs, and
/// its event is delivered again without using an attempt. This is for test kits.
pub fn simulate_crash(reason: String) -> ! {
    LAST_PANIC.set(Some(Box::new(HandlerPanic::Simulated)));
    panic::resume_unwind(Box::new(reason))
}

/// The last part of a trace: the frames from the innermost call to the worker. It is empty if none were captured.
pub fn handler_frames(backtrace: &Backtrace) -> String {
    if backtrace.status() != BacktraceStatus::Captured {
        return String::new();
    }
    let all = backtrace.to_string();
    let frames: Vec<_> = all.lines().take_while(|line| !line.contains(OUTERMOST_FRAME)).collect();
    format!("\nstack backtrace:\n{}", frames.join("\n"))
}
