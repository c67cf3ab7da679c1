//! Workload of a run: its keys and event types, how handlers treat them, and service settings.

use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use tidings_core::declaration::{
    Batching, Declaration, Limit, Period, Priority, Rate, TenantLimit,
};
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::limits::{PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS};
use tidings_types::name::TopicName;
use tidings_types::timer::{EXPIRY_TYPE, TIMER_TYPE};

use crate::rng::SimRng;
use crate::workers::HANDLER_TIMEOUT;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
/// First key number of events without a key. Each of them has its own.
pub(crate) const KEYLESS: u64 = 1 << 32;
const N_TENANTS: u64 = 3;
const STEP_NAMES: [&str; 4] = ["reserve", "charge", "ship", "notify"];

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EventType {
    Happened,
    /// Its handler needs a dependency, which can have an outage.
    Charged,
    /// Only the new version of the service handles it.
    Added,
    /// No version declares it.
    Foreign,
    /// A timer of the stateful group.
    Timer,
    /// The timer that deletes a row.
    Expiry,
    /// The answers to an ask, whose requests are [`EventType::Happened`].
    Answers,
}

impl EventType {
    /// This type in one topic.
    pub(crate) fn filter(self, topic: &TopicName) -> EventFilter {
        EventFilter::new(topic.into(), self.name())
    }

    /// The types that the new version handles.
    pub(crate) const DECLARED: [Self; 3] = [Self::Happened, Self::Charged, Self::Added];
    /// The types of the timer topic, which each version of a stateful service handles, too.
    const STATEFUL: [Self; 3] = [Self::Timer, Self::Expiry, Self::Answers];

    pub(crate) fn of(name: &str) -> Self {
        let mut known = Self::DECLARED.into_iter().chain(Self::STATEFUL);
        known.find(|it| it.name() == name).unwrap_or(Self::Foreign)
    }

    pub(crate) fn is_timer(self) -> bool {
        matches!(self, Self::Timer | Self::Expiry)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Happened => "sim.happened.v1",
            Self::Charged => "sim.charged.v1",
            Self::Added => "sim.added.v1",
            Self::Foreign => "sim.foreign.v1",
            Self::Timer => TIMER_TYPE,
            Self::Expiry => EXPIRY_TYPE,
            Self::Answers => "tidings.answers.sim.happened.v1",
        }
    }
}

/// The version of the services that a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// This version does not know [`EventType::Added`].
    Old,
    /// This version ignores that type on purpose.
    Ignoring,
    New,
}

impl Version {
    pub(crate) fn handles(self, event_type: EventType) -> bool {
        event_type != EventType::Foreign && (event_type != EventType::Added || self == Self::New)
    }

    /// Whether its idle workers get events of this type, whatever version the other processes run.
    pub(crate) fn always_gets(self, event_type: EventType) -> bool {
        event_type != EventType::Added || self == Self::New
    }

    /// Whether it may get events of this type while the group remembers all declared types.
    pub(crate) fn may_get(self, event_type: EventType) -> bool {
        event_type != EventType::Added || self != Self::Old
    }
}

/// How handlers treat the events of a key until the faults end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyBehaviour {
    Healthy,
    Slow,
    /// Each attempt runs until its timeout.
    Hanging,
    /// Each attempt fails.
    Failing,
    /// The handler asks to wait for a while after the first attempt, with `retry_in`.
    Waiting,
}

/// A fault of the handlers on some machines, such as a wrong password.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defect {
    pub(crate) machines: Vec<usize>,
    pub(crate) during_us: Range<u64>,
    /// The only type that fails, if not all types fail.
    only_type: Option<EventType>,
    /// After how long the worker crashes. `None` if the handler returns an error at once.
    pub(crate) crashes_after_us: Option<u64>,
}

impl Defect {
    /// One or two machines are broken for a while in the first half of the run, but never all of them.
    pub(crate) fn random(rng: &mut SimRng, n_machines: usize, load_us: u64) -> Self {
        let first = rng.below(n_machines as u64) as usize;
        let n_broken = rng.between(1, 2) as usize;
        let timeout_us = HANDLER_TIMEOUT.as_micros() as u64;
        Self {
            machines: (0..n_machines)
                .cycle()
                .skip(first)
                .take(n_broken.min(n_machines - 1))
                .collect(),
            during_us: rng.between(load_us / 5, load_us / 4)..load_us / 2,
            only_type: rng.percent(30).then_some(EventType::Charged),
            crashes_after_us: rng.pick(&[None, None, Some(100), Some(timeout_us)]).flatten(),
        }
    }

    pub(crate) fn hits(&self, at: usize, event_type: EventType, now_us: u64) -> bool {
        self.machines.contains(&at)
            && self.during_us.contains(&now_us)
            && self.only_type.is_none_or(|only| only == event_type)
    }
}

