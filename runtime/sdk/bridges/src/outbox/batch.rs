//! Turns rows into one batch for the log. A row that is refused becomes a report, and holds up no other row.

use std::collections::{BTreeMap, BTreeSet};

use tidings_actors::error::CommandError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::{Destination, SourceBatch};
use tidings_types::credential::Forbidden;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::Refused;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::headers::claimed_emitters;
use tidings_types::name::{GroupName, TopicName};
use tracing::warn;

use crate::outbox::failure::Failure;
use crate::outbox::row::{Row, position_text};
use crate::outbox::settings::Outbox;
use crate::refusal;

/// The check by which the log recognizes a repeat of a row. A service may repeat a request with its id, and a database
/// that falls back to an older copy can collect a published row again. Ids alone would not do: after such a fallback, a
/// sequence gives out old ids for new rows.
const DUPLICATE_CHECK: DuplicateCheck = DuplicateCheck::Content;

/// Adds rows to an empty batch, and removes from `rows` those that do not fit. If the batch is too small, it returns
/// the position of the last row that it has taken. `topics` is the result of [`check`].
pub(super) async fn fill(
    outbox: &Outbox,
    node: &NodeHandle,
    topics: &BTreeMap<String, TopicId>,
    batch: &mut SourceBatch,
    rows: &mut Vec<Row>,
) -> Result<Option<u64>, Failure> {
    let has_refusals = rows.iter().any(|row| row.refusal.is_some());
    let report_topic = if has_refusals { report_topic(outbox, node).await? } else { None };
    let mut n_added = 0;
    for row in &*rows {
        let fits = if let Some(report) = row.report() {
            let id = position_text(row.position);
            let headers = &row.report_headers();
            let event =
                NewEvent { headers, ..refusal::event(&id, node.wall_ms(), &report, &row.fields) };
            report_topic.is_none_or(|topic| {
                let destination = Destination { topic, timing: EventTiming::Immediate };
                batch.push(row.position, destination, &event, DuplicateCheck::Off)
            })
        } else {
            let topic = *topics.get(&row.topic).expect("a row without a topic is refused");
            let destination = Destination { topic, timing: EventTiming::of(row.is_scheduled) };
            batch.push(row.position, destination, &row.event(), DUPLICATE_CHECK)
        };
        if !fits {
            break;
        }
        n_added += 1;
    }
    if n_added == rows.len() {
        return Ok(None);
    }
    rows.truncate(n_added);
    Ok(Some(rows.last().expect("an empty batch takes every event").position))
}

/// The topic for reports, unless it is full or cannot be created. That must not stop the good rows, and the database
/// keeps each refused row with its reason anyway.
async fn report_topic(outbox: &Outbox, node: &NodeHandle) -> Result<Option<TopicId>, CommandError> {
    let publisher = node.publisher();
    let refused = match publisher.topic(&outbox.refused_topic).await {
        Ok(topic) => match publisher.check_capacity(topic, EventTiming::Immediate) {
            Ok(()) => return Ok(Some(topic)),
            Err(refused) => refused,
        },
        Err(CommandError::Refused(refused)) => refused,
        Err(error) => return Err(error),
    };
    warn!(outbox = outbox.name, %refused, "refused rows get no reports");
    Ok(None)
}

/// Refuses the rows that claim to be emitted by a group which the credential of the outbox does not cover. The name of
/// the outbox is the default source, and an operator has chosen it.
async fn check_emitters(
    outbox: &Outbox,
    node: &NodeHandle,
    rows: &mut [Row],
) -> Result<(), CommandError> {
    let Some(credential) = &outbox.config.publish_as else { return Ok(()) };
    let mut claimed = BTreeSet::<GroupName>::new();
    for row in &*rows {
        claimed.extend(claimed_emitters(&row.headers()));
    }
    claimed.retain(|group| group.as_str() != outbox.name.as_str());
    if claimed.is_empty() {
        return Ok(());
    }
    let name = credential.clone();
    let foreign = node.read_state(move |state| {
        let permissions = &state.credential(&name)?.permissions;
        claimed.retain(|group| state.groups().is_foreign(group, permissions));
        Some(claimed)
    });
    // Without the credential, the check of their topics makes the rows wait.
    let Some(foreign) = foreign.await? else { return Ok(()) };
    for row in rows.iter_mut().filter(|row| row.refusal.is_none()) {
        let groups = claimed_emitters(&row.headers());
        if let Some(group) = groups.into_iter().find(|group| foreign.contains(group)) {
            let forbidden = Forbidden::Emitter { credential: credential.clone(), group };
            row.refusal = Some(forbidden.to_string());
        }
    }
    Ok(())
}

