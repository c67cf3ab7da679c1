//! Passes write jobs to the log: on its own thread, or inline in tests.
//!
//! A paused test clock advances while a real thread works, so tests write inline. Both variants
//! report completion with the same message.

use tidings_log::WriteJob;
use tidings_log::thread::WriterHandle;

use crate::replica::ReplicaClient;

/// Executes write jobs of the replica.
pub(crate) enum LogWriter {
    /// The log thread, which reports completion itself.
    Thread(WriterHandle),
    /// Writes to a memory disk on the caller's thread.
    #[cfg(any(test, feature = "testkit"))]
    Inline(Box<tidings_log::Writer>),
}

impl LogWriter {
    pub(crate) fn submit(&mut self, job: WriteJob, replica: &ReplicaClient) {
        match self {
            Self::Thread(writer) => {
                let _ = replica;
                writer.submit(job);
            }
            #[cfg(any(test, feature = "testkit"))]
            Self::Inline(writer) => {
                let needs_maintenance = job.needs_maintenance();
                let persisted = writer.write(vec![job]).expect("a memory disk does not fail");
                if needs_maintenance {
                    writer.prepare().expect("a memory disk does not fail");
                }
                replica.tell(tidings_node_core::NodeInput::Written(persisted));
            }
        }
    }
}
