//! The crate as the author of a service uses it, on whole nodes inside the test process.

mod ask_backlog;
mod asks;
mod auctions;
mod authoring;
mod cancellations;
mod cells;
mod chaos;
mod child_actors;
mod cluster;
mod examples;
mod faults;
mod node;
mod outcomes;
mod reexports;
mod renames;
mod replies;
mod schedules;
mod services;
mod state;
mod steps;
mod tickets;
mod traces;
mod values;
mod vectors;
mod workflows;

/// Waits until an event has paused its key, dead-letters it as an operator would, and returns its error.
async fn skip_paused_event(node: &tidings::testkit::TestNode, service: &str) -> String {
    use tidings_admin::NodeInternals;
    use tidings_types::name::{GroupName, TopicName};
    use tidings_types::offset::Offset;

    let group = GroupName::new(service).expect("the name is valid");
    for _ in 0..600 {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let (retrying, _) = node.admin().groups().retrying(&group, 100).await.expect("it exists");
        if let Some(paused) = retrying.into_iter().find(|event| event.next_attempt_at.is_none()) {
            let topic = TopicName::new(paused.topic).expect("the name is valid");
            let position = Offset::new(paused.offset).into();
            let dead_letters = node.admin().dead_letters();
            dead_letters.add(&group, &topic, position, "skipped").await.expect("it is unsettled");
            return paused.message;
        }
    }
    panic!("no key of {service} is paused")
}
