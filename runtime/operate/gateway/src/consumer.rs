//! Checks a request for a lease, and turns it into a consumer with a plan.

mod workflows;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_actors::instance::Secret;
use tidings_actors::instance::rpcs::Program;
use tidings_actors::service::{HandlerPolicy, OnMaxAttempts, headers};
use tidings_api::error_codes;
use tidings_api::{
    ClientRequest, HandlerPriority, HandlerRequest, Language, LastResort, LeaseRequest,
    LimitRequest, PlanRequest, RetryPolicyRequest, StartPosition, TenantLimitRequest,
};
use tidings_core::cron;
use tidings_core::declaration::{Batching, Limit, Period, Priority, Rate, TenantLimit};
use tidings_core::retry::RetryPolicy;
use tidings_node::http_consumers::{
    ClientIdentity, Consumer, HOLDING_MAX, Holding, LeaseCall, LeaseError, LeaseTerms, Plan,
    PlannedHandler, WORKERS_MAX,
};
use tidings_types::ask::{ANSWERS_TYPE_PREFIX, is_answers_type};
use tidings_types::credential::TopicPattern;
use tidings_types::cron::{DeclaredSchedules, ScheduleRefused, Timing, ZONE_DEFAULT, tick_type};
use tidings_types::effect::Refused;
use tidings_types::event::{KEYED_TYPE_PREFIX, is_keyed_type, is_word};
use tidings_types::filter::ANY_TYPE;
use tidings_types::filter::is_internal_type;
use tidings_types::key::key_hash;
use tidings_types::layout::command::GroupStart;
use tidings_types::limits::{
    GROUP_SUBSCRIPTIONS_MAX, GROUP_TYPES_MAX, ID_BYTES_MAX, PERMISSIONS_MAX,
};
use tidings_types::name::{CredentialName, GroupName, GroupOwner};
use tidings_types::seam::millis;
use tidings_types::timer::{EXPIRY_TYPE, TIMER_TYPE};
use tidings_types::workflow::WORKFLOW_TIMER_TYPE;

use self::workflows::add_workflows;
use crate::limits::{
    BACK_OFF_MS, BATCH_EVENTS, BATCH_WAIT_MS, LEASE_EVENTS, LEASE_MS, LEASE_MS_DEFAULT,
    LEASE_WAIT_MS, LEASE_WAIT_MS_DEFAULT, MAX_SILENCE_MS,
};
use crate::params::group;
use crate::problem::Problem;

const CLIENT_ID_BYTES_MAX: usize = 64;
const PROPAGATED_MAX: u64 = 64;

/// The consumer of a request to the group `name`. A client without an id is known by its `user_agent`.
pub(crate) fn consumer(
    name: GroupName,
    body: &LeaseRequest,
    credential: Option<CredentialName>,
    user_agent: &str,
) -> Result<Consumer, Problem> {
    if name.owner().is_some() {
        return Err(LeaseError::GroupOfService { group: name }.into());
    }
    let client = client(body.client.as_ref(), credential, user_agent)?;
    let plan = plan(&name, body)?;
    if plan.state_version.is_some() {
        name.timer_topic()
            .map_err(|error| wrong(format!("the service cannot have timers: {error}")))?;
    }
    if plan.workers.is_some() && client.id.is_none() {
        return Err(wrong(
            "plan.workers needs client.id, so that the node can tell which process crashed",
        ));
    }
    check_mistakes(&[
        (
            body.sequence.is_some() && plan.workers.is_none(),
            "sequence needs client.id and plan.workers",
        ),
        (
            !body.holding.is_empty() && body.sequence.is_none(),
            "holding needs sequence, so that the node can ignore outdated requests",
        ),
    ])?;
    let group = match client.id {
        _ if !plan.is_broadcast => name,
        // The group follows its client from node to node, as it would follow a data directory.
        Some(id) => name.owned_by(GroupOwner::Directory(id)).map_err(|it| wrong(it.to_string()))?,
        None => return Err(wrong("plan.broadcast needs client.id, which names the service")),
    };
    Ok(Consumer { client, group, plan })
}

