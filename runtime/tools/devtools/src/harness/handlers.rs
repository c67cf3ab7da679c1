//! The handlers that the versions of a service have announced in their journals.

use std::collections::BTreeSet;

use tidings_checker::program::matches_pattern;

/// A handler of a service, by its topic and its type, each of which can be a pattern.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Handler {
    pub(super) topic: String,
    pub(super) kind: String,
}

#[derive(Debug, Default)]
pub(super) struct Handlers {
    first: BTreeSet<Handler>,
    /// The handlers of the new version; empty without a deploy or a canary.
    new: BTreeSet<Handler>,
}

impl Handlers {
    pub(super) fn add(&mut self, handler: Handler, is_new_version: bool) {
        if is_new_version { &mut self.new } else { &mut self.first }.insert(handler);
    }

    /// Whether the first version of the service has a handler for the topic.
    pub(super) fn reads(&self, topic: &str) -> bool {
        self.first.iter().any(|handler| matches_pattern(&handler.topic, topic))
    }

    /// Whether the service reads the topic from the start, and has a version without a handler for the type.
    pub(super) fn may_ignore(&self, topic: &str, kind: &str) -> bool {
        let reads = |handler: &Handler| matches_pattern(&handler.topic, topic);
        let lacks = |version: &BTreeSet<Handler>| {
            !version.is_empty()
                && !version.iter().any(|it| reads(it) && matches_pattern(&it.kind, kind))
        };
        self.reads(topic) && (lacks(&self.first) || lacks(&self.new))
    }

    /// The handlers that only the new version has.
    pub(super) fn added(&self) -> Vec<Handler> {
        self.new.difference(&self.first).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a lost event would pass as an ignored event.
    #[test]
    fn a_type_that_each_version_handles_may_not_be_ignored() {
        let mut handlers = Handlers::default();
        handlers.add(Handler { topic: "orders.*".to_owned(), kind: "placed".to_owned() }, false);
        assert!(!handlers.may_ignore("orders.eu", "placed"));
        handlers.add(Handler { topic: "orders.eu".to_owned(), kind: "*".to_owned() }, true);
        assert!(!handlers.may_ignore("orders.eu", "placed"));
        assert!(
            handlers.may_ignore("orders.eu", "paid") && handlers.may_ignore("orders.us", "placed")
        );
    }
}
