//! Held traces: the stack traces of events on their way to becoming dead letters.
//!
//! An event waits there for the reaction of its service, or for quota. Only this leader has its trace meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tidings_types::limits::GROUP_STACK_TRACE_BYTES_MAX;
use tidings_types::stack_trace::StackTrace;

/// The memory for the held traces of one group.
#[derive(Debug, Default)]
pub(crate) struct TraceBudget {
    held_bytes: Arc<AtomicUsize>,
}

/// A trace that counts against its budget until it is dropped, in whichever way its event ends.
#[derive(Debug)]
pub(crate) struct HeldTrace {
    trace: StackTrace,
    held_bytes: Arc<AtomicUsize>,
}

impl TraceBudget {
    /// Holds a trace; `None` if the budget is used up.
    pub(crate) fn hold(&self, trace: &StackTrace) -> Option<HeldTrace> {
        if self.held_bytes.load(Ordering::Relaxed) + trace.n_bytes() > GROUP_STACK_TRACE_BYTES_MAX {
            return None;
        }
        self.held_bytes.fetch_add(trace.n_bytes(), Ordering::Relaxed);
        Some(HeldTrace { trace: trace.clone(), held_bytes: Arc::clone(&self.held_bytes) })
    }
}

impl HeldTrace {
    pub(crate) const fn trace(&self) -> &StackTrace {
        &self.trace
    }
}

impl Drop for HeldTrace {
    fn drop(&mut self) {
        self.held_bytes.fetch_sub(self.trace.n_bytes(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use tidings_types::limits::STACK_TRACE_BYTES_MAX;

    use super::*;

    #[test]
    fn a_dropped_trace_makes_room_for_another() {
        let budget = TraceBudget::default();
        let trace = StackTrace::new(&"t".repeat(STACK_TRACE_BYTES_MAX));
        let mut held: Vec<_> = from_fn(|| budget.hold(&trace)).take(100_000).collect();
        assert_eq!(held.len(), GROUP_STACK_TRACE_BYTES_MAX / STACK_TRACE_BYTES_MAX);
        held.pop();
        assert!(budget.hold(&trace).is_some());
    }
}
