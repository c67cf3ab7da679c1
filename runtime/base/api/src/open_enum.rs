//! The form of every enum in a response: a set of words to which a newer version may add.

/// Declares an enum whose values are words in JSON.
///
/// The enum gets a further variant, `Other`, which keeps any other word. So a command reads and prints the response of
/// a newer node, and a node passes on what a newer node has said.
macro_rules! open_enum {
    (
        $(#[doc = $doc:literal])+
        pub enum $name:ident {
            $($(#[doc = $value_doc:literal])* $value:ident = $word:literal,)+
        }
    ) => {
        $(#[doc = $doc])+
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Deserialize)]
        #[serde(from = "String")]
        pub enum $name {
            $($(#[doc = $value_doc])* $value,)+
            /// A word that this version does not know. It is empty if the response has no value.
            Other(String),
        }

        impl $name {
            /// The values that this version knows.
            pub const KNOWN: &[Self] = &[$(Self::$value),+];

            /// The word in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$value => $word,)+
                    Self::Other(word) => word,
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $($word => Self::$value,)+
                    _ => Self::Other(word.to_owned()),
                }
            }
        }

        impl From<String> for $name {
            fn from(word: String) -> Self {
                word.as_str().into()
            }
        }

        /// No value: the empty word.
        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                use $crate::open_enum::openapi::{Word, schema};
                let words = [$(Word { text: $word, doc: concat!($($value_doc),*) }),+];
                schema(concat!($($doc),+), &words)
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::ToSchema for $name {}
    };
}

pub(crate) use open_enum;

#[cfg(feature = "openapi")]
pub(crate) mod openapi {
    use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};

    /// A known value of an enum.
    pub(crate) struct Word {
        pub(crate) text: &'static str,
        /// The doc comment of its variant, which may be empty.
        pub(crate) doc: &'static str,
    }

    /// A string whose known values are its `examples`. With the keyword `enum`, a generated client would refuse a whole
    /// response for one new value.
    pub(crate) fn schema(doc: &str, words: &[Word]) -> RefOr<Schema> {
        let meanings = words.iter().filter(|word| !word.doc.is_empty());
        let meanings: String = meanings.map(|it| format!(" `{}`:{}", it.text, it.doc)).collect();
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some(format!("{}{meanings}", doc.trim())))
            .examples(words.iter().map(|word| word.text))
            .into()
    }
}
