//! The names of entries, and the texts as which they are stored in every language.

use tidings_types::key::{KEY_SEPARATOR, join_key, split_key};
use uuid::Uuid;

/// The digits of `u64::MAX`. Each number is stored with that many, so that the texts sort as the numbers do.
const NUMBER_DIGITS: usize = 20;

/// The type of the names in a [`Map`](super::Map): `String`, `u64`, `u32`, `Uuid`, or a tuple of two to four of these.
///
/// Entries are sorted by the bytes of their stored names. A number is stored with 20 digits, and the parts of a tuple
/// are joined like [the fields of a key](crate::key::CompositeKey). For a type of your own, implement this trait and
/// [`AsName<Self>`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot name the entries of a map",
    note = "a name is a `String`, a `u64`, a `u32`, a `Uuid`, or a tuple of two to four of these"
)]
pub trait Name: AsName<Self> + Sized + Send + 'static {
    /// The reverse of [`AsName::to_name`]. `None` if no value has this text.
    fn from_name(text: &str) -> Option<Self>;
}

/// A value that stands for a name of the type `K`, as `&str` does for `String`.
#[diagnostic::on_unimplemented(message = "this map's entry names are `{K}`, not `{Self}`")]
pub trait AsName<K> {
    /// The text that is stored.
    fn to_name(&self) -> String;
}

/// The beginning of names of the type `K`: the first characters of a `String`, or the first parts of a tuple.
#[diagnostic::on_unimplemented(
    message = "names of the type `{K}` do not begin with `{Self}`",
    note = "a prefix is the beginning of a `String`, or the first parts of a tuple"
)]
pub trait NamePrefix<K> {
    /// The text with which the stored names begin.
    fn to_prefix(&self) -> String;
}

impl<K, T: AsName<K> + ?Sized> AsName<K> for &T {
    fn to_name(&self) -> String {
        T::to_name(self)
    }
}

impl<K, T: NamePrefix<K> + ?Sized> NamePrefix<K> for &T {
    fn to_prefix(&self) -> String {
        T::to_prefix(self)
    }
}

impl AsName<String> for str {
    fn to_name(&self) -> String {
        self.to_owned()
    }
}

impl AsName<Self> for String {
    fn to_name(&self) -> String {
        self.clone()
    }
}

impl Name for String {
    fn from_name(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
}

impl NamePrefix<String> for str {
    fn to_prefix(&self) -> String {
        self.to_owned()
    }
}

impl NamePrefix<Self> for String {
    fn to_prefix(&self) -> String {
        self.clone()
    }
}

impl AsName<Self> for Uuid {
    fn to_name(&self) -> String {
        self.to_string()
    }
}

impl Name for Uuid {
    fn from_name(text: &str) -> Option<Self> {
        text.parse().ok().filter(|id: &Self| id.to_name() == text)
    }
}

macro_rules! number_names {
    ($($number:ty),*) => {$(
        impl AsName<Self> for $number {
            fn to_name(&self) -> String {
                format!("{self:0NUMBER_DIGITS$}")
            }
        }

        impl Name for $number {
            fn from_name(text: &str) -> Option<Self> {
                let is_padded = text.len() == NUMBER_DIGITS && !text.starts_with('+');
                text.parse().ok().filter(|_| is_padded)
            }
        }
    )*};
}

number_names!(u64, u32);

/// Each part has its type in the name, the type that stands for it, and its index.
macro_rules! tuple_names {
    ($($part:ident $given:ident $idx:tt),*) => {
        impl<$($part, $given: AsName<$part>),*> AsName<($($part),*)> for ($($given),*) {
            fn to_name(&self) -> String {
                join_key([$(self.$idx.to_name()),*])
            }
        }

        impl<$($part: Name),*> Name for ($($part),*) {
            fn from_name(text: &str) -> Option<Self> {
                let mut parts = split_key(text);
                let name = ($($part::from_name(&parts.next()?)?),*);
                parts.next().is_none().then_some(name)
            }
        }
    };
}

tuple_names!(A P 0, B Q 1);
tuple_names!(A P 0, B Q 1, C R 2);
tuple_names!(A P 0, B Q 1, C R 2, D S 3);

/// The first part of a name as its prefix.
macro_rules! first_parts {
    ($($given:ty => $part:ty),*) => {$(
        first_parts!($given => $part; B);
        first_parts!($given => $part; B, C);
        first_parts!($given => $part; B, C, D);
    )*};
    ($given:ty => $part:ty; $($later:ident),*) => {
        impl<$($later),*> NamePrefix<($part, $($later),*)> for $given {
            fn to_prefix(&self) -> String {
                prefix_of([self.to_name()])
            }
        }
    };
}

first_parts!(str => String, String => String, u64 => u64, u32 => u32, Uuid => Uuid);

/// The first parts of a name as its prefix.
macro_rules! tuple_prefixes {
    ($($part:ident $given:ident $idx:tt),*; $($later:ident),*) => {
        impl<$($part, $given: AsName<$part>,)* $($later),*> NamePrefix<($($part,)* $($later),*)>
            for ($($given),*)
        {
            fn to_prefix(&self) -> String {
                prefix_of([$(self.$idx.to_name()),*])
            }
        }
    };
}

tuple_prefixes!(A P 0, B Q 1; C);
tuple_prefixes!(A P 0, B Q 1; C, D);
tuple_prefixes!(A P 0, B Q 1, C R 2; D);

fn prefix_of<const N: usize>(parts: [String; N]) -> String {
    let mut prefix = join_key(parts);
    prefix.push(KEY_SEPARATOR);
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The libraries of other languages read and write these texts too.
    #[test]
    fn names_have_their_stored_texts() {
        type Pair = (String, u32);
        let text = "a%2Fb%25/00000000000000000007";
        assert_eq!(AsName::<String>::to_name("a/b%"), "a/b%");
        assert_eq!(AsName::<Pair>::to_name(&("a/b%", 7)), text);
        assert_eq!(Pair::from_name(text), Some(("a/b%".to_owned(), 7)));
        assert_eq!(NamePrefix::<Pair>::to_prefix("a/b%"), "a%2Fb%25/");
        assert_eq!(u64::from_name(&u64::MAX.to_name()), Some(u64::MAX));
        for other in ["a", "a/7", "a/00000000000000000007/b", "a/00000000009999999999"] {
            assert_eq!(Pair::from_name(other), None, "{other}");
        }
    }
}