/// The workload of a run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    seed: u64,
    /// Percentage of events with the key 0.
    pub(crate) hot_percent: u64,
    /// Percentage of calls with dozens of events.
    pub(crate) burst_percent: u64,
    /// Each behaviour other than the healthy behaviour, with its percentage of the keys.
    behaviours: Vec<(KeyBehaviour, u64)>,
    has_several_types: bool,
    has_mixed_versions: bool,
    /// When the dependency of [`EventType::Charged`] is down.
    pub(crate) outage_us: Range<u64>,
    pub(crate) defect: Defect,
    pub(crate) limit: Limit,
    pub(crate) tenant_limit: Limit,
    /// The batching of the handler of [`EventType::Happened`], if it takes several events in one call.
    pub(crate) batching: Option<Batching>,
    /// Size of the leader's pool of payloads.
    pub(crate) payload_bytes: usize,
    /// Size of the leader's pool of tracked events.
    pub(crate) tracked_events: usize,
    /// Percentage of events whose handlers have steps.
    pub(crate) job_percent: u64,
    /// Whether the handlers of some types have a high or a low priority.
    pub(crate) has_priorities: bool,
}

impl Workload {
    /// One type, one version, healthy keys, no limits and the usual pools.
    pub(crate) fn plain() -> Self {
        Self {
            seed: 0,
            hot_percent: 0,
            burst_percent: 0,
            behaviours: Vec::new(),
            has_several_types: false,
            has_mixed_versions: false,
            outage_us: 0..0,
            defect: Defect::default(),
            limit: Limit::default(),
            tenant_limit: Limit::default(),
            batching: None,
            payload_bytes: PAYLOAD_BYTES_DEFAULT,
            tracked_events: TRACKED_POOL_EVENTS,
            job_percent: 0,
            has_priorities: false,
        }
    }

    pub(crate) fn random(rng: &mut SimRng, load_us: u64) -> Self {
        let plain = Self::plain();
        let mut some = |percent, most| if rng.percent(percent) { rng.between(1, most) } else { 0 };
        let hot_percent = some(40, 60);
        let burst_percent = some(60, 4);
        let behaviours = vec![
            (KeyBehaviour::Slow, some(40, 30)),
            (KeyBehaviour::Hanging, some(15, 8)),
            (KeyBehaviour::Failing, some(40, 30)),
            (KeyBehaviour::Waiting, some(35, 20)),
        ];
        let outage_start_us = rng.between(SECOND, load_us / 2);
        let outage_length_us = if rng.percent(40) { rng.between(SECOND, load_us / 2) } else { 0 };
        let batching = Batching {
            size: rng.between(2, 8) as usize,
            wait: Duration::from_millis(rng.pick(&[0, 5, 50]).unwrap_or_default()),
        };
        Self {
            seed: rng.number(),
            hot_percent,
            burst_percent,
            behaviours,
            has_several_types: rng.percent(75),
            has_mixed_versions: rng.percent(40),
            outage_us: outage_start_us..outage_start_us + outage_length_us,
            defect: Defect::default(),
            limit: random_limit(rng, 4, 50),
            tenant_limit: random_limit(rng, 2, 40),
            batching: rng.percent(20).then_some(batching),
            payload_bytes: rng
                .pick(&[1, 4 << 10, 16 << 10, 16 << 10, 64 << 10, plain.payload_bytes])
                .unwrap_or(1),
            tracked_events: rng
                .pick(&[16, 100, 400, plain.tracked_events, plain.tracked_events])
                .unwrap_or(16),
            job_percent: 0,
            has_priorities: false,
        }
    }

    /// The same workload with a long outage, bursts and many keys that ask to wait.
    pub(crate) fn troubled(self, rng: &mut SimRng, load_us: u64) -> Self {
        let start_us = rng.between(load_us / 5, load_us / 2);
        Self {
            burst_percent: 3,
            behaviours: vec![(KeyBehaviour::Waiting, rng.below(25)), (KeyBehaviour::Failing, 5)],
            has_several_types: true,
            outage_us: start_us..start_us + load_us / 3,
            ..self
        }
    }

    /// A workload with good events and no limits. An outage follows in the second half of the run.
    pub(crate) fn healing(&self, rng: &mut SimRng, load_us: u64) -> Self {
        let start_us = load_us / 3 * 2;
        Self {
            seed: self.seed,
            has_several_types: true,
            // Half of the outages end with the load, so that only a probe can find their end.
            outage_us: start_us..if rng.percent(50) { load_us } else { start_us + load_us / 6 },
            batching: self.batching,
            ..Self::plain()
        }
    }

    /// All types and no limits, with the same bursts and pools.
    pub(crate) fn for_late_deploy(&self) -> Self {
        Self {
            seed: self.seed,
            burst_percent: self.burst_percent,
            has_several_types: true,
            payload_bytes: self.payload_bytes,
            tracked_events: self.tracked_events,
            ..Self::plain()
        }
    }

