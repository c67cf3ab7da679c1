//! `#[derive(Event)]`: declares an event type's topic, wire name and ordering key.
//!
//! Reports each mistake that is visible in the type alone at its place in the source:
//! an invalid name, a key that is not a field, or an unknown option.

mod key;

mod options;

mod expand;

use proc_macro::TokenStream;
use syn::{DeriveInput, parse_macro_input};

/// Implements `tidings::Event`.
///
/// ```text
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
/// struct UserSignedUp { user_id: Uuid, email: String }
/// ```
///
/// - `topic = "…"`: topic to which events of this type are published. Allowed are `a-z`, `0-9`,
///   `.`, `_` and `-`.
/// - `type = "…"`: wire name of the type. It ends in a version, such as `.v1`.
/// - `key = field` or `key = outer.inner`: events with equal keys are handled in order. The field
///   must implement `Display`. Write `unordered` instead if order does not matter.
/// - `reply = Type` (optional): the event is a request, and its handler returns `Handled<Type>`. The type must
///   implement `Serialize` and `Deserialize`.
/// - `key = (seller, order)`: a key of two to eight fields, which are joined as `tidings::key::CompositeKey` says.
/// - `upgrades = Previous` (optional): a handler of this type also gets the events of the type `Previous`,
///   and of the types that `Previous` upgrades. This type must implement `From<Previous>`.
///
/// The content is stored as JSON, so the type must implement `Serialize` and `Deserialize`. If it also
/// implements `JsonSchema`, its schema is registered, and wrong events from other publishers are refused.
#[proc_macro_derive(Event, attributes(event))]
pub fn derive_event(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    let expanded = options::Options::of(&input).map(|options| expand::expand(&input, &options));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}
