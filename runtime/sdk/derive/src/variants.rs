//! An enum whose variants each have their own event type.

use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Attribute, Data, DeriveInput, Error, Fields, LitStr, Member, Meta, Result};

use crate::checks::{check_field, check_type};
use crate::key::{Key, KeyPath};

const EXAMPLE: &str = "#[event(type = \"cart.add_item.v1\")]";
/// With these options of serde and schemars, a variant is not just its fields under its name, or has another index.
const TAGGING_OPTIONS: [&str; 9] = [
    "tag",
    "untagged",
    "skip",
    "skip_deserializing",
    "skip_serializing",
    "other",
    "from",
    "try_from",
    "into",
];

/// One variant, with its wire name.
pub(crate) struct Variant {
    name: Ident,
    pub(crate) event_type: LitStr,
    fields: Fields,
}

/// Whether the type is an enum that names an event type for any of its variants.
pub(crate) fn has_typed_variants(input: &DeriveInput) -> bool {
    let Data::Enum(data) = &input.data else { return false };
    data.variants.iter().any(|variant| variant.attrs.iter().any(is_event))
}

/// Parses and checks the variants of such an enum.
pub(crate) fn parse(input: &DeriveInput, key: Option<&Key>) -> Result<Vec<Variant>> {
    let Data::Enum(data) = &input.data else { return Ok(Vec::new()) };
    if !input.generics.params.is_empty() {
        return Err(Error::new(input.generics.span(), "an enum of event types cannot be generic"));
    }
    check_tagging(&input.attrs)?;
    let mut variants: Vec<Variant> = Vec::new();
    for variant in &data.variants {
        check_tagging(&variant.attrs)?;
        let event_type = type_of(variant)?;
        if variants.iter().any(|earlier| earlier.event_type.value() == event_type.value()) {
            return Err(Error::new(event_type.span(), "an earlier variant has this type"));
        }
        match &variant.fields {
            Fields::Named(_) => {
                for path in key.iter().flat_map(|key| &key.paths) {
                    check_field(path, &variant.ident, &variant.fields)?;
                }
            }
            Fields::Unnamed(fields) if fields.unnamed.len() == 1 => {}
            _ => {
                let message =
                    "a variant needs named fields, or one struct: its payload is a JSON object";
                return Err(Error::new(variant.ident.span(), message));
            }
        }
        let name = variant.ident.clone();
        variants.push(Variant { name, event_type, fields: variant.fields.clone() });
    }
    Ok(variants)
}

fn is_event(attribute: &Attribute) -> bool {
    attribute.path().is_ident("event")
}

fn type_of(variant: &syn::Variant) -> Result<LitStr> {
    let mut event_type = None;
    for attribute in variant.attrs.iter().filter(|attribute| is_event(attribute)) {
        attribute.parse_nested_meta(|meta| {
            if !meta.path.is_ident("type") || event_type.is_some() {
                return Err(
                    meta.error("a variant takes only one `type`; the enum has the other options")
                );
            }
            event_type = Some(meta.value()?.parse::<LitStr>()?);
            Ok(())
        })?;
    }
    let Some(event_type) = event_type else {
        let message = format!("each variant needs its own type; add `{EXAMPLE}`");
        return Err(Error::new(variant.ident.span(), message));
    };
    check_type(&event_type)?;
    Ok(event_type)
}

fn check_tagging(attributes: &[Attribute]) -> Result<()> {
    for attribute in attributes {
        let Meta::List(options) = &attribute.meta else { continue };
        if !options.path.is_ident("serde") && !options.path.is_ident("schemars") {
            continue;
        }
        for token in options.tokens.clone() {
            if let TokenTree::Ident(option) = token
                && TAGGING_OPTIONS.iter().any(|name| option == name)
            {
                let message = format!("remove `{option}`: the event's type names the variant");
                return Err(Error::new(option.span(), message));
            }
        }
    }
    Ok(())
}

