//! Everything that a service usually needs: `use tidings::prelude::*;`.

pub use schemars::JsonSchema;
pub use serde::{Deserialize, Serialize};
pub use tidings_derive::Event;
pub use uuid::Uuid;

pub use crate::answers::{Answer, Answers, NoAnswer};
pub use crate::any_event::AnyEvent;
pub use crate::batch::{Batch, BatchCx};
pub use crate::context::ServiceContext;
#[cfg(feature = "postgres")]
pub use crate::cx::DbCx;
pub use crate::cx::{Cx, StateCx};
pub use crate::event::Event;
pub use crate::failure::{Failure, FailureExt, FinalError, Handled};
pub use crate::handler::{HandlerExt, WorkflowExt};
pub use crate::history::History;
pub use crate::hook::{Call, Next};
pub use crate::key::CompositeKey;
pub use crate::limit::Limit;
pub use crate::map::Map;
pub use crate::node::Node;
pub use crate::plan::OnMaxAttempts::{self, DeadLetter, PauseKey};
pub use crate::plan::{Plan, Priority, Restart, Strategy};
#[cfg(feature = "postgres")]
pub use crate::postgres::Postgres;
#[cfg(feature = "projection")]
pub use crate::projection::Projection;
pub use crate::publish::{
    AskError, CancelError, CancelOutcome, Cancelled, PublishError, Published, Publisher, RawEvent,
    Request,
};
pub use crate::query::{StateError, Update};
pub use crate::reply::{Reply, ReplyStatus, Ticket};
pub use crate::retry::Retry;
pub use crate::service::Service;
pub use crate::state::{Stateful, Timer};
pub use crate::tick::Tick;
pub use crate::units::Units;
pub use crate::workflow::{Either, IfRunning, RunError, RunStatus, Winner, Workflow};
