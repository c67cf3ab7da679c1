//! The types of an Avro schema, reduced to what decoding needs.

use std::sync::Arc;

use crate::time::Temporal;

/// A parsed schema.
pub(super) struct Types {
    pub(super) root: Type,
    /// The targets of [`Type::Named`].
    pub(super) named: Vec<Named>,
}

/// A record, an enum or a fixed.
pub(super) struct Named {
    pub(super) full_name: Arc<str>,
    pub(super) definition: Type,
}

pub(super) enum Type {
    Null,
    Boolean,
    /// An `int` or a `long`, which have the same encoding.
    Integer,
    Temporal(Temporal),
    Float,
    Double,
    String,
    Bytes(Meaning),
    Fixed {
        n_bytes: usize,
        meaning: Meaning,
    },
    Enum {
        symbols: Vec<String>,
    },
    Array(Box<Type>),
    Map(Box<Type>),
    Record(Vec<Field>),
    /// Debezium's record of an `int` with the scale, and `bytes` with the unscaled value.
    VariableScaleDecimal,
    Union(Vec<Branch>),
    /// An index into [`Types::named`], so that a record can contain itself.
    Named(usize),
}

/// The logical type of `bytes` or of a `fixed`.
#[derive(Clone, Copy)]
pub(super) enum Meaning {
    Opaque,
    Decimal {
        scale: i64,
    },
    /// The unscaled value as `bytes`, and the scale as an `int`.
    BigDecimal,
    Uuid,
    /// Months, days and milliseconds.
    Duration,
}

pub(super) struct Field {
    pub(super) name: String,
    /// The name as JSON with its colon, so that it is not escaped again for each record.
    pub(super) key: String,
    pub(super) of_type: Type,
}

pub(super) struct Branch {
    /// The name that the JSON has. Null has none, and neither has the only other branch beside it.
    pub(super) label: Option<String>,
    pub(super) of_type: Type,
}

impl Types {
    pub(super) fn named(&self, named_idx: usize) -> &Named {
        self.named.get(named_idx).expect("the parser has made the index")
    }
}