/// The items of `impl Event` that depend on the variant. The first variant stands for the enum, and the others follow
/// it as if they were its earlier versions, so that one handler gets them all.
pub(crate) fn expand(name: &Ident, variants: &[Variant], key: Option<&Key>) -> TokenStream {
    let types: Vec<_> = variants.iter().map(|variant| &variant.event_type).collect();
    let names = variants.iter().map(|variant| &variant.name);
    let indexes: Vec<_> = (0_u32..).take(variants.len()).collect();
    let keys = variants.iter().map(|variant| key_arm(variant, key));
    let descriptions =
        (0..).zip(&types).map(|(idx, event_type)| describe(name, event_type, idx, types.len()));
    let second = next_after(0, types.len());
    let first_schema = schema(name, 0);
    quote! {
        const TYPES: &'static [&'static str] = &[#(#types),*];
        const UPGRADES: ::core::option::Option<fn() -> ::tidings::event::EventType> = #second;

        fn variant_type(idx: u32) -> ::tidings::event::EventType {
            match idx {
                #(#indexes => #descriptions,)*
                _ => ::core::unreachable!("the enum has no such variant"),
            }
        }

        fn type_of(&self) -> ::tidings::event::EventType {
            <Self as ::tidings::Event>::variant_type(match self {
                #(Self::#names { .. } => #indexes,)*
            })
        }

        fn key(&self) -> impl ::core::fmt::Display {
            match self { #(#keys,)* }
        }

        fn encode(
            &self,
            target: &mut ::std::vec::Vec<u8>,
        ) -> ::core::result::Result<(), ::tidings::codec::EncodeError> {
            ::tidings::variant::encode(self, target)
        }

        fn decode(payload: &[u8]) -> ::core::result::Result<Self, ::tidings::codec::DecodeError> {
            ::tidings::variant::decode::<Self, 0>(payload)
        }

        fn upgrade(
            event_type: &str,
            payload: &[u8],
        ) -> ::core::result::Result<Self, ::tidings::codec::DecodeError> {
            match event_type {
                #(#types => ::tidings::variant::decode::<Self, #indexes>(payload),)*
                _ => ::core::result::Result::Err(::tidings::codec::DecodeError::new(
                    ::core::format_args!("no variant has the type {event_type}"),
                )),
            }
        }

        fn schema() -> ::core::option::Option<::std::string::String> {
            #first_schema
        }
    }
}

fn describe(name: &Ident, event_type: &LitStr, idx: u32, n_variants: usize) -> TokenStream {
    if idx == 0 {
        return quote!(::tidings::event::EventType::of::<Self>());
    }
    let schema = schema(name, idx);
    let next = next_after(idx, n_variants);
    quote!(::tidings::variant::describe::<Self, #idx>(#event_type, || #schema, #next))
}

fn next_after(idx: u32, n_variants: usize) -> TokenStream {
    let next = idx + 1;
    if (next as usize) < n_variants {
        quote!(::core::option::Option::Some(|| <Self as ::tidings::Event>::variant_type(#next)))
    } else {
        quote!(::core::option::Option::None)
    }
}

fn schema(name: &Ident, idx: u32) -> TokenStream {
    quote!({
        #[allow(unused_imports)]
        use ::tidings::schema_probe::{WithSchema as _, WithoutSchema as _};
        (&::tidings::schema_probe::VariantProbe::<#name, #idx>::NEW).schema()
    })
}

/// The match arm that returns a variant's key.
fn key_arm(variant: &Variant, key: Option<&Key>) -> TokenStream {
    let name = &variant.name;
    let Some(key) = key else { return quote!(Self::#name { .. } => "") };
    let (pattern, value) = if let Fields::Named(_) = variant.fields {
        let mut firsts: Vec<&Member> = Vec::new();
        for first in key.paths.iter().filter_map(KeyPath::first) {
            if !firsts.contains(&first) {
                firsts.push(first);
            }
        }
        (quote!({ #(#firsts,)* .. }), key.expand(|path| quote_spanned!(path.span()=> &#path)))
    } else {
        let content = quote!(content);
        (quote!((#content)), key.expand(|path| quote_spanned!(path.span()=> &#content.#path)))
    };
    quote!(Self::#name #pattern => ::std::string::ToString::to_string(&#value))
}
