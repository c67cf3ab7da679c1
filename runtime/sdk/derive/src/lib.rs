//! `#[derive(Event)]`: declares an event type's topic, wire name and ordering key.
//!
//! Mistakes that are visible in the type itself are reported at their source location: an invalid name, a key that is
//! not a field, or an unknown option.

mod key;

mod checks;

mod variants;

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
/// - `topic = "…"`: the topic to publish to. It may contain `a-z`, `0-9`, `.`, `_` and `-`.
/// - `type = "…"`: the type's wire name. It must end in a version, such as `.v1`.
/// - `key = field` or `key = outer.inner`: events with equal keys are handled in order. The field
///   must implement `Display`. Write `unordered` instead if order does not matter.
/// - `reply = Type` (optional): the event is a request, and its handler returns `Handled<Type>`. The type must
///   implement `Serialize` and `Deserialize`.
/// - `key = (seller, order)`: a composite key of two to eight fields, joined as described in
///   `tidings::key::CompositeKey`.
/// - `upgrades = Previous` (optional): handlers of this type also receive `Previous` events, and events of any type
///   that `Previous` upgrades. This type must implement `From<Previous>`.
///
/// In an enum, each variant can be an event type of its own. The enum then has all options but `type` and `upgrades`,
/// and one handler gets all its variants. A variant has named fields, or one struct, and these are its payload.
///
/// ```text
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "carts", key = cart, reply = Summary)]
/// enum CartCommand {
///     #[event(type = "cart.add_item.v1")]
///     AddItem { cart: String, item: String },
///     #[event(type = "cart.check_out.v1")]
///     CheckOut { cart: String },
/// }
/// ```
///
/// The payload is stored as JSON, so the type must implement `Serialize` and `Deserialize`. If it also implements
/// `JsonSchema`, its schema is registered, and invalid events from other publishers are rejected.
#[proc_macro_derive(Event, attributes(event))]
pub fn derive_event(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    let expanded = options::Options::of(&input).map(|options| expand::expand(&input, &options));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}