/// The parts of a lease request that may differ between a consumer's requests.
pub(crate) fn lease_call(
    body: &LeaseRequest,
    holder: Option<&Secret>,
) -> Result<LeaseCall, Problem> {
    within("the length of holding", body.holding.len() as u64, 0..=HOLDING_MAX as u64)?;
    let tokens =
        body.holding.iter().map(|token| token.parse()).collect::<Result<_, LeaseError>>()?;
    Ok(LeaseCall {
        terms: terms(body)?,
        holding: body.sequence.map(|sequence| Holding { sequence, tokens }),
        crash: body.crash.clone(),
        holder: holder.cloned(),
    })
}

fn terms(body: &LeaseRequest) -> Result<LeaseTerms, Problem> {
    let n_events_max = within("max_events", body.max_events.unwrap_or(1), LEASE_EVENTS)?;
    let wait_ms = within("wait_ms", body.wait_ms.unwrap_or(LEASE_WAIT_MS_DEFAULT), LEASE_WAIT_MS)?;
    let lease_ms = within("lease_ms", body.lease_ms.unwrap_or(LEASE_MS_DEFAULT), LEASE_MS)?;
    let [wait, duration] = [wait_ms, lease_ms].map(Duration::from_millis);
    Ok(LeaseTerms { n_events_max: n_events_max as usize, wait, duration })
}

/// The hash by which all nodes know a client.
pub(crate) fn client_id(id: &str) -> Result<u64, Problem> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if (1..=CLIENT_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed) {
        return Ok(key_hash(&[], id));
    }
    Err(wrong(format!(
        "a client ID must have 1 to {CLIENT_ID_BYTES_MAX} letters, digits, `_` or `-`"
    )))
}

pub(crate) fn within(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, Problem> {
    if range.contains(&value) {
        return Ok(value);
    }
    Err(wrong(format!("{field} is {value}; it must be {} to {}", range.start(), range.end())))
}

/// Fails with the text of the first mistake whose condition is true.
pub(crate) fn check_mistakes(mistakes: &[(bool, &str)]) -> Result<(), Problem> {
    mistakes.iter().find(|&&(is_made, _)| is_made).map_or(Ok(()), |&(_, detail)| Err(wrong(detail)))
}

pub(crate) fn wrong(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::WRONG_SHAPE, detail)
}

fn client(
    body: Option<&ClientRequest>,
    credential: Option<CredentialName>,
    user_agent: &str,
) -> Result<ClientIdentity, Problem> {
    let cut = |text: &str| text.chars().take(ID_BYTES_MAX).collect();
    let language = language(user_agent);
    let Some(ClientRequest { id, program, version, host, pid, services: groups, drain_timeout_ms }) =
        body
    else {
        let program = Program { name: cut(user_agent), language, ..Program::default() };
        return Ok(ClientIdentity { credential, id: None, program, services: Vec::new() });
    };
    within("the length of client.services", groups.len() as u64, 0..=PERMISSIONS_MAX as u64)?;
    Ok(ClientIdentity {
        credential,
        id: Some(client_id(id)?),
        program: Program {
            name: cut(program),
            language,
            version: cut(version),
            host: cut(host),
            pid: *pid,
            drain_timeout_ms: *drain_timeout_ms,
        },
        services: groups.iter().cloned().map(group).collect::<Result<_, _>>()?,
    })
}

/// The libraries name themselves in the user agent, as in `catalog tidings-python/0.1.0`.
fn language(user_agent: &str) -> Language {
    let mut libraries = user_agent.split(' ').filter_map(|product| product.split_once('/'));
    match libraries.next_back() {
        Some(("tidings-python", _)) => Language::Python,
        Some(("tidings-typescript", _)) => Language::TypeScript,
        _ => Language::Http,
    }
}

