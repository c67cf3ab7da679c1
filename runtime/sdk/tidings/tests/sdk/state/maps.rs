//! The maps of a key: what handlers and routes read, and when entries are stored and removed.

use std::ops::Range;
use std::time::Duration;

use tidings::api::EraseRequest;
use tidings::codec::Json;
use tidings::prelude::*;
use tidings::query::ReadStateError;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_state_machine::StateTotals;
use tokio::time::sleep;

use super::{edit, totals};

const OPEN: Map<u64, String> = Map::new("open");
const BY_TEXT: Map<(String, u64), ()> = Map::new("by-text");
/// The next version of [`OPEN`], in which a value is a [`Line`].
const OPEN_V2: Map<u64, Line> =
    Map::new("open").version(2, |_, json| Ok(Line { text: Json::decode(json)?, count: 1 }));
/// A release that knows only one field of version 2.
const OPEN_V2_EARLY: Map<u64, EarlyLine> =
    Map::new("open").version(2, |_, _| Err(Failure::fatal("it has no upgrade")));

#[derive(Serialize, Deserialize, Debug, PartialEq)]
struct Line {
    text: String,
    #[serde(default)]
    count: u32,
}

#[derive(Serialize, Deserialize)]
struct EarlyLine {
    text: String,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "commands", type = "seller.told.v1", key = seller)]
struct Told {
    seller: String,
    steps: Vec<Step>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
enum Step {
    /// Gives each of these names a text of this length.
    Fill(Range<u64>, usize),
    /// Inserts a text, and its entry in the second map.
    Put(u64, String),
    Remove(u64),
    Clear,
    /// These steps note what they read. `Get` swallows its error.
    Get(u64),
    Len,
    Names {
        range: Range<u64>,
        is_reversed: bool,
        limit: usize,
    },
    NamesOf(String),
    CountUp(u64),
    /// Changes the text of an entry as [`OPEN_V2_EARLY`], with or without reading it.
    Rename(u64, bool),
    Delete,
    ExpireIn(Duration),
    Sleep(Duration),
    FailBefore(u32),
    PanicBefore(u32),
    Skip,
    Fatal,
}

fn told(steps: impl Into<Vec<Step>>) -> Told {
    Told { seller: "ann".to_owned(), steps: steps.into() }
}

fn put(name: u64, text: &str) -> Step {
    Step::Put(name, text.to_owned())
}

const fn names(range: Range<u64>, limit: usize) -> Step {
    Step::Names { range, is_reversed: false, limit }
}

const fn names_backwards(range: Range<u64>, limit: usize) -> Step {
    Step::Names { range, is_reversed: true, limit }
}

/// Its state has a note for each read of a successful call.
struct Sellers;

impl Service for Sellers {
    const NAME: &'static str = "accounts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::told)
    }
}

impl Stateful for Sellers {
    type State = Vec<String>;
}

impl Sellers {
    async fn told(&mut self, notes: &mut Vec<String>, order: Told, cx: &mut StateCx) -> Handled {
        let mut open = cx.map(OPEN);
        let mut by_text = cx.map(BY_TEXT);
        for step in order.steps {
            match step {
                Step::Fill(names, n_bytes) => {
                    names.for_each(|name| open.insert(name, &"x".repeat(n_bytes)));
                }
                Step::Put(name, text) => {
                    open.insert(name, &text);
                    by_text.insert((text, name), &());
                }
                Step::Remove(name) => open.remove(name),
                Step::Clear => open.clear(),
                Step::Get(name) => notes.push(match open.get(name).await {
                    Ok(text) => text.unwrap_or_else(|| "none".to_owned()),
                    Err(_) => "failed".to_owned(),
                }),
                Step::Len => notes.push(open.len().await?.to_string()),
                Step::Names { range, is_reversed, limit } => {
                    let range = open.range(range).limit(limit);
                    let found = if is_reversed { range.rev() } else { range }.await?;
                    notes.push(format!("{:?}", names_in(found)));
                }
                Step::NamesOf(text) => {
                    let found = names_in(by_text.prefix(&text).await?);
                    notes.push(format!("{:?}", names_in(found.into_iter().map(|it| (it.1, ())))));
                }
                Step::CountUp(name) => {
                    let mut lines = cx.map(OPEN_V2);
                    let line = lines.get(name).await?.fatal()?;
                    lines.insert(name, &Line { count: line.count + 1, ..line });
                }
                Step::Rename(name, reads) => {
                    let mut lines = cx.map(OPEN_V2_EARLY);
                    if reads {
                        lines.get(name).await?;
                    }
                    lines.insert(name, &EarlyLine { text: "renamed".to_owned() });
                }
                Step::Delete => cx.delete_state(),
                Step::ExpireIn(delay) => cx.expire_in(delay),
                Step::Sleep(time) => sleep(time).await,
                Step::FailBefore(attempt) if cx.attempt() < attempt => Err("not yet")?,
                Step::FailBefore(_) => {}
                Step::PanicBefore(attempt) => assert!(cx.attempt() >= attempt, "not yet"),
                Step::Skip => return Err(Failure::skip("not needed")),
                Step::Fatal => return Err(Failure::fatal("never")),
            }
        }
        Ok(())
    }
}

