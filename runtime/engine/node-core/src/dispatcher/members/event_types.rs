//! Event types: which members of a group may get an event, by its topic and its type.
//!
//! During a deploy, members run different *versions* of their service. The first rule that applies to an event decides:
//!
//! | event | goes to |
//! |---|---|
//! | a running version handles it, and can read its key's state | these versions |
//! | a running version handles it | these versions |
//! | the group remembers a handler for it | the versions that ignore it on purpose |
//! | the group remembers its type for another topic, or another version of its type | the versions that know the type, and so make it a dead letter unless they ignore it |
//! | any other | any member, which passes it over until a [catch-up](crate::dispatcher::catch_up) |
//!
//! An event that not every version may get is *restricted*. If no version may get it, it waits.

use std::collections::BTreeMap;

use tidings_core::declaration::Declaration;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::id::TopicId;
use tidings_types::layout::catch_up::TopicType;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::RowFormat;
use tidings_types::name::TopicName;

/// Index of a member in its group.
pub(crate) type MemberIdx = u32;

/// The versions that may get an event. It is small, because each waiting key has capacity for one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Restriction {
    /// The generation of the versions that the restriction refers to. A restriction of an earlier generation holds
    /// nothing back, so that its events are examined again.
    generation: u16,
    /// The index of the first of these versions. If there is none, the index of the filter that has lost its handler.
    first: u16,
    /// A bit for each version from the first on. Versions beyond these bits leave the event to the others.
    versions: u16,
}

/// How a version treats a type. Among several versions, the highest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Handling {
    Unaware,
    Ignores,
    Handles,
}

impl Handling {
    pub(crate) const fn is_decided(self) -> bool {
        !matches!(self, Self::Unaware)
    }
}

/// The topics, filters and versions of one group.
#[derive(Debug, Default)]
pub(crate) struct EventTypes {
    topics: BTreeMap<TopicId, TopicName>,
    /// The filters that the log remembers for the group.
    remembered: EventFilters,
    /// One declaration for all members that handle and ignore the same events, and have the same state version.
    versions: Vec<Declaration>,
    version_of: BTreeMap<MemberIdx, usize>,
    /// Counts the changes of `remembered` and `versions`.
    generation: u16,
    /// Whether any event can have a restriction. Outside of a deploy, one version has all remembered filters, and no
    /// event needs a look.
    may_restrict: bool,
    /// The topics of the group's timers and ticks.
    own_topics: Vec<TopicId>,
}

impl EventTypes {
    pub(crate) fn set_topics(&mut self, topics: &BTreeMap<TopicId, TopicName>) {
        self.topics.clone_from(topics);
        let own = topics.iter().filter(|(_, name)| name.is_timer_topic() || name.is_tick_topic());
        self.own_topics = own.map(|(&topic, _)| topic).collect();
    }

    /// The topics to which the leader appends the group's timers, answers and ticks when they are due.
    pub(crate) fn own_topics(&self) -> &[TopicId] {
        &self.own_topics
    }

    pub(crate) const fn topics(&self) -> &BTreeMap<TopicId, TopicName> {
        &self.topics
    }

    /// The name by which handlers know a topic; empty if the group no longer reads it.
    pub(crate) fn shown(&self, topic: TopicId) -> &str {
        self.topics.get(&topic).map_or("", TopicName::shown)
    }

    /// Takes the filters that the log remembers, and the declarations of the members that serve the group.
    pub(crate) fn update(
        &mut self,
        remembered: &EventFilters,
        members: &[(MemberIdx, &Declaration)],
    ) {
        let mut versions: Vec<_> = members.iter().map(|&(_, declaration)| declaration).collect();
        versions.sort_by_key(|&it| version_key(it));
        versions.dedup_by_key(|&mut it| version_key(it));
        let position = |own| versions.partition_point(|it| version_key(it) < version_key(own));
        self.version_of = members.iter().map(|&(member, own)| (member, position(own))).collect();
        if self.remembered == *remembered
            && self.versions.iter().map(version_key).eq(versions.iter().copied().map(version_key))
        {
            return;
        }
        let mut handled = versions.iter().filter_map(|it| it.handled.as_ref());
        self.may_restrict = versions.len() > 1
            || versions
                .iter()
                .any(|version| version.is_stateful() && version.state_version().is_none())
            || handled.any(|own| remembered.iter().any(|it| !own.covers(it)));
        self.versions = versions.into_iter().cloned().collect();
        self.remembered.clone_from(remembered);
        self.generation = self.generation.wrapping_add(1);
    }

