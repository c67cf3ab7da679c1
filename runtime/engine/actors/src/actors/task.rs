//! A task of a service, such as a poller, which runs beside the workers.
//!
//! - Owns: the future that the service's closure returned.
//! - Receives from: itself, once.
//! - Supervised by: [`supervisor`](super::supervisor), which stops it at an await point.
//! - Loses when it crashes: the future and its state. A restart creates a new future.

use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::service::spec::{ServiceEnv, TaskSpec};

pub(crate) struct TaskActor {
    pub(crate) spec: TaskSpec,
    pub(crate) context: ServiceEnv,
}

/// Starts the task's future.
#[derive(Debug)]
pub(crate) struct Run;

impl ractor::Message for Run {}

impl Actor for TaskActor {
    type Msg = Run;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<Run>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(myself.cast(Run)?)
    }

    async fn handle(
        &self,
        myself: ActorRef<Run>,
        Run: Run,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        (self.spec.run)(&self.context).await.map_err(ActorProcessingErr::from)?;
        myself.stop(None);
        Ok(())
    }
}
