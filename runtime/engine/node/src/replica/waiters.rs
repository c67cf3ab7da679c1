//! Callers that wait until a group has settled or answered an event.
//!
//! Every node applies the outcomes of all groups, so a caller waits at its own node, whichever node leads. The
//! effects of an entry only tell which callers to look at. Their results always come from the replicated state.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::time::Duration;

use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};
use tidings_state_machine::{Answer, EventState, IdHash, StateMachine};
use tidings_types::effect::Effect;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};

use crate::messages::call::send_reply;

/// How often all callers are looked at, to drop the callers that have given up.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A wait for the progress of a group on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) group: GroupName,
    pub(crate) topic: TopicName,
    pub(crate) goal: Goal,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Goal {
    /// The group reads the topic. This wait ends at once.
    Subscribed,
    Settled(Offset),
    /// The request of this credential has its answer.
    Answered {
        offset: Offset,
        id: IdHash,
        caller: Option<CredentialName>,
    },
}

/// How a wait has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitEnd {
    /// The group does not exist, or does not read the topic.
    NotSubscribed,
    Reached,
    Answered(Answer),
}

impl Wait {
    /// The end of the wait, or else the event for which it goes on.
    fn check(&self, state: &StateMachine) -> Result<WaitEnd, TopicOffset> {
        let Some((group, topic)) = state.find_subscription(&self.group, &self.topic) else {
            return Ok(WaitEnd::NotSubscribed);
        };
        match self.goal {
            Goal::Subscribed => Ok(WaitEnd::Reached),
            Goal::Settled(offset) => match state.event_state(group, topic, offset) {
                EventState::Settled => Ok(WaitEnd::Reached),
                _ => Err(TopicOffset { topic, offset }),
            },
            Goal::Answered { offset, id, ref caller } => {
                let caller = caller.as_ref().map(CredentialName::as_str);
                let request = TopicOffset { topic, offset };
                state.answer(group, request, id, caller).map(WaitEnd::Answered).ok_or(request)
            }
        }
    }
}

/// An event, and a number that tells its callers apart.
type WaiterKey = (TopicOffset, u64);

/// The callers that wait for the progress of groups. The gateway and the links of instances limit the callers of each
/// credential.
#[derive(Default)]
pub(crate) struct Waiters {
    waiting: BTreeMap<WaiterKey, (Wait, RpcReplyPort<WaitEnd>)>,
    n_added: u64,
    sweep_at: Duration,
}

impl Waiters {
    pub(crate) fn add(&mut self, wait: Wait, port: RpcReplyPort<WaitEnd>, state: &StateMachine) {
        match wait.check(state) {
            Ok(end) => send_reply(port, end),
            Err(event) => {
                self.n_added += 1;
                self.waiting.insert((event, self.n_added), (wait, port));
            }
        }
    }

    /// Ends the waits that these effects have decided. `state` includes the effects.
    pub(crate) fn apply_effects(&mut self, effects: &[Effect], state: &StateMachine) {
        if self.waiting.is_empty() {
            return;
        }
        for effect in effects {
            match *effect {
                Effect::Settled { topic, range, .. } => {
                    let end = range.start.plus(range.len.into());
                    let events = TopicOffset::range(topic, range.start..end);
                    self.wake((events.start, 0)..(events.end, 0), state);
                }
                Effect::SeekApplied(_) | Effect::GroupRemoved { .. } | Effect::Lost { .. } => {
                    return self.wake(.., state);
                }
                _ => {}
            }
        }
    }

    /// Drops the callers that have given up, if that is due. It also ends the waits that no effect names: after a
    /// snapshot, or for a request that had to make room.
    pub(crate) fn sweep(&mut self, now: Duration, state: &StateMachine) {
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.waiting.retain(|_, (_, port)| !port.is_closed());
            self.wake(.., state);
        }
    }

    fn wake(&mut self, keys: impl RangeBounds<WaiterKey>, state: &StateMachine) {
        let waiting = self.waiting.range(keys);
        let ended = waiting.filter_map(|(&key, (wait, _))| Some((key, wait.check(state).ok()?)));
        for (key, end) in ended.collect::<Vec<_>>() {
            let (_, port) = self.waiting.remove(&key).expect("it was just found");
            send_reply(port, end);
        }
    }
}
