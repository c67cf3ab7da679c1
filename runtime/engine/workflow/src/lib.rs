//! The workflow engine: it decides what an event means for its key's runs, without I/O or a clock.
//!
//! A host calls [`route`]. If that yields an [`Activation`], a library calls the run's function and reports a [`Turn`].
//! Either way, the host gets [`Changes`] to commit with the event.

mod activation;
mod answers;
mod changes;
mod context;
mod error;
mod journal;
mod progress;
mod routing;
mod runs;
mod table;
mod turn;
mod waits;

pub use activation::{Activation, Candidate, Candidates, Page, RecordPlace, SignalPlace};
pub use changes::{Changes, Children, ExpiredSignal, SentAsk};
pub use context::{Context, EntryPage, PageReader, Reader};
pub use error::EngineError;
pub use routing::{Routed, route};
pub use turn::{Ending, Finished, SignalReply, Turn};
pub use waits::{NewWait, WaitEnd, changed_ask};
