//! Checks the values of options.

use proc_macro2::Ident;
use syn::spanned::Spanned;
use syn::{Error, Fields, LitStr, Member, Result};

use crate::key::KeyPath;

const NAME_BYTES_MAX: usize = 128;
const TYPE_BYTES_MAX: usize = 255;

pub(crate) fn check_topic(topic: &LitStr) -> Result<()> {
    let name = topic.value();
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    let has_tokens = name.split('.').all(|token| !token.is_empty());
    if name.len() <= NAME_BYTES_MAX && has_tokens && name.chars().all(is_allowed) {
        return Ok(());
    }
    let message = "invalid topic: use 1 to 128 characters of a-z, 0-9, '.', '_' and '-', without \
                   empty parts between dots";
    Err(Error::new(topic.span(), message))
}

pub(crate) fn check_type(event_type: &LitStr) -> Result<()> {
    let name = event_type.value();
    let version = name.rsplit_once(".v").filter(|(base, _)| !base.is_empty());
    let is_number =
        |digits: &str| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    if !version.is_some_and(|(_, digits)| is_number(digits)) {
        let message = format!("a type name must end in its version: \"{name}.v1\"");
        return Err(Error::new(event_type.span(), message));
    }
    if name.len() <= TYPE_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    let message = "invalid type name: use 1 to 255 printable ASCII characters without spaces";
    Err(Error::new(event_type.span(), message))
}

/// Checks that a struct or a variant has the field with which a key's path begins.
pub(crate) fn check_field(key: &KeyPath, owner: &Ident, fields: &Fields) -> Result<()> {
    let Some(first) = key.first() else { return Ok(()) };
    let members: Vec<Member> = fields.members().collect();
    if members.contains(first) {
        return Ok(());
    }
    let name = |member: &Member| match member {
        Member::Named(name) => format!("`{name}`"),
        Member::Unnamed(index) => format!("`{}`", index.index),
    };
    let message = match fields {
        Fields::Unit => format!("`{owner}` has no fields; write `unordered`"),
        _ => {
            let names: Vec<_> = members.iter().map(name).collect();
            format!("`{owner}` has no field {}; it has {}", name(first), names.join(", "))
        }
    };
    Err(Error::new(first.span(), message))
}
