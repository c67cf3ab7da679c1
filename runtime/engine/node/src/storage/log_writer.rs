//! Passes write jobs to the log: on its own thread, or inline in tests.
//!
//! A paused test clock advances while a real thread works, so tests write inline. Both variants
//! report completion with the same message.

use ractor::ActorRef;
#[cfg(any(test, feature = "testkit"))]
use tidings_core::Input;
use tidings_log::WriteJob;
#[cfg(any(test, feature = "testkit"))]
use tidings_log::Writer;
use tidings_log::thread::WriterHandle;

use crate::messages::to_pubsub::ToPubSub;

/// Executes write jobs of the replica.
pub(crate) enum LogWriter {
    /// The log thread, which reports completion itself.
    Thread(WriterHandle),
    /// Writes to a memory disk on the caller's thread.
    #[cfg(any(test, feature = "testkit"))]
    Inline(Box<Writer>),
}

impl LogWriter {
    pub(crate) fn submit(&mut self, job: WriteJob, pubsub: &ActorRef<ToPubSub>) {
        match self {
            Self::Thread(writer) => {
                let _ = pubsub;
                writer.submit(job);
            }
            #[cfg(any(test, feature = "testkit"))]
            Self::Inline(writer) => {
                let needs_maintenance = job.needs_maintenance();
                let persisted = writer.write(vec![job]).expect("a memory disk does not fail");
                if needs_maintenance {
                    writer.prepare().expect("a memory disk does not fail");
                }
                // This fails only if the actor is stopping, and then the result is not needed.
                let _ = pubsub.cast(ToPubSub::Input(Input::Written(persisted)));
            }
        }
    }
}