/// Refuses the rows that may not become events, and returns the topics of the other rows.
pub(super) async fn check(
    outbox: &Outbox,
    node: &NodeHandle,
    rows: &mut [Row],
) -> Result<BTreeMap<String, TopicId>, Failure> {
    check_emitters(outbox, node, rows).await?;
    let mut by_topic = BTreeMap::<String, Vec<&mut Row>>::new();
    for row in rows {
        if row.refusal.is_none() {
            by_topic.entry(row.topic.clone()).or_default().push(row);
        }
    }
    let mut topics = BTreeMap::new();
    let mut no_new_topic = None;
    for (name, mut rows) in by_topic {
        let found = match allowed_topic(outbox, node, &name)? {
            Ok(name) => find_topic(outbox, node, &name, &mut no_new_topic).await?,
            Err(reason) => Err(reason),
        };
        match found {
            Ok(topic) => {
                node.publisher().add_publisher(topic, outbox.group.as_str());
                check_schemas(node, topic, &mut rows).await?;
                topics.insert(name, topic);
            }
            Err(reason) => rows.into_iter().for_each(|row| row.refusal = Some(reason.clone())),
        }
    }
    Ok(topics)
}

/// The topic that a row names, or the reason why the settings or the credential of the outbox forbid it.
pub(super) fn allowed_topic(
    outbox: &Outbox,
    node: &NodeHandle,
    name: &str,
) -> Result<Result<TopicName, String>, Failure> {
    let topic = outbox.topic(name);
    let Some(name) = &outbox.config.publish_as else { return Ok(topic) };
    let credential = node
        .credential_named(name)
        .filter(|it| !it.is_expired(node.wall_ms()))
        .ok_or_else(|| Failure::NoCredential(name.clone()))?;
    Ok(topic.and_then(|topic| {
        if credential.permissions.may_publish(&topic) {
            return Ok(topic);
        }
        Err(format!("the credential {name} may not publish to the topic {topic}"))
    }))
}

/// The topic, which is created if necessary, or the reason why it cannot be created. `no_new_topic` remembers that
/// reason, so that a thousand wrong names do not cost a thousand commands.
async fn find_topic(
    outbox: &Outbox,
    node: &NodeHandle,
    name: &TopicName,
    no_new_topic: &mut Option<String>,
) -> Result<Result<TopicId, String>, CommandError> {
    let publisher = node.publisher();
    if let Some(topic) = publisher.known_topic(name) {
        return Ok(Ok(topic));
    }
    let credential = outbox.config.publish_as.as_ref();
    let created = if outbox.names_topic(name) && credential.is_none() {
        publisher.topic(name).await
    } else if let Some(reason) = no_new_topic {
        return Ok(Err(reason.clone()));
    } else if credential.is_some() {
        publisher.topic_on_behalf_of(name, credential).await
    } else {
        node.topic_for_outbox(&outbox.group, name).await
    };
    let reason = match created {
        Ok(topic) => return Ok(Ok(topic)),
        Err(CommandError::Refused(Refused::QuotaExceeded(exceeded))) => format!(
            "the outbox has used up its quota of {} {}, and cannot create more topics",
            exceeded.limit, exceeded.quota
        ),
        Err(CommandError::Refused(
            refused @ (Refused::TooManyTopics
            | Refused::DiskQuotaUsedUp { .. }
            | Refused::FullInCell { .. }),
        )) => {
            format!("the outbox cannot create more topics: {refused}")
        }
        Err(error) => return Err(error),
    };
    Ok(Err(no_new_topic.insert(reason).clone()))
}

/// Refuses the rows that do not match their schema, and fills in the keys that a schema takes from the payload.
async fn check_schemas(
    node: &NodeHandle,
    topic: TopicId,
    rows: &mut [&mut Row],
) -> Result<(), Failure> {
    let events: Vec<_> = rows.iter().map(|row| row.event()).collect();
    let checked = node.check_events(topic, &events, usize::MAX, None).await?;
    for (idx, key) in checked.keys {
        let row = rows.get_mut(idx).expect("it was checked");
        row.fields.key = key;
        row.refusal = row.event().check().err().map(|error| error.to_string());
    }
    for (idx, refusal) in checked.refused {
        rows.get_mut(idx).expect("it was checked").refusal = Some(refusal.to_string());
    }
    Ok(())
}
