//! Each usual change of a type gets the answer that real values give when the other version decodes them.

use std::collections::BTreeMap;
use std::fmt::Debug;

use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_schema::{Compatibility, Schema, can_read, can_replace};
use uuid::Uuid;

use self::Answer::{No, Unknown, Yes};
use crate::{Host, schema, types};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Yes,
    No,
    Unknown,
}

trait Version: JsonSchema + Serialize + DeserializeOwned + Debug {}
impl<T: JsonSchema + Serialize + DeserializeOwned + Debug> Version for T {}

/// `Yes` needs all values to be decoded, and `No` needs a value that is not.
#[track_caller]
fn answer<Reader: Version, Writer: Version>(values: &[Writer]) -> Answer {
    let is_decoded =
        |value| serde_json::from_str::<Reader>(&serde_json::to_string(value).unwrap()).is_ok();
    let compatibility = can_read(&schema::<Reader>(), &schema::<Writer>());
    let are_decoded = values.iter().all(is_decoded);
    let answer = match compatibility {
        Compatibility::Compatible => Yes,
        Compatibility::Breaking(_) => No,
        Compatibility::Unknown(_) => Unknown,
    };
    assert_ne!(answer, if are_decoded { No } else { Yes }, "{compatibility}, for {values:?}");
    answer
}

/// Whether new code reads old events, and whether old code reads new events.
#[track_caller]
fn answers<Old: Version, New: Version>(old: &[Old], new: &[New]) -> [Answer; 2] {
    [answer::<New, Old>(old), answer::<Old, New>(new)]
}

/// The value as the other version decodes it.
fn carried<Reader: Version>(value: impl Version) -> Reader {
    serde_json::from_value(serde_json::to_value(value).unwrap()).unwrap()
}

#[test]
fn unit_variant_added() {
    types! { enum Old { A, B } enum New { A, B, C } }
    assert_eq!(answers(&[Old::A, Old::B], &[New::A, New::C]), [Yes, No]);
}

#[test]
fn tagged_variant_added() {
    types! {
        struct Inner { n: u8 }
        #[serde(tag = "t")] enum Old { A { n: u8 }, B(Inner) }
        #[serde(tag = "t")] enum New { A { n: u8 }, B(Inner), C { s: String } }
    }
    let old = [Old::A { n: 1 }, Old::B(Inner { n: 1 })];
    let new = [New::C { s: String::new() }];
    assert_eq!(answers(&old, &new), [Yes, No]);
}

#[test]
fn untagged_variant_added() {
    types! {
        #[serde(untagged)] enum Old { A(u8), B(String) }
        #[serde(untagged)] enum New { A(u8), B(String), C(bool) }
    }
    assert_eq!(answers(&[Old::A(1), Old::B(String::new())], &[New::C(true)]), [Yes, No]);
}

#[test]
fn recursive_variant_added() {
    types! { enum Old { Leaf, Not(Box<Old>) } enum New { Leaf, Not(Box<New>), All(Vec<New>) } }
    let new = New::Not(Box::new(New::All(Vec::new())));
    assert_eq!(answers(&[Old::Not(Box::new(Old::Leaf))], &[new]), [Yes, No]);
}

