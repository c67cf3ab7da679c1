//! Event types: which members of a group may get an event of a type.
//!
//! During a deploy, members run different versions of their service. A type that one version
//! handles and that some member does not accept is *restricted*: its events go only to the members
//! that accept it, or wait for such a member. All other events go to any member.
//!
//! A member accepts the types that it handles. It accepts a type that it ignores on purpose only
//! while no member handles that type.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use tidings_types::event::kind_without_version;
use tidings_types::layout::records::Event;
use tidings_types::limits::GROUP_TYPES_MAX;

use crate::declaration::Declaration;

/// Types that get a number in one term. A group remembers far fewer types, so only a member that invents
/// names reaches this limit. Further types are not restricted.
const NUMBERS_MAX: usize = 3 * GROUP_TYPES_MAX;

/// Index of a member in its group.
pub(super) type MemberIdx = u32;

/// The number of an event type within one group and one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TypeId(u16);

/// The event types of one group.
#[derive(Debug, Default)]
pub(super) struct EventTypes {
    names: Vec<String>,
    ids: BTreeMap<String, TypeId>,
    /// The types that the log remembers for the group, and the types that running members handle.
    declared: BTreeSet<String>,
    /// The types that a running member handles. `None` if a member handles every type.
    handled: Option<BTreeSet<String>>,
    /// Each restricted type, and the members that accept it.
    restricted: BTreeMap<TypeId, Vec<MemberIdx>>,
    /// For names without a version that some member does not know at all, a restricted version.
    restricted_names: BTreeMap<String, TypeId>,
}

impl EventTypes {
    /// Takes the types that the log remembers, and the declarations of the members that serve the
    /// group.
    pub(super) fn update(
        &mut self,
        remembered: &BTreeSet<String>,
        members: &[(MemberIdx, &Declaration)],
    ) {
        let handled = members.iter().filter_map(|(_, declaration)| declaration.handled.as_ref());
        let handles_all = handled.clone().count() < members.len();
        let handled: BTreeSet<String> = handled.flatten().cloned().collect();
        self.declared = remembered.union(&handled).cloned().collect();
        self.handled = (!handles_all).then_some(handled);
        self.restricted.clear();
        self.restricted_names.clear();
        for name in self.declared.clone() {
            if NUMBERS_MAX <= self.names.len() && !self.ids.contains_key(&name) {
                continue;
            }
            let has_handler = self.has_handler(&name);
            let accepting = members.iter().filter(|(_, declaration)| {
                if has_handler { declaration.handles(&name) } else { declaration.accepts(&name) }
            });
            let accepting: Vec<_> = accepting.map(|&(member, _)| member).collect();
            if accepting.len() == members.len() {
                continue;
            }
            let id = self.id_or_new(&name);
            let base = kind_without_version(&name);
            if !members.iter().all(|(_, declaration)| knows_a_version(declaration, base)) {
                self.restricted_names.insert(base.to_owned(), id);
            }
            self.restricted.insert(id, accepting);
        }
    }

    /// The restriction that applies to an event, if any. There is no restriction outside of a
    /// deploy.
    pub(super) fn restriction(&self, event: &Event) -> Option<TypeId> {
        if self.restricted.is_empty() { None } else { self.restriction_of_type(event.kind()) }
    }

    /// The restriction that applies to events of this type, if any.
    ///
    /// A version that no member has declared follows a declared version of its type. So it becomes
    /// a dead letter of a member that knows the type, and an older member does not skip it.
    fn restriction_of_type(&self, name: &str) -> Option<TypeId> {
        if self.declared.contains(name) {
            self.ids.get(name).copied().filter(|id| self.restricted.contains_key(id))
        } else {
            self.restricted_names.get(kind_without_version(name)).copied()
        }
    }

    pub(super) fn is_accepted_by(&self, id: TypeId, member: MemberIdx) -> bool {
        self.restricted.get(&id).is_none_or(|members| members.contains(&member))
    }

    /// Whether any member may get events of this type.
    pub(super) fn is_accepted(&self, id: TypeId) -> bool {
        self.restricted.get(&id).is_none_or(|members| !members.is_empty())
    }