fn names_in<K, V>(entries: impl IntoIterator<Item = (K, V)>) -> Vec<K> {
    entries.into_iter().map(|(name, _)| name).collect()
}

fn sellers() -> TestNodeBuilder {
    TestNode::builder().service(|| Sellers)
}

/// Publishes events at once, so that they share batches. Returns the notes that they have added.
async fn run(publisher: &Publisher, events: &[Told]) -> Vec<String> {
    let notes = async || publisher.state::<Sellers>("ann").await.ok().flatten().unwrap_or_default();
    let n_before = notes().await.len();
    let published = publisher.publish_all(events).await.expect("the events are stored");
    let last = published.last().expect("there is an event");
    publisher.wait_for(Sellers::NAME, last, 1.hours()).await.expect("the events are settled");
    notes().await.into_iter().skip(n_before).collect()
}

async fn stored_names(publisher: &Publisher) -> Vec<u64> {
    let entries = publisher.key::<Sellers>("ann").map(OPEN).range(..).await;
    names_in(entries.expect("the entries can be read"))
}

#[tokio::test(start_paused = true)]
async fn handler_reads_the_store_through_its_own_writes_and_those_of_its_batch() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([put(2, "a"), put(9, "ab"), put(10, "a"), put(11, "b")])]).await;
    let events = [
        told([Step::Remove(2), Step::Remove(3), put(5, "a"), Step::Get(2), Step::Get(5)]),
        told([put(9, "new"), Step::Get(9), Step::Get(10), Step::Len]),
        told([names(0..99, 3), names_backwards(0..11, 2), names(7..7, 9), names(0..99, 0)]),
        told([Step::Clear, put(1, "c"), Step::Get(10)]),
        told([Step::Len, names(0..99, 9), Step::NamesOf("a".to_owned())]),
    ];
    let expected = [
        ["none", "a"].as_slice(),
        &["new", "a", "4"],
        &["[5, 9, 10]", "[10, 9]", "[]", "[]"],
        &["none"],
        &["1", "[1]", "[2, 5, 10]"],
    ];
    assert_eq!(run(node.publisher(), &events).await, expected.concat());
    assert_eq!(stored_names(node.publisher()).await, [1]);
}

/// Each kind of failure comes in the middle of a batch, after its call has written.
#[tokio::test(start_paused = true)]
async fn only_successes_change_entries() {
    let node = sellers().start().await;
    let endings = [Step::FailBefore(3), Step::PanicBefore(2), Step::Fatal, Step::Skip];
    let mut events = Vec::new();
    let mut stored = Vec::new();
    for name in 0..100 {
        let ending = endings.get(name as usize % 23).cloned();
        if !matches!(ending, Some(Step::Fatal | Step::Skip)) {
            stored.push(name);
        }
        events
            .push(told([put(name, "a"), Step::Len].into_iter().chain(ending).collect::<Vec<_>>()));
    }
    let counts: Vec<_> = (1..=stored.len()).map(|count| count.to_string()).collect();
    assert_eq!(run(node.publisher(), &events).await, counts);
    assert_eq!(stored_names(node.publisher()).await, stored);
}

