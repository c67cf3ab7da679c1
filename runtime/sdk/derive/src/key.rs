//! The option `key`: one field, or several fields in parentheses.

use proc_macro2::{Span, TokenStream};
use quote::quote;
use syn::parse::{Parse, ParseStream};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::{Error, Member, Result, Token, parenthesized, token};

const KEY_FIELDS_MAX: usize = 8;

/// Path from the event to a field of its key.
pub(crate) type KeyPath = Punctuated<Member, Token![.]>;

/// The fields of a key. There is at least one.
pub(crate) struct Key {
    pub(crate) paths: Vec<KeyPath>,
    pub(crate) span: Span,
}

impl Parse for Key {
    fn parse(input: ParseStream<'_>) -> Result<Self> {
        if !input.peek(token::Paren) {
            let path = parse_path(input)?;
            return Ok(Self { span: path.span(), paths: vec![path] });
        }
        let fields;
        let span = parenthesized!(fields in input).span.join();
        let paths: Vec<_> = fields.parse_terminated(parse_path, Token![,])?.into_iter().collect();
        if !(2..=KEY_FIELDS_MAX).contains(&paths.len()) {
            let message = format!(
                "a key in parentheses has 2 to {KEY_FIELDS_MAX} fields; write one field as `key = user_id`"
            );
            return Err(Error::new(span, message));
        }
        Ok(Self { paths, span })
    }
}

impl Key {
    /// The body of `Event::key`. `field` borrows one field, with its span, so that a missing `Display` is reported there.
    pub(crate) fn expand(&self, field: impl Fn(&KeyPath) -> TokenStream) -> TokenStream {
        let fields: Vec<_> = self.paths.iter().map(field).collect();
        match fields.as_slice() {
            [only] => only.clone(),
            [first, later @ ..] => {
                quote!(::tidings::key::CompositeKey::new(#first)#(.and(#later))*)
            }
            [] => unreachable!("a parsed key has a field"),
        }
    }
}

fn parse_path(input: ParseStream<'_>) -> Result<KeyPath> {
    Punctuated::parse_separated_nonempty(input).map_err(|error| {
        Error::new(error.span(), "`key` names a field, without quotes: `key = user_id`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_need_several_fields() {
        let n_fields = |text| syn::parse_str::<Key>(text).ok().map(|key| key.paths.len());
        assert_eq!(["a.b", "(a.b, c)", "(a, b,)"].map(n_fields), [Some(1), Some(2), Some(2)]);
        assert_eq!(["()", "(a)", "(a, \"b\")"].map(n_fields), [None; 3]);
    }
}
