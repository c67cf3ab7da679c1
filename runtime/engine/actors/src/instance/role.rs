//! The PubSub actor in the role of an instance: its core has no replica, and it only talks to nodes.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::worker_batches::BatchReport;
use tidings_core::{Input, Leader, Note, Output, Process, PublishedBatch, member};
use tidings_link::LinkEvent;
use tidings_types::id::GroupId;
use tidings_types::seam::TurnTime;

use crate::actors::pubsub::Role;
use crate::actors::pubsub::driver::Driver;
use crate::instance::leader_view::LeaderView;
use crate::instance::metrics::InstanceMetrics;
use crate::lifecycle::wiring::{ProcessActors, ProcessBuilder, ProcessOptions};
use crate::messages::peer_message::PeerMessage;
use crate::messages::to_pubsub::{CommandPort, ToPubSub};
use crate::messages::transport::Transport;
use crate::status::failure::ServiceFailure;

/// The parts of an instance that its role has created.
pub struct InstanceParts {
    pub(crate) view: Arc<LeaderView>,
    pub(crate) metrics: Arc<InstanceMetrics>,
}

/// Starts the PubSub actor of an instance that reaches the nodes through this transport.
pub async fn start(
    options: ProcessOptions,
    transport: Arc<dyn Transport>,
) -> (ProcessActors, InstanceParts) {
    let is_hosted = options.is_hosted;
    let new_role = move |builder: ProcessBuilder, _: &_| {
        let view = Arc::new(LeaderView::new(builder.pubsub.clone(), Arc::clone(&builder.catalog)));
        let metrics = Arc::new(InstanceMetrics::new());
        let (driver, parts) = builder.build(Arc::<LeaderView>::clone(&view), transport);
        let core = Process::new(parts, driver.clocks.now());
        let core = if is_hosted { core.hosted() } else { core };
        let role = InstanceRole {
            driver,
            core,
            outputs: Vec::new(),
            metrics: Arc::clone(&metrics),
            is_hosted,
        };
        (role, InstanceParts { view, metrics })
    };
    ProcessActors::start(options, new_role).await
}

struct InstanceRole {
    driver: Driver,
    core: Process<CommandPort>,
    outputs: Vec<Output<CommandPort>>,
    metrics: Arc<InstanceMetrics>,
    is_hosted: bool,
}

impl InstanceRole {
    fn execute_outputs(&mut self) {
        for output in self.outputs.drain(..) {
            let process = self.driver.process();
            match output {
                Output::Published(PublishedBatch { result: Ok(ref placed), topic, .. }) => {
                    if let Some(name) = process.catalog().topics.name(topic) {
                        self.metrics.count_published(name, placed.offset_range.n_events.into());
                    }
                }
                Output::Note(Note::GroupDeleted(group)) => {
                    let group = process.catalog().groups.name_of(group);
                    process.condition().fail(ServiceFailure::GroupDeleted { group });
                }
                _ => {}
            }
            self.driver.execute(output);
        }
    }

    /// Counts the attempts in the report of a worker, and keeps the last failure for operators.
    fn note_report(&self, group: GroupId, report: &BatchReport) {
        // Nothing serves a hosted instance's metrics.
        if self.is_hosted && report.outcomes.exceptions().all(|it| it.result.is_success()) {
            return;
        }
        let process = self.driver.process();
        let group = process.catalog().groups.name_of(group);
        if let Some(message) = self.metrics.count_attempts(&group, report) {
            process.condition().note_error(format!("{group}: {message}"));
        }
    }
}

impl Role for InstanceRole {
    type Msg = ToPubSub;
    type Input = Input<CommandPort>;

    fn driver(&mut self) -> &mut Driver {
        &mut self.driver
    }

    fn receive(&mut self, message: ToPubSub) {
        self.receive_common(message);
    }

    fn link_event(&mut self, event: LinkEvent) {
        let input = match event {
            LinkEvent::Up(node) => self.driver.link_up(node),
            LinkEvent::Down(node) => self.driver.link_down(node),
            LinkEvent::Message { from, body } => match self.driver.links.decode(from, &body) {
                Some(PeerMessage::Process(message)) => Input::Message { from, message },
                Some(PeerMessage::Bundle(messages)) => {
                    let inputs =
                        messages.into_iter().map(|message| Input::Message { from, message });
                    return self.take_all(inputs);
                }
                Some(PeerMessage::Reply { id, reply }) => {
                    return self.driver.links.replied(from, id, reply);
                }
                Some(PeerMessage::Time { asked, reading }) => {
                    self.driver.clocks.time_told(from, asked, reading);
                    return self.agree_on_time();
                }
                Some(PeerMessage::Stall { explanation }) => {
                    // The text can speak of "this node".
                    let explanation = format!("Node {from} reports: {explanation}");
                    return self.driver.process().condition().note_stall(explanation);
                }
                Some(PeerMessage::InstanceAddresses(addresses)) => {
                    return self.driver.links.transport().learn_addresses(addresses);
                }
                // Nodes send all other messages only to each other.
                _ => return,
            },
        };
        self.take(input);
    }

    fn apply(&mut self, now: TurnTime, input: Input<CommandPort>) {
        if let Input::Member(member::Input::Report { group, report, .. }) = &input {
            self.note_report(*group, report);
        }
        self.core.turn(now, input, &mut self.outputs);
        self.execute_outputs();
    }

    fn deliver_some(&mut self, now: TurnTime) -> bool {
        let has_delivered = self.core.deliver(now, &mut self.outputs);
        if has_delivered {
            self.execute_outputs();
        }
        has_delivered
    }

    fn has_deferred_work(&self) -> bool {
        self.core.n_member_pieces() > 0
    }

    fn agree_on_time(&mut self) {
        self.driver.clocks.agree(false, None);
    }

    fn wake_at(&self) -> Duration {
        self.core.wake_at()
    }

    fn leader(&self) -> Leader {
        self.core.leader()
    }

    fn member_lease_end(&self) -> Duration {
        self.core.member_lease_end()
    }

    fn is_drained(&self) -> bool {
        self.core.is_drained()
    }
}