    pub(super) fn restricted(&self) -> impl Iterator<Item = TypeId> {
        self.restricted.keys().copied()
    }

    /// Whether a handler runs for events of this type. Limits apply only to such events.
    pub(super) fn has_handler(&self, name: &str) -> bool {
        self.handled.as_ref().is_none_or(|handled| handled.contains(name))
    }

    pub(super) fn name(&self, id: TypeId) -> &str {
        self.names.get(id.0 as usize).expect("every number was issued by this table")
    }

    fn id_or_new(&mut self, name: &str) -> TypeId {
        if let Some(&id) = self.ids.get(name) {
            return id;
        }
        let id = TypeId(u16::try_from(self.names.len()).expect("a group's types are bounded"));
        self.names.push(name.to_owned());
        self.ids.insert(name.to_owned(), id);
        id
    }
}

fn knows_a_version(declaration: &Declaration, base: &str) -> bool {
    let Some(handled) = &declaration.handled else { return true };
    [handled, &declaration.ignored].into_iter().any(|names| {
        let later = names.range::<str, _>((Bound::Included(base), Bound::Unbounded));
        later
            .take_while(|name| name.starts_with(base))
            .any(|name| kind_without_version(name) == base)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    fn handling(handled: &[&str]) -> Declaration {
        Declaration { handled: Some(names(handled)), ..Declaration::default() }
    }

    fn takers(types: &EventTypes, name: &str) -> Vec<MemberIdx> {
        let takes = |&member: &MemberIdx| {
            types.restriction_of_type(name).is_none_or(|id| types.is_accepted_by(id, member))
        };
        (0..2).filter(takes).collect()
    }

    /// An old member must get neither a new type nor a new version, and the new member must not get
    /// a version that it has dropped.
    #[test]
    fn types_go_to_the_members_that_handle_them() {
        let (old, new) = (handling(&["a.v1", "b.v1"]), handling(&["a.v1", "b.v2", "c.v1"]));
        let mut types = EventTypes::default();
        types.update(&names(&[]), &[(0, &old), (1, &new)]);
        assert_eq!(takers(&types, "a.v1"), [0, 1]);
        assert_eq!(takers(&types, "b.v1"), [0]);
        assert_eq!(takers(&types, "b.v2"), [1]);
        assert_eq!(takers(&types, "c.v1"), [1]);
        assert_eq!(takers(&types, "b.v3"), [0, 1], "both make it a dead letter");
        assert_eq!(takers(&types, "c.v2"), [1], "the old member would skip it");
        assert_eq!(takers(&types, "d.v1"), [0, 1], "nobody has declared it");
    }

    /// Numbers are kept for a whole term, and an instance can declare other types with each message.
    #[test]
    fn invented_types_do_not_grow_the_table_for_ever() {
        let (mut types, honest) = (EventTypes::default(), handling(&["a.v1"]));
        for round in 0..4 {
            let invented = (0..GROUP_TYPES_MAX).map(|number| format!("t{round}.{number}.v1"));
            let hostile =
                Declaration { handled: Some(invented.collect()), ..Declaration::default() };
            types.update(&names(&[]), &[(0, &honest), (1, &hostile)]);
        }
        assert_eq!(types.names.len(), NUMBERS_MAX);
        assert_eq!(takers(&types, "a.v1"), [0]);
    }

    /// After a rollback, a remembered type must wait until a member ignores it on purpose.
    #[test]
    fn remembered_type_waits_until_it_is_ignored() {
        let (remembered, old) = (names(&["a.v1", "c.v1"]), handling(&["a.v1"]));
        let mut types = EventTypes::default();
        types.update(&remembered, &[(0, &old), (1, &old)]);
        assert!(takers(&types, "c.v1").is_empty());
        let ignoring = Declaration { ignored: names(&["c.v1"]), ..old.clone() };
        types.update(&remembered, &[(0, &old), (1, &ignoring)]);
        assert_eq!(takers(&types, "c.v1"), [1]);
        assert!(!types.has_handler("c.v1"));
        types.update(&remembered, &[(0, &handling(&["a.v1", "c.v1"])), (1, &ignoring)]);
        assert_eq!(takers(&types, "c.v1"), [0], "a handler comes first");
    }
}
