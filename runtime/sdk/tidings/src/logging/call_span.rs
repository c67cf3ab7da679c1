//! The span that names the event in the log lines of a handler, and that is opened only if the handler needs it.
//!
//! A span costs a fifth of the delivery of an event, and most calls log nothing. So while a handler is polled, the
//! fields of its span wait in a thread-local. [`LazySpans`] opens and enters the span just before its subscriber could
//! notice the difference. With any other subscriber, the span is opened at once.

use std::any::TypeId;
use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use tidings_types::layout::records;
use tracing::dispatcher::get_default;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, EnteredSpan, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Metadata, Span, Subscriber, error_span};
use tracing_core::span::Current;

thread_local! {
    /// The fields of the running call, until its span is opened.
    static WAITING: Cell<Option<CallFields>> = const { Cell::new(None) };
    /// The span that was opened during the running poll.
    static ENTERED: Cell<Option<EnteredSpan>> = const { Cell::new(None) };
}

pub(crate) struct CallFields {
    pub(crate) service: Arc<str>,
    pub(crate) first: records::Event,
    pub(crate) attempt: u32,
    pub(crate) n_events: usize,
}

impl CallFields {
    /// Opens the span of the call. The span has the highest level, so that every log line of a handler is within it.
    fn open(self) -> Span {
        error_span!(
            target: "tidings::event",
            "event",
            service = &*self.service,
            event_id = self.first.id(),
            key = &*String::from_utf8_lossy(self.first.key()),
            attempt = self.attempt,
            n_events = (self.n_events > 1).then_some(self.n_events),
        )
    }
}

/// The span of one call of a handler.
pub(crate) enum CallSpan {
    /// The span is not opened yet. During a poll, the thread has the fields.
    Waiting(Option<CallFields>),
    Open(Span),
}

impl CallSpan {
    pub(crate) fn new(fields: CallFields) -> Self {
        // The span would be opened within a call of the subscriber. While any thread has a subscriber of its own,
        // `tracing` hides the subscriber from such nested calls.
        let can_wait = get_default(|_| get_default(Dispatch::is::<LazySpans>));
        if can_wait { Self::Waiting(Some(fields)) } else { Self::Open(fields.open()) }
    }

    pub(crate) fn in_scope<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        match self {
            Self::Open(span) => span.in_scope(poll),
            Self::Waiting(fields) => {
                WAITING.set(fields.take());
                let _guard = TakeBack(self);
                poll()
            }
        }
    }
}

/// Takes the fields or the span back from the thread, also after a panic.
struct TakeBack<'a>(&'a mut CallSpan);

impl Drop for TakeBack<'_> {
    fn drop(&mut self) {
        *self.0 = match ENTERED.take() {
            Some(entered) => CallSpan::Open(entered.exit()),
            None => CallSpan::Waiting(WAITING.take()),
        };
    }
}

/// Wraps the global subscriber, so that a handler that logs nothing does not pay for the span that names its event.
/// The log lines stay the same.
///
/// [`Node::run`](crate::Node::run) does this by itself, unless the program has set up its own logging:
///
/// ```no_run
/// use tracing_subscriber::prelude::*;
///
/// tidings::logging::LazySpans::new(tracing_subscriber::fmt().finish()).init();
/// ```
pub struct LazySpans(Box<dyn Subscriber + Send + Sync>);

impl LazySpans {
    /// Wraps a subscriber that has all of its layers.
    pub fn new(subscriber: impl Subscriber + Send + Sync) -> Self {
        Self(Box::new(subscriber))
    }

    /// The subscriber, once it has entered the span of the running call.
    fn in_call_span(&self) -> &dyn Subscriber {
        // A thread can still log while its thread-locals are destroyed.
        if let Ok(Some(fields)) = WAITING.try_with(Cell::take) {
            ENTERED.set(Some(fields.open().entered()));
        }
        &*self.0
    }
}

impl fmt::Debug for LazySpans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LazySpans").finish_non_exhaustive()
    }
}

impl Subscriber for LazySpans {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.in_call_span().enabled(metadata)
    }

    fn event_enabled(&self, event: &Event<'_>) -> bool {
        self.in_call_span().event_enabled(event)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.in_call_span().new_span(span)
    }

    fn enter(&self, span: &Id) {
        self.in_call_span().enter(span);
    }

    fn current_span(&self) -> Current {
        self.in_call_span().current_span()
    }

    fn on_register_dispatch(&self, dispatch: &Dispatch) {
        self.0.on_register_dispatch(dispatch);
    }

    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        self.0.register_callsite(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.0.max_level_hint()
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }

    #[expect(unsafe_code, reason = "libraries find their layers only through this method")]
    unsafe fn downcast_raw(&self, id: TypeId) -> Option<*const ()> {
        if id == TypeId::of::<Self>() {
            return Some(std::ptr::from_ref(self).cast());
        }
        // SAFETY: the inner subscriber keeps the same contract, and lives as long as this one.
        unsafe { self.0.downcast_raw(id) }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
    use std::{fs, thread};

    use tidings_types::event::NewEvent;
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::records::{Records, RecordsBuilder};
    use tracing::{Level, info, info_span};
    use tracing_subscriber::Registry;
    use tracing_subscriber::filter::Targets;
    use tracing_subscriber::prelude::*;

    use super::*;

    fn call(id: &str) -> CallSpan {
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&NewEvent {
            id,
            kind: "a",
            key: b"k",
            time_ms: 0,
            headers: &[],
            payload: &[],
        });
        let section = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let first = Records::parse(section).unwrap().events().next().unwrap().unwrap();
        CallSpan::new(CallFields { service: "g".into(), first, attempt: 1, n_events: 1 })
    }

    /// Each call notices its span in another way. All of this is one test, because a process has one subscriber.
    #[test]
    fn a_span_is_opened_only_for_a_call_that_needs_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_ansi(false).without_time().with_target(false);
        let targets = [module_path!(), "tidings::event"].map(|target| (target, Level::INFO));
        let lines = lines.with_level(false).with_writer(file.reopen().unwrap()).finish();
        LazySpans::new(lines.with(Targets::new().with_targets(targets))).init();
        assert!(get_default(Dispatch::is::<Registry>));

        let mut slow = call("a");
        slow.in_scope(|| tracing::debug!("hidden"));
        assert!(matches!(slow, CallSpan::Waiting(Some(_))));
        call("b").in_scope(|| info_span!("own").in_scope(|| info!("nested")));
        slow.in_scope(|| info!("second poll"));
        info!("between polls");
        slow.in_scope(|| info!("third poll"));
        let span = call("c").in_scope(Span::current);
        thread::spawn(move || span.in_scope(|| info!("spawned"))).join().unwrap();
        let panics = || call("d").in_scope::<()>(|| resume_unwind(Box::new(Span::current())));
        catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
        info!("after a panic");

        let expected = [
            r#"event{service="g" event_id="b" key="k" attempt=1}:own: nested"#,
            r#"event{service="g" event_id="a" key="k" attempt=1}: second poll"#,
            "between polls",
            r#"event{service="g" event_id="a" key="k" attempt=1}: third poll"#,
            r#"event{service="g" event_id="c" key="k" attempt=1}: spawned"#,
            "after a panic",
        ];
        assert_eq!(fs::read_to_string(file).unwrap().lines().collect::<Vec<_>>(), expected);
    }
}
