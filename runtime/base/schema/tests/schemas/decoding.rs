//! The schema of a Rust type accepts the payloads that the type decodes, and names the fields of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::de::{DeserializeOwned, Error as _, Unexpected};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tidings_schema::schema_of;
use tidings_types::key::join_key;
use uuid::Uuid;

use crate::{Host, schema, text_of, types};

/// Each case is a payload, and the start of its errors. The decoder must agree that only these cases are wrong.
#[track_caller]
fn assert_judges_like_decoder<T: JsonSchema + DeserializeOwned>(cases: &[(&str, &str)]) {
    let schema = schema::<T>();
    let mut wrong = Vec::new();
    for (payload, expected) in cases {
        assert_eq!(serde_json::from_str::<T>(payload).is_ok(), expected.is_empty(), "{payload}");
        let errors: Vec<_> =
            schema.errors(payload.as_bytes()).iter().map(ToString::to_string).collect();
        if errors.is_empty() != expected.is_empty() || !errors.join("; ").starts_with(expected) {
            wrong.push(format!("{payload} has {errors:?} instead of {expected:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}\n{}", wrong.join("\n"), text_of::<T>());
}

#[test]
fn each_wrong_field_is_named() {
    types! {
        struct Parcel { id: Uuid, grams: u32, #[serde(default)] items: Vec<Item> }
        struct Item { n: i8, #[serde(default)] tags: BTreeSet<String>, from: Option<IpAddr> }
    }
    let with = |rest: &str| format!(r#"{{"id":"7D4448409DC011D1B2455FFDCE74FAD2",{rest}}}"#);
    assert_judges_like_decoder::<Parcel>(&[
        (&with(r#""grams":1,"more":2,"items":[{"n":-1,"tags":["a","a"]}]"#), ""),
        (&with(r#""grams":"heavy""#), "#/data/grams is not of type \"integer\""),
        (&with(r#""gram":1"#), "#/data/grams is required"),
        (&with(r#""grams":1.0"#), "#/data/grams is not a valid uint32"),
        (&with(r#""grams":1e3"#), "#/data/grams is not a valid uint32"),
        (&with(r#""grams":-0"#), "#/data/grams is not a valid uint32"),
        (&with(r#""grams":4294967296"#), "#/data/grams is not a valid uint32"),
        (&with(r#""grams":1,"items":[{"n":1},{"m":1}]"#), "#/data/items/1/n is required"),
        (
            &with(r#""grams":1,"items":[{"n":1,"from":"here"}]"#),
            "#/data/items/0/from is not a valid ip",
        ),
        (r#"{"id":"bad-1","grams":1}"#, "#/data/id is not a valid uuid"),
        ("{", "#/data is not JSON"),
    ]);
    assert_eq!(schema::<Parcel>().errors(br#"{"id":7,"grams":"heavy"}"#).len(), 2);
}

#[test]
fn aliases_of_fields_are_accepted_and_checked() {
    types! {
        struct Order { #[serde(alias = "sum", alias = "total")] cents: u32, parts: Option<BTreeMap<String, Vec<Part>>> }
        enum Part { Loose, Boxed(Size), Rolled { #[serde(alias = "len")] length: u8 } }
        #[serde(deny_unknown_fields)]
        struct Size { #[serde(alias = "w")] width: u8 }
    }
    assert_judges_like_decoder::<Order>(&[
        (r#"{"cents":1}"#, ""),
        (r#"{"total":1}"#, ""),
        (r#"{"sum":1,"parts":{"a":["Loose",{"Boxed":{"w":1}},{"Rolled":{"len":2}}]}}"#, ""),
        (r#"{"sum":"1"}"#, "#/data/sum is not of type"),
        (r#"{"other":1}"#, "#/data/cents is required"),
        (r#"{"cents":1,"sum":1}"#, "#/data/sum"),
        (
            r#"{"cents":1,"parts":{"a":[{"Boxed":{"w":1,"h":1}}]}}"#,
            "#/data/parts/a/0/Boxed/h is not a known field",
        ),
        (
            r#"{"cents":1,"parts":{"a":[{"Rolled":{"l":1}}]}}"#,
            "#/data/parts/a/0/Rolled/length is required",
        ),
    ]);
}

#[test]
fn aliases_of_variants_and_other_are_accepted() {
    types! {
        struct Plans { closed: Option<Closed>, open: Option<Open>, payment: Option<Payment>, kind: Option<Kind> }
        enum Closed { #[serde(alias = "Gratis")] Free, Paid }
        enum Open { /** It has a comment. */ Free, #[serde(other)] Other }
        #[serde(tag = "by")]
        enum Payment { Card { #[serde(alias = "no")] number: u64 }, #[serde(alias = "Coins")] Cash }
        #[serde(tag = "is")]
        enum Kind { Known { n: u8 }, #[serde(other)] Other }
    }
    assert_judges_like_decoder::<Plans>(&[
        (
            r#"{"closed":"Gratis","open":"Trial","payment":{"by":"Coins"},"kind":{"is":"New","x":1}}"#,
            "",
        ),
        (r#"{"closed":null,"payment":{"by":"Card","no":1}}"#, ""),
        (r#"{"closed":"Trial"}"#, "#/data/closed must be \"Free\" or \"Paid\""),
        (r#"{"open":7}"#, "#/data/open "),
        (r#"{"payment":{"by":"Cheque"}}"#, "#/data/payment/by must be \"Card\" or \"Cash\""),
        (r#"{"payment":{"by":"Card"}}"#, "#/data/payment/number is required"),
        (r#"{"payment":{"by":"Card","number":"1","x":1}}"#, "#/data/payment/number is not of type"),
        (r#"{"kind":{"is":"Known","n":"1"}}"#, "#/data/kind/n is not of type"),
    ]);
}

/// serde buffers these values, so no trial shows their aliases.
#[test]
fn hidden_aliases_are_accepted() {
    types! {
        struct Outer { id: u8, #[serde(flatten)] inner: Inner, either: Option<Either>, next: Option<Box<Tree>> }
        struct Inner { #[serde(alias = "old")] new: u8 }
        #[serde(untagged)]
        enum Either { Inner(Inner), Mode(Mode) }
        enum Mode { #[serde(alias = "Quick")] Fast }
        struct Tree { #[serde(alias = "v")] value: u8, next: Option<Box<Tree>> }
    }
    assert_judges_like_decoder::<Outer>(&[
        (r#"{"id":1,"old":1,"either":{"old":1},"next":{"v":1,"next":{"v":2,"next":{"v":3}}}}"#, ""),
        (r#"{"id":1,"new":1,"either":"Quick"}"#, ""),
        (r#"{"id":1}"#, "#/data/new is required"),
        (r#"{"id":1,"new":"1","more":1}"#, "#/data/new is not of type"),
        (r#"{"id":1,"new":1,"next":{"v":1,"next":{}}}"#, "#/data/next/next/value is required"),
    ]);
}

#[test]
fn a_field_with_a_custom_decoder_is_not_checked() {
    fn from_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
    fn null_as_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u8, D::Error> {
        Option::deserialize(deserializer).map(Option::unwrap_or_default)
    }
    types! {
        struct Account {
            #[serde(deserialize_with = "from_text")] id: u64,
            #[serde(deserialize_with = "null_as_zero")] level: u8,
            name: String,
            #[serde(default)] any: Value,
            #[serde(default)] by_number: BTreeMap<u32, bool>,
        }
    }
    assert_judges_like_decoder::<Account>(&[
        (r#"{"id":"7","level":null,"name":"a","any":[1],"by_number":{"1":true}}"#, ""),
        (r#"{"id":"7","level":1,"name":7}"#, "#/data/name is not of type"),
        (
            r#"{"id":"7","level":1,"name":"a","by_number":{"1":1}}"#,
            "#/data/by_number/1 is not of type",
        ),
    ]);
}

#[test]
fn a_custom_decoder_is_found_whatever_its_errors_say() {
    fn zero_or_one<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
        match u8::deserialize(deserializer)? {
            bit @ (0 | 1) => Ok(bit == 1),
            other => Err(D::Error::invalid_value(Unexpected::Unsigned(other.into()), &"0 or 1")),
        }
    }
    fn id_or_object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
        types! { #[serde(untagged)] enum Either { Id(String), Object { id: String } } }
        Either::deserialize(deserializer).map(|(Either::Id(id) | Either::Object { id })| id)
    }
    fn rounded<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        f64::deserialize(deserializer).map(|number| number as u64)
    }
    types! {
        struct Invoice {
            #[serde(deserialize_with = "zero_or_one")] paid: bool,
            #[serde(deserialize_with = "id_or_object")] customer: String,
            #[serde(deserialize_with = "rounded")] cents: u64,
            number: u8,
        }
    }
    assert_judges_like_decoder::<Invoice>(&[
        (r#"{"paid":1,"customer":{"id":"c"},"cents":2.0,"number":1}"#, ""),
        (r#"{"paid":1,"customer":"c","cents":2,"number":1.5}"#, "#/data/number is not"),
    ]);
    let keyed: Value =
        serde_json::from_str(&schema_of::<Invoice>(|it| it.number.to_string())).unwrap();
    assert_eq!(keyed["x-key"], "/number");
}

/// Otherwise each start would register a new version.
#[test]
fn a_fresh_default_does_not_change_the_schema() {
    types! { struct Fresh { #[serde(default = "Uuid::now_v7")] id: Uuid } }
    assert_eq!(text_of::<Fresh>(), text_of::<Fresh>());
}

#[test]
fn the_key_field_is_named_only_if_its_text_is_the_key() {
    types! {
        #[serde(rename_all = "camelCase")]
        struct Order { order_id: Uuid, email: String, shop: Shop, from: Host, to: Host }
        struct Shop { number: u8 }
    }
    let key = |key_of| {
        serde_json::from_str::<Value>(&schema_of::<Order>(key_of)).unwrap()["x-key"].clone()
    };
    assert_eq!(key(|order| order.order_id.to_string()), "/orderId");
    assert_eq!(key(|order| order.email.clone()), "/email");
    assert_eq!(key(|order| order.shop.number.to_string()), "/shop/number");
    assert_eq!(key(|order| order.email.to_lowercase()), Value::Null);
    assert_eq!(key(|order| format!("shop-{}", order.shop.number)), Value::Null);
    assert_eq!(key(|_| String::new()), Value::Null);
    assert_eq!(
        key(|order| join_key([order.shop.number.to_string(), order.email.clone()])),
        json!(["/shop/number", "/email"])
    );
    assert_eq!(key(|order| format!("{}/{}", order.shop.number, order.email)), Value::Null);
    assert_eq!(key(|order| join_key(["shop", order.email.as_str()])), Value::Null);
}
