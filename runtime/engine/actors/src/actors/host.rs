//! Runs a user's own ractor actor, so that the supervisor never waits for its `pre_start`.
//!
//! - Owns: that actor, which is linked to it.
//! - Receives from: ractor, when that actor starts or exits.
//! - Supervised by: [`supervisor`](super::supervisor). It exits with its actor, for the same reason.
//! - Loses when it crashes: the actor's state and mailbox. Events without a reply are retried.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use tracing::warn;

use crate::service::child_actor::ActorSlot;
use crate::service::spec::{ActorSpec, ServiceEnv};

/// How long an actor may take to finish its message and run `post_stop`.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct HostActor {
    pub(crate) spec: ActorSpec,
    pub(crate) slot: Arc<ActorSlot>,
    pub(crate) context: ServiceEnv,
}

/// A host takes no messages.
pub(crate) enum Msg {}

impl ractor::Message for Msg {}

impl Actor for HostActor {
    type Msg = Msg;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Msg>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn post_start(
        &self,
        myself: ActorRef<Msg>,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match (self.spec.spawn)(&self.context, myself.get_cell()).await {
            Err(SpawnErr::StartupFailed(error)) => Err(error),
            result => Ok(result?),
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Msg>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorStarted(actor) => self.slot.started(actor, myself.get_cell()),
            SupervisionEvent::ActorFailed(_, error) => return Err(error),
            SupervisionEvent::ActorTerminated(_, _, reason) => myself.stop(reason),
            _ => {}
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<Msg>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        let Some(actor) = self.slot.actor() else { return Ok(()) };
        actor.stop(None);
        if actor.wait(Some(STOP_TIMEOUT)).await.is_err() {
            warn!(service = %self.context.group, actor = self.spec.name, "actor did not stop in time; killing it");
            actor.kill();
        }
        Ok(())
    }
}