    pub(crate) const fn may_restrict(&self) -> bool {
        self.may_restrict
    }

    /// The restriction that applies to an event whose key has a row of this format, if any.
    #[inline]
    pub(crate) fn restriction(
        &self,
        topic: TopicId,
        event: &Event,
        row: RowFormat,
    ) -> Option<Restriction> {
        if self.may_restrict {
            self.find_restriction(self.shown(topic), event.kind(), row)
        } else {
            None
        }
    }

    /// If no version can read the state, the event still goes to one. Its failure tells operators why the key waits.
    /// A library that declares no state version would crash on a history, so such an event waits for another member.
    fn find_restriction(&self, topic: &str, kind: &str, row: RowFormat) -> Option<Restriction> {
        let can_parse =
            |version: &Declaration| !row.has_history || version.state_version().is_some();
        if row.state_version > 1 {
            let can_handle = |version: &Declaration| {
                can_parse(version)
                    && version.state_version().is_none_or(|known| known >= row.state_version)
                    && version.handles(topic, kind)
            };
            let readers = self.restrict_to(can_handle)?;
            if readers.versions != 0 {
                return Some(readers);
            }
        }
        self.find_restriction_among(topic, kind, can_parse)
    }

    fn find_restriction_among(
        &self,
        topic: &str,
        kind: &str,
        is_candidate: impl Fn(&Declaration) -> bool,
    ) -> Option<Restriction> {
        let handling =
            self.restrict_to(|version| is_candidate(version) && version.handles(topic, kind))?;
        if handling.versions != 0 {
            return Some(handling);
        }
        let (filter, mut others) = match self.remembered.find(topic, kind) {
            Some(filter) => (filter, self.restrict_to(|it| it.ignored.matches(topic, kind))?),
            None => {
                let knows =
                    |it: &Declaration| it.filter_sets().any(|own| own.find_related(kind).is_some());
                (self.remembered.find_related(kind)?, self.restrict_to(knows)?)
            }
        };
        if others.versions == 0 {
            others.first = self.remembered.position(filter).expect("it was found there") as u16;
        }
        Some(others)
    }

    /// The restriction to the versions that accept an event; `None` if all versions accept it.
    fn restrict_to(&self, accepts: impl Fn(&Declaration) -> bool) -> Option<Restriction> {
        let mut first = None;
        let mut versions = 0;
        let mut n_accepting = 0;
        for (idx, _) in (0_u16..).zip(&self.versions).filter(|(_, version)| accepts(version)) {
            versions |= bit((idx - *first.get_or_insert(idx)).into());
            n_accepting += 1;
        }
        let generation = self.generation;
        let first = first.unwrap_or_default();
        (n_accepting < self.versions.len()).then_some(Restriction { generation, first, versions })
    }

    pub(crate) fn is_accepted_by(&self, restriction: Restriction, member: MemberIdx) -> bool {
        let Restriction { generation, first, versions } = restriction;
        let distance = self.version_of.get(&member).and_then(|it| it.checked_sub(first.into()));
        generation != self.generation || distance.is_some_and(|it| versions & bit(it) != 0)
    }

    /// Whether any member may get events with this restriction.
    pub(crate) fn is_accepted(&self, restriction: Restriction) -> bool {
        self.missing_handler(restriction).is_none()
    }