fn plan(group: &GroupName, body: &LeaseRequest) -> Result<Plan, Problem> {
    let default = PlanRequest::default();
    let options = body.plan.as_ref().unwrap_or(&default);
    let workers = options.workers.map(|n| within("plan.workers", n, 1..=WORKERS_MAX as u64));
    let batching = match &options.batch {
        Some(batch) => Batching {
            size: within("plan.batch.size", batch.size, BATCH_EVENTS)? as usize,
            wait: Duration::from_millis(within(
                "plan.batch.wait_ms",
                batch.wait_ms,
                BATCH_WAIT_MS,
            )?),
        },
        None => Batching::default(),
    };
    let mut plan = Plan {
        handlers: handlers(body, options)?,
        workers: workers.transpose()?.map(|n| n as usize),
        creates_topics: !options.handlers.is_empty(),
        ignored: options.ignore.clone(),
        start: match options.from {
            Some(StartPosition::Latest) => GroupStart::Now,
            Some(StartPosition::Earliest) => GroupStart::Earliest,
            None => GroupStart::by_default(options.state_version.is_some() || options.broadcast),
        },
        is_broadcast: options.broadcast,
        propagated: options.propagate.clone(),
        limit: limit("plan.limit", &options.limit.clone().unwrap_or_default())?,
        tenant_limit: options.limit_per_key_prefix.as_ref().map(tenant_limit).transpose()?,
        batching,
        state_version: options.state_version,
        schedules: schedules(group, options)?,
        workflows: Vec::new(),
        workflow_specs: Vec::new(),
    };
    add_workflows(&mut plan, options)?;
    check_names(&plan)?;
    check_options(&plan)?;
    Ok(plan)
}

fn limit(field: &str, body: &LimitRequest) -> Result<Limit, Problem> {
    let given = [
        (body.per_second, Period::Second),
        (body.per_minute, Period::Minute),
        (body.per_hour, Period::Hour),
    ];
    let mut rates =
        given.into_iter().filter_map(|(n, period)| Some(Rate { n_attempts: n?, period }));
    let rate = rates.next();
    if rates.next().is_some() {
        return Err(wrong(format!(
            "{field} takes only one of per_second, per_minute and per_hour"
        )));
    }
    Ok(Limit { concurrency: body.concurrency, rate })
}

fn tenant_limit(body: &TenantLimitRequest) -> Result<TenantLimit, Problem> {
    let &TenantLimitRequest { separator, concurrency, per_second, per_minute, per_hour } = body;
    let of_each = LimitRequest { concurrency, per_second, per_minute, per_hour };
    Ok(TenantLimit { separator, limit: limit("plan.limit_per_key_prefix", &of_each)? })
}

/// The cron schedules that the handlers of a plan declare. The expressions are checked when the client joins, and not
/// for each lease.
fn schedules(
    group: &GroupName,
    options: &PlanRequest,
) -> Result<DeclaredSchedules, ScheduleRefused> {
    let schedules = options.handlers.iter().filter_map(|it| it.schedule.as_ref()).map(|it| {
        let zone = it.zone.as_deref().unwrap_or(ZONE_DEFAULT).to_owned();
        (it.name.as_str(), Timing { expression: it.cron.clone(), zone })
    });
    let declared = cron::declared(group, schedules)?;
    if options.broadcast && !declared.is_empty() {
        Err(ScheduleRefused::Broadcast)
    } else {
        Ok(declared)
    }
}