/// The first pages end at their size, and the later ones at their number of entries.
#[tokio::test(start_paused = true)]
async fn long_range_is_read_in_pages() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([Step::Fill(0..6, 100_000), Step::Fill(6..1_300, 1)])]).await;
    let kept: Vec<u64> = (0..1_300).filter(|name| ![2, 700].contains(name)).collect();
    let backwards: Vec<_> = kept.iter().rev().collect();
    let steps = [
        Step::Fill(0..1_100, 2),
        Step::Remove(2),
        Step::Remove(700),
        names(0..9_999, usize::MAX),
        names_backwards(0..9_999, usize::MAX),
        Step::Len,
    ];
    let notes = run(node.publisher(), &[told(steps)]).await;
    assert_eq!(notes, [format!("{kept:?}"), format!("{backwards:?}"), "1298".to_owned()]);
    assert_eq!(stored_names(node.publisher()).await, kept);
}

#[tokio::test(start_paused = true)]
async fn deletion_and_expiry_remove_all_entries() {
    let node = sellers().start().await;
    let publisher = node.publisher();
    run(publisher, &[told([put(1, "a")])]).await;
    let events = [told([put(2, "a"), Step::Delete, put(3, "a")]), told([names(0..9, 9)])];
    assert_eq!(run(publisher, &events).await, ["[3]"]);
    assert_eq!(stored_names(publisher).await, [3]);

    // The expiry and the next insert wait for a slow handler, so that they share a batch.
    node.publish(told([Step::ExpireIn(1.secs())])).await;
    node.publish(told([Step::Sleep(5.secs())])).await;
    sleep(3.secs()).await;
    run(publisher, &[told([put(4, "a"), Step::Len])]).await;
    assert_eq!(node.state::<Sellers>("ann").await.unwrap(), ["1"]);
    assert_eq!(stored_names(publisher).await, [4]);

    run(publisher, &[told([Step::Delete])]).await;
    assert_eq!(totals(&node).await, StateTotals::default());
}

#[tokio::test(start_paused = true)]
async fn entry_is_upgraded_when_it_is_read_and_keeps_unknown_fields() {
    let node = sellers().start().await;
    let publisher = node.publisher();
    let lines = publisher.key::<Sellers>("ann").map(OPEN_V2);
    let line = |text: &str, count| Line { text: text.to_owned(), count };
    run(publisher, &[told([put(1, "a"), put(2, "b"), put(3, "c")])]).await;
    run(publisher, &[told([Step::CountUp(1), Step::CountUp(2)])]).await;
    run(publisher, &[told([Step::Rename(1, true), Step::Rename(2, false)])]).await;

    let expected = vec![(1, line("renamed", 2)), (2, line("renamed", 0)), (3, line("c", 1))];
    assert_eq!(lines.range(..).await, Ok(expected));
    let old = publisher.key::<Sellers>("ann").map(OPEN);
    assert_eq!(old.get(3).await, Ok(Some("c".to_owned())));
    assert!(matches!(old.get(1).await, Err(StateError::UnreadableEntry { .. })));
}

/// The handler swallows the error, and must change nothing all the same.
#[tokio::test(start_paused = true)]
async fn key_waits_for_an_entry_of_a_newer_version() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([put(1, "a"), Step::CountUp(1)])]).await;
    node.publish(told([put(2, "b"), Step::Get(1)])).await;
    sleep(10.secs()).await;
    assert!(node.attempts() > 3);
    assert_eq!((node.state::<Sellers>("ann").await, node.dead_letters().await.len()), (None, 0));

    edit(&node, "ann", None).await;
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Sellers>("ann").await.unwrap(), ["none"]);
    assert_eq!(stored_names(node.publisher()).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn write_beyond_a_limit_pauses_its_key_and_changes_nothing() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([put(1, "a")])]).await;
    for (step, limit) in [
        (Step::Fill(2..3, 300_000), "of the map open has 300002 bytes; the limit is 262144"),
        (Step::Fill(2..8, 200_000), "the limit is 1048576"),
        (put(2, &"x".repeat(1_024)), "in the map by-text has 1045 bytes; the limit is 1024"),
    ] {
        node.publish(told([Step::Remove(1), step])).await;
        let message = crate::skip_paused_event(&node, "accounts").await;
        assert!(message.contains(limit), "{message}");
    }
    assert_eq!(stored_names(node.publisher()).await, [1]);
}