    /// The filter whose handler these events wait for, unless a member may get them.
    pub(crate) fn missing_handler(&self, restriction: Restriction) -> Option<&EventFilter> {
        let is_missing = restriction.generation == self.generation && restriction.versions == 0;
        if is_missing { self.remembered.get(usize::from(restriction.first)) } else { None }
    }

    /// How the versions treat a type; `None` until a member has declared one.
    pub(crate) fn handling(&self, TopicType { topic, type_hash }: TopicType) -> Option<Handling> {
        let topic = self.shown(topic);
        let of_version = |version: &Declaration| {
            let Some(handled) = &version.handled else { return Handling::Handles };
            match handled.find_by_hash(topic, type_hash) {
                Some(filter) if filter.event_type.is_some() => Handling::Handles,
                _ if version.ignored.find_by_hash(topic, type_hash).is_some() => Handling::Ignores,
                Some(_) => Handling::Handles,
                None => Handling::Unaware,
            }
        };
        self.versions.iter().map(of_version).max()
    }

    /// Whether a handler runs for an event. Limits apply only to such events.
    pub(crate) fn has_handler(&self, topic: TopicId, event: &Event) -> bool {
        self.versions.iter().any(|it| it.handles(self.shown(topic), event.kind()))
    }
}

const fn version_key(declaration: &Declaration) -> (Option<&EventFilters>, &EventFilters) {
    (declaration.handled.as_ref(), &declaration.ignored)
}

