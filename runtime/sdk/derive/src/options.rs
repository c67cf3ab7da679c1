//! Parses and checks the options in `#[event(…)]`.

use proc_macro2::Span;
use syn::meta::ParseNestedMeta;
use syn::parse::Parse;
use syn::spanned::Spanned;
use syn::{Data, DeriveInput, Error, LitStr, Result, Type};

use crate::checks::{check_field, check_topic, check_type};
use crate::key::{Key, KeyPath};
use crate::variants::{self, Variant, has_typed_variants};

const EXAMPLE: &str = "#[event(topic = \"users\", type = \"user.signed_up.v1\", key = user_id)]";

/// The options of one event type.
pub(crate) struct Options {
    pub(crate) topic: LitStr,
    /// The wire name, or that of the first variant.
    pub(crate) event_type: LitStr,
    /// Empty unless each variant has its own type.
    pub(crate) variants: Vec<Variant>,
    /// The fields of the key; `None` if the events are unordered.
    pub(crate) key: Option<Key>,
    /// The previous version of the type.
    pub(crate) upgrades: Option<Type>,
    /// The type of the reply; `None` unless the event is a request.
    pub(crate) reply: Option<Type>,
}

impl Options {
    /// Parses and checks the `event` attributes of a type.
    pub(crate) fn of(input: &DeriveInput) -> Result<Self> {
        let mut draft = Draft::default();
        for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("event")) {
            draft.place = Some(attribute.span());
            attribute.parse_nested_meta(|meta| draft.take(&meta))?;
        }
        draft.finish(input)
    }
}

#[derive(Default)]
struct Draft {
    place: Option<Span>,
    topic: Option<LitStr>,
    event_type: Option<LitStr>,
    key: Option<Key>,
    unordered: Option<Span>,
    upgrades: Option<Type>,
    reply: Option<Type>,
}

impl Draft {
    fn take(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        if meta.path.is_ident("topic") {
            return once(meta, &mut self.topic, value(meta)?);
        }
        if meta.path.is_ident("type") {
            return once(meta, &mut self.event_type, value(meta)?);
        }
        if meta.path.is_ident("key") {
            return once(meta, &mut self.key, value(meta)?);
        }
        if meta.path.is_ident("unordered") {
            return once(meta, &mut self.unordered, meta.path.span());
        }
        if meta.path.is_ident("upgrades") {
            return once(meta, &mut self.upgrades, value(meta)?);
        }
        if meta.path.is_ident("reply") {
            return once(meta, &mut self.reply, value(meta)?);
        }
        if meta.path.is_ident("codec") {
            return Err(meta.error(
                "remove `codec`: derived events are always JSON; for another format, implement \
                 `Event` manually",
            ));
        }
        Err(meta.error(
            "unknown option; expected `topic`, `type`, `key`, `unordered`, `reply` or `upgrades`",
        ))
    }

