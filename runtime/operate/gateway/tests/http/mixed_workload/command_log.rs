//! Replays the cluster's log into a spare state machine, to learn which commands were applied and not rejected.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::value::StrDeserializer;
use tidings_actors::telemetry::incidents::IncidentSink;
use tidings_admin::Recorder;
use tidings_node::handle::NodeHandle;
use tidings_node::observer::Observer;
use tidings_node_core::NodeNote;
use tidings_replica::{EntriesExport, Replica};
use tidings_state_machine::StateMachine;
use tidings_types::codec;
use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::EntryData;
use tidings_types::seam::Clock;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct CommandLog {
    state: RefCell<StateMachine>,
    applied: RefCell<BTreeSet<&'static str>>,
}

/// Wakes [`CommandLog::follow`] whenever a node applies entries, so that it reads them before they are purged.
#[derive(Debug, Default)]
pub(super) struct ApplyObserver {
    pub(super) recorder: Arc<Recorder>,
    has_applied: Notify,
}

impl IncidentSink for ApplyObserver {}

impl Observer for ApplyObserver {
    fn note(&self, note: &NodeNote, clock: &dyn Clock, group_text: &dyn Fn(GroupId) -> String) {
        Observer::note(&*self.recorder, note, clock, group_text);
        if matches!(note, NodeNote::Applied(_)) {
            self.has_applied.notify_one();
        }
    }
}

impl CommandLog {
    pub(super) fn applied_commands(&self) -> BTreeSet<&'static str> {
        self.applied.borrow().clone()
    }

    /// Follows one node. Each entry comes from the first node that applies it.
    pub(super) async fn follow(self: Rc<Self>, node: NodeHandle, observer: Arc<ApplyObserver>) {
        loop {
            observer.has_applied.notified().await;
            let query = |replica: &Replica| (replica.reader(), replica.state().applied());
            let Ok((reader, last)) = node.reports().replica(query).await else { return };
            let first = self.state.borrow().applied().next();
            if first <= last
                && let Ok(EntriesExport(entries)) =
                    EntriesExport::read(&reader, first..=last, 1 << 20)
            {
                entries.iter().for_each(|entry| self.apply(entry));
            }
        }
    }

    fn apply(&self, entry: &Bytes) {
        let mut state = self.state.borrow_mut();
        let index = state.applied().next();
        let mut effects = Vec::new();
        state.apply(index, entry, &mut effects).unwrap();
        for effect in effects {
            if let Effect::CommandApplied { section, reply: Ok(_) } = effect {
                let sections = EntryData::parse(entry.clone()).unwrap().sections;
                let command = Command::parse(&sections[usize::from(section)].body).unwrap();
                eprintln!("         applied {:.150}", format!("{command:?}"));
                let variant: u32 = codec::decode(&codec::encode(&command)[..4]).unwrap();
                self.applied.borrow_mut().insert(command_names()[variant as usize]);
            }
        }
    }
}

/// The names of all [`Command`] variants, in order. Serde lists them when it rejects an unknown name.
pub(super) fn command_names() -> &'static [&'static str] {
    #[derive(Debug, thiserror::Error)]
    #[error("unknown variant")]
    struct Variants(&'static [&'static str]);

    impl serde::de::Error for Variants {
        fn custom<T: std::fmt::Display>(message: T) -> Self {
            panic!("{message}")
        }

        fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
            Self(expected)
        }
    }

    Command::deserialize(StrDeserializer::<Variants>::new("")).unwrap_err().0
}