fn handlers(body: &LeaseRequest, options: &PlanRequest) -> Result<Vec<PlannedHandler>, Problem> {
    let retry = retry(options.retry.as_ref(), RetryPolicy::default())?;
    let policy = HandlerPolicy { retry, ..HandlerPolicy::default() };
    if !options.handlers.is_empty() {
        if !body.topics.is_empty() || !body.types.is_empty() {
            return Err(wrong("plan.handlers replaces topics and types; omit them"));
        }
        return options.handlers.iter().map(|it| handler(it, policy)).collect();
    }
    let of = |topics, types| PlannedHandler {
        topics,
        types,
        policy,
        is_batched: false,
        max_silence: Duration::ZERO,
        priority: Priority::Normal,
        is_cancellable: false,
        is_routed: false,
    };
    let timers = options.state_version.map(|_| of(BTreeSet::new(), [TIMER_TYPE.to_owned()].into()));
    Ok([of(patterns(&body.topics)?, body.types.clone())].into_iter().chain(timers).collect())
}

fn handler(body: &HandlerRequest, default: HandlerPolicy) -> Result<PlannedHandler, Problem> {
    if body.schedule.is_some() && (body.topic.is_some() || body.kind.is_some()) {
        return Err(wrong("a schedule handler cannot have a topic or a type"));
    }
    let is_internal = body.kind.as_deref().is_some_and(is_internal_type);
    if body.schedule.is_none() && body.topic.is_none() != is_internal {
        return Err(wrong(format!(
            "each handler needs a topic, except the handlers for {TIMER_TYPE}, {WORKFLOW_TIMER_TYPE}, \
             {KEYED_TYPE_PREFIX}TYPE and {ANSWERS_TYPE_PREFIX}TYPE"
        )));
    }
    let policy = HandlerPolicy {
        retry: retry(body.retry.as_ref(), default.retry)?,
        wait_limit: body.wait_limit_ms.map_or(default.wait_limit, Duration::from_millis),
        on_max_attempts: body.on_max_attempts.as_ref().map(|last_resort| match last_resort {
            LastResort::PauseKey => OnMaxAttempts::PauseKey,
            LastResort::DeadLetter => OnMaxAttempts::DeadLetter,
        }),
        reacts: body.on_dead_letter,
        ..default
    };
    let (topics, types) = match &body.schedule {
        Some(schedule) => ([TopicPattern::ticks()].into(), [tick_type(&schedule.name)].into()),
        None => (patterns(&body.topic)?, body.kind.iter().cloned().collect()),
    };
    let max_silence_ms =
        within("max_silence_ms", body.max_silence_ms.unwrap_or_default(), MAX_SILENCE_MS)?;
    let max_silence = Duration::from_millis(max_silence_ms);
    let priority = match body.priority {
        Some(HandlerPriority::Low) => Priority::Low,
        Some(HandlerPriority::Normal) | None => Priority::Normal,
        Some(HandlerPriority::High) => Priority::High,
    };
    Ok(PlannedHandler {
        topics,
        types,
        policy,
        is_batched: body.batch,
        max_silence,
        priority,
        is_cancellable: body.cancellable,
        is_routed: false,
    })
}

fn retry(body: Option<&RetryPolicyRequest>, default: RetryPolicy) -> Result<RetryPolicy, Problem> {
    let Some(&RetryPolicyRequest { first_ms, last_ms, attempts }) = body else {
        return Ok(default);
    };
    let first_ms = first_ms.unwrap_or_else(|| millis(default.min).min(last_ms.unwrap_or(u64::MAX)));
    let last_ms = last_ms.unwrap_or_else(|| millis(default.max).max(first_ms));
    Ok(RetryPolicy {
        min: Duration::from_millis(within("retry.first_ms", first_ms, BACK_OFF_MS)?),
        max: Duration::from_millis(within(
            "retry.last_ms",
            last_ms,
            first_ms..=*BACK_OFF_MS.end(),
        )?),
        attempts: attempts.map(u32::from).or(default.attempts),
    })
}

fn patterns<'a>(
    topics: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeSet<TopicPattern>, Problem> {
    let parse = |topic: &String| match topic.parse::<TopicPattern>() {
        Ok(pattern) if pattern == TopicPattern::ticks() => {
            Err(wrong("only a handler with a schedule gets ticks"))
        }
        parsed => parsed.map_err(|error| wrong(format!("topics: {error}"))),
    };
    topics.into_iter().map(parse).collect()
}