/// The second read comes after the removal. No call may commit what it has read before and after it.
#[tokio::test(start_paused = true)]
async fn handler_runs_again_if_an_operator_removes_its_entries() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([put(1, "a"), put(2, "b")])]).await;
    node.publish(told([Step::Get(1), Step::Sleep(3.secs()), Step::Get(2), put(3, "c")])).await;
    sleep(1.secs()).await;
    assert!(edit(&node, "ann", None).await);
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Sellers>("ann").await.unwrap(), ["none", "none"]);

    edit(&node, "ann", Some((1, r#"["edited"]"#))).await;
    assert_eq!(stored_names(node.publisher()).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn entries_survive_a_crash_and_end_with_an_erasure() {
    let node = sellers().start().await;
    run(node.publisher(), &[told([put(1, "a"), put(2, "b")])]).await;
    let node = sellers().start_on(node.crash().await).await;
    assert_eq!(run(node.publisher(), &[told([Step::Get(2), Step::Len])]).await, ["b", "2"]);

    let mut request = EraseRequest {
        keys: vec!["ann".to_owned()],
        topics: Some(vec!["*".to_owned()]),
        ..EraseRequest::default()
    };
    while let Some(cursor) =
        node.admin().erasures().erase(request.clone(), None).await.unwrap().cursor
    {
        request.cursor = Some(cursor);
    }
    assert_eq!(totals(&node).await, StateTotals::default());
    run(node.publisher(), &[told([put(3, "c")])]).await;
    assert_eq!(stored_names(node.publisher()).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn instance_reads_the_entries_of_the_groups_of_its_credential() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let own = cluster.create_credential("accounts", &["accounts=commands"], &["commands"]).await;
    let instance = cluster.start_instance(&own, sellers()).await.unwrap();
    run(instance.publisher(), &[told([put(1, "a"), put(2, "b")])]).await;
    let events = [told([Step::Remove(1), put(3, "c")]), told([Step::Len, names(0..9, 9)])];
    assert_eq!(run(instance.publisher(), &events).await, ["2", "[2, 3]"]);
    for publisher in cluster.running().map(TestNode::publisher).chain([instance.publisher()]) {
        assert_eq!(stored_names(publisher).await, [2, 3]);
    }

    let foreign = cluster.create_credential("mail", &["mail=commands"], &[]).await;
    let other = cluster.start_instance(&foreign, TestNode::builder()).await.unwrap();
    let refused = StateError::Read { service: "accounts", source: ReadStateError::Forbidden };
    assert_eq!(other.publisher().key::<Sellers>("ann").map(OPEN).len().await, Err(refused.clone()));
    assert_eq!(other.publisher().states::<Sellers>("").await, Err(refused));
}

#[tokio::test(start_paused = true)]
async fn route_reads_entries_in_pages_and_with_the_state() {
    let node = sellers().start().await;
    let steps = [Step::Fill(0..5, 100_000), put(7, "a"), put(8, "a/b"), Step::Len];
    run(node.publisher(), &[told(steps)]).await;
    let ann = node.publisher().key::<Sellers>("ann");
    let open = ann.map(OPEN);

    assert_eq!((open.len().await, open.get(7).await), (Ok(7), Ok(Some("a".to_owned()))));
    assert_eq!(open.get(6).await, Ok(None));
    assert_eq!(names_in(open.range(..=7).after(3).await.unwrap()), [4, 7]);
    assert_eq!(names_in(open.range(..).rev().before(8).limit(2).await.unwrap()), [7, 4]);
    assert_eq!(ann.map(BY_TEXT).prefix("a").await, Ok(vec![(("a".to_owned(), 7), ())]));
    for limit in [0, 1, 7] {
        let (notes, entries) = open.range(..).limit(limit).with_state().await.unwrap();
        assert_eq!((notes, entries.len()), (Some(vec!["7".to_owned()]), limit));
    }
    let of_nobody = node.publisher().key::<Sellers>("bob").map(OPEN);
    assert_eq!(of_nobody.range(..).with_state().await, Ok((None, Vec::new())));
}
