//! Generates the `impl Event` block.

use proc_macro2::{Ident, TokenStream};
use quote::{quote, quote_spanned};
use syn::DeriveInput;
use syn::spanned::Spanned;

use crate::options::Options;
use crate::variants;

/// Generates `impl Event for …`.
pub(crate) fn expand(input: &DeriveInput, options: &Options) -> TokenStream {
    let name = &input.ident;
    let (generics, arguments, bounds) = input.generics.split_for_impl();
    let Options { topic, event_type, variants, key, reply, .. } = options;
    let is_unordered = key.is_none();
    let codec_and_key = if variants.is_empty() {
        expand_single(name, options)
    } else {
        variants::expand(name, variants, key.as_ref())
    };
    let is_request = reply.is_some();
    let reply_type = reply.as_ref().map_or_else(|| quote!(()), |reply| quote!(#reply));
    let request = is_request.then(|| {
        quote! {
            #[automatically_derived]
            impl #generics ::tidings::publish::Request for #name #arguments #bounds {}
        }
    });
    quote! {
        #request

        #[automatically_derived]
        impl #generics ::tidings::Event for #name #arguments #bounds {
            type Reply = #reply_type;

            const IS_REQUEST: bool = #is_request;
            const IS_UNORDERED: bool = #is_unordered;
            const TOPIC: &'static str = #topic;
            const TYPE: &'static str = #event_type;

            #codec_and_key
        }
    }
}

/// The items of `impl Event` for a type with one wire name.
fn expand_single(name: &Ident, options: &Options) -> TokenStream {
    let Options { key, upgrades, .. } = options;
    let key = match key {
        Some(key) => key.expand(|path| quote_spanned!(path.span()=> &self.#path)),
        None => quote!(""),
    };
    // The type's span, so that a missing `Serialize` is reported at the type.
    let codec = quote_spanned!(name.span()=> ::tidings::codec::Json);
    // Its span, so that a missing `From` is reported at the previous type.
    let upgrade = upgrades.as_ref().map(|previous| {
        quote_spanned! {previous.span()=>
            const UPGRADES: ::core::option::Option<fn() -> ::tidings::event::EventType> =
                ::core::option::Option::Some(::tidings::event::EventType::of::<#previous>);

            fn upgrade(
                event_type: &str,
                payload: &[u8],
            ) -> ::core::result::Result<Self, ::tidings::codec::DecodeError> {
                ::tidings::event::decode_as::<#previous>(event_type, payload)
                    .map(<Self as ::core::convert::From<#previous>>::from)
            }
        }
    });
    quote! {
        fn key(&self) -> impl ::core::fmt::Display {
            #key
        }

        fn encode(
            &self,
            target: &mut ::std::vec::Vec<u8>,
        ) -> ::core::result::Result<(), ::tidings::codec::EncodeError> {
            #codec::encode(self, target)
        }

        fn decode(
            payload: &[u8],
        ) -> ::core::result::Result<Self, ::tidings::codec::DecodeError> {
            #codec::decode(payload)
        }

        fn schema() -> ::core::option::Option<::std::string::String> {
            #[allow(unused_imports)]
            use ::tidings::schema_probe::{WithSchema as _, WithoutSchema as _};
            (&::tidings::schema_probe::Probe::<Self>::NEW).schema()
        }

        #upgrade
    }
}