#[test]
fn variant_added_beside_other() {
    types! {
        enum Old { A, #[serde(other)] Other }
        enum New { A, B, #[serde(other)] Other }
        #[serde(tag = "t")] enum OldTagged { A { n: u8 }, #[serde(other)] Other }
        #[serde(tag = "t")] enum NewTagged { A { n: u8 }, B { s: bool }, #[serde(other)] Other }
        #[serde(tag = "t", content = "c")] enum OldAdjacent { A(u8), #[serde(other)] Other }
        #[serde(tag = "t", content = "c")] enum NewAdjacent { A(u8), B(bool), #[serde(other)] Other }
    }
    assert_eq!(answers(&[Old::A, Old::Other], &[New::B]), [Yes, Yes]);
    assert_eq!(answers(&[OldTagged::A { n: 1 }], &[NewTagged::B { s: true }]), [Yes, Yes]);
    // This `other` takes no content.
    assert_eq!(answers(&[OldAdjacent::A(1)], &[NewAdjacent::B(true)]), [Yes, Unknown]);
}

#[test]
fn optional_or_default_field_added() {
    types! {
        struct Old { a: u8 }
        struct New { a: u8, b: Option<u8>, #[serde(default)] c: String }
        struct OldTree { next: Option<Box<OldTree>> }
        struct NewTree { next: Option<Box<NewTree>>, b: Option<u8> }
    }
    assert_eq!(answers(&[Old { a: 1 }], &[New { a: 1, b: Some(1), c: String::new() }]), [Yes, Yes]);
    let old = OldTree { next: Some(Box::new(OldTree { next: None })) };
    assert_eq!(answers(&[old], &[NewTree { next: None, b: Some(1) }]), [Yes, Yes]);
}

#[test]
fn required_field_added() {
    types! { struct Old { a: u8 } struct New { a: u8, plan: String } }
    assert_eq!(answers(&[Old { a: 1 }], &[New { a: 1, plan: String::new() }]), [No, Yes]);
    let said = can_read(&schema::<New>(), &schema::<Old>()).to_string();
    assert_eq!(said, r#"BREAKING: #/data/plan is required, but an event can be {"a":1}"#);
}

#[test]
fn field_added_for_a_reader_that_denies_unknown_fields() {
    types! { #[serde(deny_unknown_fields)] struct Old { a: u8 } struct New { a: u8, b: Option<u8> } }
    assert_eq!(answers(&[Old { a: 1 }], &[New { a: 1, b: None }]), [Yes, No]);
}

#[test]
fn field_renamed_with_alias() {
    types! {
        struct Old { a: u8 }
        struct New { #[serde(alias = "a")] b: u8 }
        struct Both { a: u8, b: u8 }
        #[serde(tag = "t")] enum OldTagged { V { a: u8 } }
        #[serde(tag = "t")] enum NewTagged { V { #[serde(alias = "a")] b: u8 } }
    }
    assert_eq!(answers(&[Old { a: 1 }], &[New { b: 1 }]), [Yes, No]);
    assert_eq!(answer::<New, _>(&[Both { a: 1, b: 2 }]), No);
    assert_eq!(answers(&[OldTagged::V { a: 1 }], &[NewTagged::V { b: 1 }]), [Unknown, Unknown]);
}

#[test]
fn optional_field_renamed_without_alias() {
    types! { struct Old { a: Option<u8> } struct New { b: Option<u8> } }
    assert_eq!(carried::<New>(Old { a: Some(1) }), New { b: None }, "the value is lost");
    assert_eq!(answers(&[Old { a: Some(1) }], &[New { b: Some(1) }]), [Unknown, Unknown]);
}

#[test]
fn fields_moved_into_flatten() {
    types! {
        struct Old { a: u8, b: u8 }
        struct New { a: u8, #[serde(flatten)] inner: Inner }
        struct Inner { b: u8 }
    }
    assert_eq!(answers(&[Old { a: 1, b: 2 }], &[New { a: 1, inner: Inner { b: 2 } }]), [Yes, Yes]);
}

#[test]
fn variant_added_to_a_flattened_external_enum() {
    types! {
        struct Old { id: u8, #[serde(flatten)] kind: OldKind }
        struct New { id: u8, #[serde(flatten)] kind: NewKind }
        enum OldKind { A(u8), B(bool) }
        enum NewKind { A(u8), B(bool), C(String) }
    }
    let old = [OldKind::A(1), OldKind::B(true)].map(|kind| Old { id: 1, kind });
    // The old enum could have the new name as a hidden alias.
    assert_eq!(answers(&old, &[New { id: 1, kind: NewKind::C(String::new()) }]), [Yes, Unknown]);
}

#[test]
fn untagged_variants_reordered() {
    types! {
        #[serde(untagged)] enum Old { Count(u8), Share(f32) }
        #[serde(untagged)] enum New { Share(f32), Count(u8) }
    }
    assert_eq!(carried::<New>(Old::Count(1)), New::Share(1.0), "the meaning changes");
    assert_eq!(answers(&[Old::Count(1)], &[New::Share(0.5)]), [Unknown, Unknown]);
}

#[test]
fn integer_narrowed() {
    types! { struct Number<T> { n: T } }
    assert_eq!(answers(&[Number { n: u64::MAX }], &[Number { n: u32::MAX }]), [No, Yes]);
    assert_eq!(answers(&[Number { n: i64::MIN }], &[Number { n: i32::MIN }]), [No, Yes]);
    assert_eq!(answers(&[Number { n: u32::MAX }], &[Number { n: -1_i32 }]), [No, No]);
    // The comparison finds no counterexample beyond 63 bits.
    assert_eq!(answers(&[Number { n: u64::MAX }], &[Number { n: -1_i64 }]), [Unknown, Unknown]);
    assert_eq!(answers(&[Number { n: u128::MAX }], &[Number { n: u64::MAX }]), [Unknown, Yes]);
}

#[test]
fn string_becomes_uuid() {
    types! { struct Old { id: String } struct New { id: Uuid } }
    assert_eq!(answers(&[Old { id: "bad-1".to_owned() }], &[New { id: Uuid::nil() }]), [No, Yes]);
}

#[test]
fn string_becomes_a_type_that_parses_it() {
    types! { struct Old { at: String } struct New { at: Host } struct Newer { at: Host, n: Option<u8> } }
    let new = || [New { at: Host([192, 0, 2, 7].into()) }];
    assert_eq!(answers(&[Old { at: "here".to_owned() }], &new()), [Unknown, Yes]);
    assert_eq!(answer::<Newer, _>(&new()), Yes);
    let of_python = r#"{"type":"object","required":["at"],"properties":{"at":{"type":"string","format":"ipv4"}}}"#;
    assert_eq!(
        can_read(&schema::<New>(), &Schema::parse(of_python).unwrap()),
        Compatibility::Compatible
    );
}

#[test]
fn string_gets_a_format_that_is_not_checked() {
    types! { struct Old { at: String } struct New { #[schemars(extend("format" = "hostname"))] at: Host } }
    assert_eq!(answer::<New, _>(&[Old { at: "here".to_owned() }]), Unknown);
}

#[test]
fn float_narrowed() {
    types! { struct Number<T> { n: T } }
    let answers = answers(&[Number { n: 1e300_f64 }], &[Number { n: f32::MAX }]);
    assert!(matches!(answers, [No | Unknown, Yes]), "{answers:?}");
    assert_eq!(answer::<Number<f32>, _>(&[Number { n: u64::MAX }]), Yes);
}

/// The old version writes none of these events, but other publishers and earlier versions may.
#[test]
fn a_new_version_must_decode_the_events_that_the_old_version_decoded() {
    types! {
        struct Plain { n: u8 }
        struct Defaulted { #[serde(default)] n: u8 }
        struct Aliased { #[serde(alias = "m")] n: u8 }
        struct MoreAliased { #[serde(alias = "m")] n: u8, more: Option<Tagged> }
        struct MostAliased { #[serde(alias = "m")] n: u8, more: Option<Tagged>, most: Option<Open> }
        #[serde(tag = "t")] enum Tagged { A { n: u8 }, #[serde(other)] Other }
        #[serde(tag = "t")] enum MoreTagged { A { n: u8 }, B { n: Uuid }, #[serde(other)] Other }
        enum WithContent { A, B, C(u8), #[serde(other)] Other }
        enum Open { A, B, #[serde(other)] Other }
        enum Wider { A, B, C, #[serde(other)] Other }
        enum Renamed { A, Bee, #[serde(other)] Other }
        enum Closed { A, B, Other }
    }
    let plain = schema::<Plain>();
    let aliased = schema::<Aliased>();
    let open = schema::<Open>();
    for (new, old, expected) in [
        (&schema::<Defaulted>(), &plain, "compatible"),
        (&aliased, &plain, "compatible"),
        (&schema::<MoreAliased>(), &aliased, "compatible"),
        (&schema::<MostAliased>(), &schema::<MoreAliased>(), "compatible"),
        (&schema::<Wider>(), &open, "compatible"),
        (&schema::<WithContent>(), &open, "compatible"),
        (&schema::<MoreTagged>(), &schema::<Tagged>(), "compatible"),
        (&plain, &schema::<Defaulted>(), "BREAKING: #/data/n is required"),
        (&plain, &aliased, "BREAKING: "),
        (&schema::<Closed>(), &open, "BREAKING: "),
        (&schema::<Renamed>(), &open, "unknown: #/data has the variant \"Bee\" instead of \"B\""),
    ] {
        let answer = can_replace(new, old).to_string();
        assert!(answer.starts_with(expected), "{answer} instead of {expected}");
    }
}

#[test]
fn the_wrong_field_is_named_beside_a_pattern() {
    let [reader, writer] = [r#"["zip","currency"]"#, r#"["zip"]"#].map(|required| {
        let properties = r#"{"zip":{"type":"string","pattern":"^[0-9]{5}$"}}"#;
        Schema::parse(&format!(
            r#"{{"type":"object","required":{required},"properties":{properties}}}"#
        ))
        .unwrap()
    });
    let said = can_read(&reader, &writer).to_string();
    assert!(said.starts_with("BREAKING: #/data/currency is required"), "{said}");
}

#[test]
fn keys_of_a_map_change_their_sign() {
    types! { struct Old { m: BTreeMap<i32, u8> } struct New { m: BTreeMap<u32, u8> } }
    let answers = answers(&[Old { m: [(-1, 1)].into() }], &[New { m: [(u32::MAX, 1)].into() }]);
    assert_eq!(answers, [Unknown, Unknown]);
}

/// A schema shows neither the range nor the format of a map's keys.
#[test]
fn keys_of_a_map_are_narrowed() {
    types! { struct Keyed<K: Ord> { m: BTreeMap<K, u8> } }
    let old = Keyed { m: [(u64::MAX, 1)].into() };
    let new = Keyed { m: [(1_u8, 1)].into() };
    assert_eq!(answers(&[old], &[new])[0], Unknown);
    let old = Keyed { m: [("a".to_owned(), 1)].into() };
    let new = Keyed { m: [(Uuid::nil(), 1)].into() };
    assert_eq!(answers(&[old], &[new])[0], Unknown);
}

#[test]
fn a_writer_without_values_proves_nothing() {
    let [reader, writer] =
        [r#"{"type":"string"}"#, r#"{"type":"integer","minimum":2,"maximum":1}"#]
            .map(|json| Schema::parse(json).unwrap());
    assert!(matches!(can_read(&reader, &writer), Compatibility::Unknown(_)));
}