fn check_names(plan: &Plan) -> Result<(), Problem> {
    let topics: BTreeSet<_> = plan.handlers.iter().flat_map(|handler| &handler.topics).collect();
    let handled = plan.handlers.iter().flat_map(|handler| &handler.types);
    if topics.is_empty() {
        return Err(wrong("topics must name at least one topic"));
    }
    // The log would refuse them too, but only after every node has worked through them.
    if topics.len() > GROUP_SUBSCRIPTIONS_MAX {
        return Err(Refused::TooManySubscriptions.into());
    }
    let n_filters: usize = plan.handlers.iter().map(PlannedHandler::n_filters).sum();
    if n_filters + plan.ignored.len() > GROUP_TYPES_MAX {
        return Err(Refused::TooManyTypes.into());
    }
    if let Some(kind) = handled.clone().find(|kind| plan.ignored.contains(*kind)) {
        return Err(wrong(format!("the type {kind:?} is both handled and ignored")));
    }
    if let Some(kind) = handled
        .chain(&plan.ignored)
        .find(|it| !is_word(it) || [EXPIRY_TYPE, ANY_TYPE].contains(&it.as_str()))
    {
        return Err(wrong(format!(
            "types contains {kind:?}, which is not a valid type such as user.signed_up.v1"
        )));
    }
    within("the length of plan.propagate", plan.propagated.len() as u64, 0..=PROPAGATED_MAX)?;
    match plan.propagated.iter().find(|name| !is_word(name) || headers::is_reserved(name)) {
        Some(name) => Err(wrong(format!("the header {name:?} cannot be propagated"))),
        None => Ok(()),
    }
}

fn check_options(plan: &Plan) -> Result<(), Problem> {
    let is_stateful = plan.state_version.is_some();
    let is_batched = plan.handlers.iter().any(|handler| handler.is_batched);
    let may_be_silent = plan.handlers.iter().any(|handler| !handler.max_silence.is_zero());
    let handles_answers =
        plan.handlers.iter().flat_map(|it| &it.types).any(|it| is_answers_type(it));
    let handles_copies =
        plan.handlers.iter().flat_map(|handler| &handler.types).any(|kind| is_keyed_type(kind));
    let mistakes = [
        (
            is_stateful && plan.is_broadcast,
            "a stateful service cannot broadcast, because all instances share its state",
        ),
        (is_stateful && is_batched, "a stateful service cannot have a batch handler"),
        (!is_stateful && plan.handles_timers(), "a timer handler needs plan.state_version"),
        (!is_stateful && handles_answers, "an answer handler needs plan.state_version"),
        (!is_stateful && handles_copies, "a handler of keyed copies needs plan.state_version"),
        (is_batched && plan.workers.is_none(), "a batch handler needs plan.workers"),
        (may_be_silent && plan.workers.is_none(), "max_silence_ms needs plan.workers"),
    ];
    check_mistakes(&mistakes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_has_one_rate() {
        let hourly = LimitRequest { per_hour: 100.try_into().ok(), ..LimitRequest::default() };
        let rate = limit("plan.limit", &hourly).ok().and_then(|it| it.rate);
        assert_eq!(rate, Rate::new(100, Period::Hour));
        let both = LimitRequest { per_minute: 10.try_into().ok(), ..hourly };
        assert!(limit("plan.limit", &both).is_err());
    }

    #[test]
    fn the_user_agent_tells_the_language() {
        assert_eq!(language("catalog tidings-python/0.1.0"), Language::Python);
        assert_eq!(language("shop tidings-typescript/0.1.0"), Language::TypeScript);
        for other in ["curl/8.5.0", "tidings-python", ""] {
            assert_eq!(language(other), Language::Http, "{other}");
        }
    }
}