    /// A number below 100 that depends only on the run and the arguments.
    fn roll(&self, purpose: u64, number: u64) -> u64 {
        SimRng::new(self.seed ^ purpose << 56 ^ number.wrapping_mul(0x9E37_79B9)).below(100)
    }

    pub(crate) fn event_type(&self, event: u64) -> EventType {
        match self.roll(1, event) {
            _ if !self.has_several_types => EventType::Happened,
            0..45 => EventType::Happened,
            45..85 => EventType::Charged,
            85..95 => EventType::Added,
            _ => EventType::Foreign,
        }
    }

    pub(crate) fn behaviour(&self, key: u64) -> KeyBehaviour {
        let roll = self.roll(2, key);
        let mut bound = 0;
        let found = self.behaviours.iter().find(|(_, percent)| {
            bound += percent;
            roll < bound
        });
        found.map_or(KeyBehaviour::Healthy, |(behaviour, _)| *behaviour)
    }

    /// The version that a node runs after this start. So a restart is a deploy or a rollback.
    pub(crate) fn version(&self, at: usize, start: u32) -> Version {
        match self.roll(3, (at as u64) << 16 | u64::from(start)) {
            0..45 if self.has_mixed_versions => Version::Old,
            45..55 if self.has_mixed_versions => Version::Ignoring,
            _ => Version::New,
        }
    }

    /// Whether the handlers of an event have steps, unless they take batches.
    pub(crate) fn is_job(&self, event: u64) -> bool {
        self.roll(4, event) < self.job_percent
    }

    /// The steps of a job in the code that a node runs after this start. So a deploy reorders the steps, and replaces
    /// some of them.
    pub(crate) fn step_names(&self, event: u64, at: usize, start: u32) -> Vec<&'static str> {
        let code = self.roll(5, (at as u64) << 16 | u64::from(start)) as usize;
        let n_steps = 2 + self.roll(6, event) as usize % 3;
        STEP_NAMES.into_iter().cycle().skip(code % STEP_NAMES.len()).take(n_steps).collect()
    }

    fn priority(&self, event_type: EventType) -> Priority {
        match self.roll(7, event_type as u64) {
            0..35 if self.has_priorities => Priority::High,
            35..70 if self.has_priorities => Priority::Low,
            _ => Priority::Normal,
        }
    }

    pub(crate) fn declaration(&self, version: Version, is_stateful: bool) -> Declaration {
        let names = |is_named: &dyn Fn(EventType) -> bool| -> EventFilters {
            let own = EventType::STATEFUL.into_iter().filter(|_| is_stateful);
            let types = EventType::DECLARED.into_iter().chain(own).filter(|it| is_named(*it));
            types.map(|it| EventFilter::of_type(it.name())).collect()
        };
        let tenant_limit = TenantLimit { separator: ':', limit: self.tenant_limit };
        Declaration {
            handled: Some(names(&|it| version.handles(it))),
            ignored: names(&|it| version.may_get(it) && !version.handles(it)),
            batched: names(&|it| self.is_batched(it)),
            batching: self.batching.unwrap_or_default(),
            limit: self.limit,
            tenant_limit: (self.tenant_limit != Limit::default()).then_some(tenant_limit),
            high: names(&|it| version.handles(it) && self.priority(it) == Priority::High),
            low: names(&|it| version.handles(it) && self.priority(it) == Priority::Low),
            ..Declaration::default()
        }
        .with_state_version(is_stateful.then_some(u32::MAX))
    }

    pub(crate) fn is_batched(&self, event_type: EventType) -> bool {
        self.batching.is_some() && event_type == EventType::Happened
    }
}

fn random_limit(rng: &mut SimRng, concurrency_max: u64, rate_min: u64) -> Limit {
    let mut some =
        |min, max| NonZeroU32::new(rng.between(min, max) as u32).filter(|_| rng.percent(12));
    let concurrency = some(1, concurrency_max);
    let rate =
        some(rate_min, 2 * rate_min).map(|n_attempts| Rate { n_attempts, period: Period::Second });
    Limit { concurrency, rate }
}

/// The tenant of a key. Events without a key share one tenant.
pub(crate) const fn tenant(key: u64) -> u64 {
    if key < KEYLESS { key % N_TENANTS } else { N_TENANTS }
}

/// A key as it is published.
pub(crate) fn key_text(key: u64) -> String {
    if key < KEYLESS { format!("t{}:key-{key}", tenant(key)) } else { String::new() }
}

/// The reverse of [`key_text`], for an event with a key.
pub(crate) fn key_number(text: &[u8]) -> u64 {
    let number = str::from_utf8(text).ok().and_then(|text| text.rsplit_once('-')?.1.parse().ok());
    number.expect("the simulator has chosen the key")
}
