//! Turns rows into one batch for the log. A row that is refused becomes a report, and holds up no other row.

use std::collections::BTreeMap;

use tidings_node::error::CommandError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::{Destination, SourceBatch};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::Refused;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;

use crate::outbox::failure::Failure;
use crate::outbox::row::{Row, position_text};
use crate::outbox::settings::Outbox;
use crate::refusal;

/// A service may repeat a request with its id, and a database that falls back to an older copy can collect a published
/// row again. Ids alone would not do: after such a fallback, a sequence gives out old ids for new rows.
const DUPLICATE_CHECK: DuplicateCheck = DuplicateCheck::Content;

/// The batch for the rows after the position `published`. The last rows are removed if they do not fit.
pub(super) async fn build(
    (outbox, node): (&Outbox, &NodeHandle),
    published: u64,
    rows: &mut Vec<Row>,
) -> Result<SourceBatch, Failure> {
    let topics = check(outbox, node, rows).await?;
    let mut batch = SourceBatch::after(published);
    let erased = node.erased_keys().await?;
    let is_erased = |row: &Row| row.is_erased(&erased);
    for row in &*rows {
        if is_erased(row) {
            batch.end_at(row.position, BTreeMap::new());
            continue;
        }
        let fits = if let Some(report) = row.report() {
            let topic = node.publisher().topic(&outbox.refused_topic).await?;
            let (id, headers) = (position_text(row.position), &row.report_headers());
            let event =
                NewEvent { headers, ..refusal::event(&id, node.wall_ms(), &report, &row.fields) };
            let destination = Destination { topic, is_scheduled: false };
            batch.push(row.position, destination, (&event, DuplicateCheck::Off))
        } else {
            let topic = *topics.get(&row.topic).expect("a row without a topic is refused");
            let destination = Destination { topic, is_scheduled: row.is_scheduled };
            batch.push(row.position, destination, (&row.event(), DUPLICATE_CHECK))
        };
        if !fits {
            break;
        }
    }
    rows.retain(|row| row.position <= batch.through() && !is_erased(row));
    Ok(batch)
}

/// Refuses the rows that their topics do not take, and returns the topics of the other rows.
async fn check(
    outbox: &Outbox,
    node: &NodeHandle,
    rows: &mut [Row],
) -> Result<BTreeMap<String, TopicId>, Failure> {
    let mut by_topic = BTreeMap::<String, Vec<&mut Row>>::new();
    for row in rows {
        if row.refusal.is_none() {
            by_topic.entry(row.topic.clone()).or_default().push(row);
        }
    }
    let mut topics = BTreeMap::new();
    for (name, mut rows) in by_topic {
        match find_topic(outbox, node, &name).await? {
            Ok(topic) => {
                check_room(node, (topic, &name), &rows)?;
                check_schemas(node, topic, &mut rows).await?;
                topics.insert(name, topic);
            }
            Err(reason) => rows.into_iter().for_each(|row| row.refusal = Some(reason.clone())),
        }
    }
    Ok(topics)
}

/// The topic, which is created if necessary, or the reason why it takes no rows.
async fn find_topic(
    outbox: &Outbox,
    node: &NodeHandle,
    name: &str,
) -> Result<Result<TopicId, String>, CommandError> {
    let (name, publisher) = match outbox.topic(name) {
        Ok(name) => (name, node.publisher()),
        Err(reason) => return Ok(Err(reason)),
    };
    match publisher.topic(&name).await {
        Ok(topic) => {
            publisher.add_publisher(topic, outbox.group.as_str());
            Ok(Ok(topic))
        }
        Err(CommandError::Refused(refused @ Refused::TooManyTopics)) => {
            Ok(Err(refused.to_string()))
        }
        Err(error) => Err(error),
    }
}

/// A lack of space is temporary, so these rows are not refused: they wait in the database, in order.
fn check_room(
    node: &NodeHandle,
    (topic, name): (TopicId, &str),
    rows: &[&mut Row],
) -> Result<(), Failure> {
    let room = node.publisher().check_room(topic, rows.iter().any(|row| row.is_scheduled));
    room.map_err(|cause| Failure::NoRoom { topic: name.to_owned(), cause })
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