    fn finish(self, input: &DeriveInput) -> Result<Options> {
        let Some(place) = self.place else {
            let message = format!("an event needs a topic and a type name; add `{EXAMPLE}`");
            return Err(Error::new(input.ident.span(), message));
        };
        let mut problems = Vec::new();
        let missing =
            |what: &str| Error::new(place, format!("{what} is missing, as in `{EXAMPLE}`"));
        match &self.topic {
            None => problems.push(missing("`topic`")),
            Some(topic) => problems.extend(check_topic(topic).err()),
        }
        let mut variants = Vec::new();
        let has_variants = has_typed_variants(input);
        if has_variants {
            if let Some(event_type) = &self.event_type {
                problems
                    .push(Error::new(event_type.span(), "remove `type`: each variant has its own"));
            }
            if let Some(previous) = &self.upgrades {
                let message = "remove `upgrades`: add a variant for each version of a type";
                problems.push(Error::new(previous.span(), message));
            }
            match variants::parse(input, self.key.as_ref()) {
                Ok(parsed) => variants = parsed,
                Err(problem) => problems.push(problem),
            }
        } else {
            match &self.event_type {
                None => problems.push(missing("`type`")),
                Some(event_type) => problems.extend(check_type(event_type).err()),
            }
        }
        match (&self.key, self.unordered) {
            (None, None) => problems.push(Error::new(
                place,
                "`key` is missing: name a field, as in `key = user_id`, to handle events with \
                 equal values in order, or write `unordered`",
            )),
            (Some(key), Some(_)) => {
                problems.push(Error::new(key.span, "`key` and `unordered` are mutually exclusive"));
            }
            // Each variant's key fields were checked above.
            (Some(_), None) if has_variants => {}
            (Some(key), None) => {
                problems.extend(key.paths.iter().filter_map(|path| check_key(path, input).err()));
            }
            (None, Some(_)) => {}
        }
        let all = problems.into_iter().reduce(|mut all, problem| {
            all.combine(problem);
            all
        });
        let event_type = variants.first().map(|first| first.event_type.clone()).or(self.event_type);
        match (all, self.topic, event_type) {
            (None, Some(topic), Some(event_type)) => Ok(Options {
                topic,
                event_type,
                variants,
                key: self.key,
                upgrades: self.upgrades,
                reply: self.reply,
            }),
            (all, ..) => Err(all.unwrap_or_else(|| missing("`topic` or `type`"))),
        }
    }
}

fn value<T: Parse>(meta: &ParseNestedMeta<'_>) -> Result<T> {
    meta.value()?.parse()
}

fn once<T>(meta: &ParseNestedMeta<'_>, slot: &mut Option<T>, value: T) -> Result<()> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(meta.error("duplicate option")),
    }
}

fn check_key(key: &KeyPath, input: &DeriveInput) -> Result<()> {
    let Data::Struct(data) = &input.data else {
        let message = "an enum with a key needs a type for each variant; move `type = \"…\"` to an `#[event(…)]` on each";
        return Err(Error::new(key.span(), message));
    };
    check_field(key, &input.ident, &data.fields)
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::*;

    #[test]
    fn codec_is_refused_with_advice() {
        let input = syn::parse_quote! {
            #[event(topic = "jobs", type = "job.done.v1", unordered, codec = "bincode")]
            struct Done;
        };
        let error = Options::of(&input).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.starts_with("remove `codec`: derived events are always JSON"), "{error}");
    }

    #[test]
    fn mistakes_in_an_enum_are_named() {
        let cases: [(DeriveInput, &str); 6] = [
            (
                parse_quote!(
                    enum C {
                        #[event(type = "a.v1")]
                        A {
                            id: u8,
                        },
                        B {
                            id: u8,
                        },
                    }
                ),
                "each variant needs its own type",
            ),
            (
                parse_quote!(
                    enum C {
                        #[event(type = "a.v1")]
                        A { id: u8 },
                        #[event(type = "a.v1")]
                        B { id: u8 },
                    }
                ),
                "an earlier variant",
            ),
            (
                parse_quote!(
                    enum C {
                        #[event(type = "a.v1")]
                        A { name: u8 },
                    }
                ),
                "`A` has no field `id`",
            ),
            (
                parse_quote!(
                    enum C {
                        #[event(type = "a.v1")]
                        A,
                    }
                ),
                "a variant needs named fields",
            ),
            (
                parse_quote!(
                    #[serde(tag = "t")]
                    enum C {
                        #[event(type = "a.v1")]
                        A { id: u8 },
                    }
                ),
                "remove `tag`",
            ),
            (
                parse_quote!(
                    #[event(type = "c.v1")]
                    enum C {
                        #[event(type = "a.v1")]
                        A { id: u8 },
                    }
                ),
                "remove `type`",
            ),
        ];
        for (mut input, expected) in cases {
            input.attrs.push(parse_quote!(#[event(topic = "carts", key = id)]));
            let error =
                Options::of(&input).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