const fn bit(idx: usize) -> u16 {
    if idx < u16::BITS as usize { 1 << idx } else { 0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses words of the form `TOPIC/TYPE`.
    fn filters(words: &str) -> EventFilters {
        let pairs = words.split_whitespace().map(|it| it.split_once('/').unwrap());
        pairs.map(|(topic, kind)| EventFilter::new(topic.parse().unwrap(), kind)).collect()
    }

    fn version(handled: &str, ignored: &str) -> Declaration {
        Declaration {
            handled: Some(filters(handled)),
            ignored: filters(ignored),
            ..Declaration::default()
        }
    }

    /// A group with these members, which also remembers the filters of a `withdrawn` version.
    fn group(withdrawn: &str, members: &[Declaration]) -> EventTypes {
        let handled =
            members.iter().filter_map(|it| it.handled.clone()).chain([filters(withdrawn)]);
        let mut types = EventTypes::default();
        types.update(
            &handled.flat_map(|it| it.to_vec()).collect(),
            &Vec::from_iter((0..).zip(members)),
        );
        types
    }

    fn takers(types: &EventTypes, topic: &str, kind: &str) -> Vec<MemberIdx> {
        let restriction = types
            .find_restriction(topic, kind, RowFormat::default())
            .filter(|_| types.may_restrict);
        let takes =
            |&member: &MemberIdx| restriction.is_none_or(|it| types.is_accepted_by(it, member));
        types.version_of.keys().copied().filter(takes).collect()
    }

    #[test]
    fn a_migrated_key_goes_to_the_members_that_can_read_it() {
        let members = [
            ("t/a.v1 t/old.v1", Some(1)),
            ("t/a.v1", Some(2)),
            ("t/a.v1", Some(10)),
            ("t/b.v1", None),
            ("t/b.v1", Some(2)),
        ];
        let types = group("", &members.map(|(kinds, n)| version(kinds, "").with_state_version(n)));
        let takers = |kind, state_version| -> Vec<MemberIdx> {
            let restriction =
                types.find_restriction("t", kind, RowFormat { state_version, has_history: false });
            let takes = |&member: &MemberIdx| {
                restriction.is_none_or(|restriction| types.is_accepted_by(restriction, member))
            };
            (0..5).filter(takes).collect()
        };
        assert_eq!(takers("a.v1", 1), [0, 1, 2]);
        assert_eq!(takers("a.v1", 2), [1, 2]);
        assert_eq!(takers("a.v1", 3), [2]);
        assert_eq!(takers("a.v1", 11), [0, 1, 2], "any of them reports that the state is too new");
        assert_eq!(takers("old.v1", 2), [0]);
        assert_eq!(takers("b.v1", 2), [3, 4], "an older library may read any version");
    }

    #[test]
    fn a_key_with_a_history_never_goes_to_a_library_without_histories() {
        let old = version("t/a.v1 tidings.timers/tidings.expiry.v1", "");
        let new = old.clone().with_state_version(Some(1));
        let row = RowFormat { state_version: 1, has_history: true };

        let mixed = group("", &[old.clone(), new]);
        let restriction = mixed.find_restriction("t", "a.v1", row).unwrap();
        assert_eq!([0, 1].map(|member| mixed.is_accepted_by(restriction, member)), [false, true]);
        assert_eq!(mixed.find_restriction("t", "a.v1", RowFormat::default()), None);

        let only_old = group("", &[old]);
        assert!(only_old.may_restrict());
        let restriction = only_old.find_restriction("t", "a.v1", row).unwrap();
        assert_eq!(only_old.missing_handler(restriction).unwrap().kind(), "a.v1");
    }

    /// An old member must get neither a new type nor a new version, and the new member must not get
    /// a version that it has dropped.
    #[test]
    fn types_go_to_the_members_that_handle_them() {
        let types = group("", &[version("t/a.v1 t/b.v1", ""), version("t/a.v1 t/b.v2 t/c.v1", "")]);
        assert_eq!(takers(&types, "t", "a.v1"), [0, 1]);
        assert_eq!(takers(&types, "t", "b.v1"), [0]);
        assert_eq!(takers(&types, "t", "b.v2"), [1]);
        assert_eq!(takers(&types, "t", "c.v1"), [1]);
        assert_eq!(takers(&types, "t", "b.v3"), [0, 1], "both make it a dead letter");
        assert_eq!(takers(&types, "t", "c.v2"), [1], "the old member would skip it");
        assert_eq!(takers(&types, "u", "c.v1"), [1], "only the new member sees the wrong topic");
        assert_eq!(takers(&types, "t", "d.v1"), [0, 1], "nobody has declared it");
    }

    #[test]
    fn events_of_a_withdrawn_version_wait_until_they_are_ignored() {
        let cases = [
            ("t/c.v1", "t", "c.v1"),
            ("u/a.v1", "u", "a.v1"),
            ("u/*", "u", "a.v1"),
            ("*/*", "t", "c.v1"),
        ];
        for (canary, topic, kind) in cases {
            let old = || version("t/a.v1", "");
            let mut types = group(canary, &[old()]);
            let waiting = types.find_restriction(topic, kind, RowFormat::default()).unwrap();
            assert_eq!(types.missing_handler(waiting), filters(canary).first());
            assert!(takers(&types, topic, kind).is_empty());
            assert_eq!(takers(&types, "t", "a.v1"), [0]);

            let remembered = types.remembered.clone();
            let ignoring = version("t/a.v1", &format!("{topic}/{kind}"));
            types.update(&remembered, &[(0, &old()), (1, &old())]);
            assert!(!types.is_accepted(waiting), "a further old member wakes no key");
            types.update(&remembered, &[(0, &old()), (1, &ignoring)]);
            assert!(types.is_accepted(waiting));
            assert_eq!(takers(&types, topic, kind), [1]);
            types.update(&remembered, &[(0, &version(canary, "")), (1, &ignoring)]);
            assert_eq!(takers(&types, topic, kind), [0], "a handler comes first");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// There can be more versions than a restriction has bits.
        #[test]
        fn an_event_with_a_running_handler_reaches_only_such_handlers(
            members in prop::collection::vec(("([tu]\\*?/[ab*] ){1,3}", "([t*]/[ab])?"), 1..40),
        ) {
            let members: Vec<_> = members.iter().map(|it| version(&it.0, &it.1)).collect();
            let takers = takers(&group("", &members), "t", "a");
            prop_assert!(!takers.is_empty());
            let has_handler = members.iter().any(|it| it.handles("t", "a"));
            prop_assert!(takers.iter().all(|&it| members[it as usize].handles("t", "a") == has_handler));
        }
    }
}
