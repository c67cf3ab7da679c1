//! Wraps a JSON serializer, to refuse values that it would write but that cannot be read back.
//!
//! serde_json writes `null` for NaN and for infinities, and nests deeper than it can parse. Its
//! output does not show the first, so the check must watch the value while it is written. It
//! allocates nothing and makes no second pass.

use std::cell::Cell;
use std::fmt::Display;

use serde::ser::{self, Error, Serialize, Serializer};
use tidings_api::json::DEPTH_MAX;

/// The places where a `null` hides something.
#[derive(Debug, Default)]
pub(super) struct Nulls {
    /// Counts the places where `Some` holds a value that is written as `null`, as `None` is.
    pub(super) count: Cell<usize>,
    /// The field of the last one.
    pub(super) field: Cell<&'static str>,
    /// Whether to write `null` for the fields that `skip_serializing_if` omits.
    pub(super) has_skipped_fields: bool,
}

/// A value, a serializer or one of its parts, at a place in the event.
pub(super) struct Checked<'a, T> {
    inner: T,
    place: Place<'a>,
}

impl<'a, T> Checked<'a, &'a T> {
    /// Serializes as `value` does, or fails with the reason why JSON cannot carry it.
    pub(super) const fn new(value: &'a T, nulls: &'a Nulls) -> Self {
        Self { inner: value, place: Place { depth: 0, field: "", is_in_some: false, nulls } }
    }
}

/// An error text that starts with the name of the field, if the value is in one.
pub(super) fn in_field(field: &str, reason: impl Display) -> String {
    if field.is_empty() { reason.to_string() } else { format!("field `{field}`: {reason}") }
}

#[derive(Clone, Copy)]
struct Place<'a> {
    /// Arrays and objects around it.
    depth: usize,
    /// The innermost named field around it; empty if there is none.
    field: &'static str,
    /// Whether it is directly inside a `Some`.
    is_in_some: bool,
    nulls: &'a Nulls,
}

impl<'a> Place<'a> {
    const fn with<T>(self, inner: T) -> Checked<'a, T> {
        Checked { inner, place: self }
    }

    #[inline]
    fn deeper<E: Error>(self, n_levels: usize) -> Result<Self, E> {
        let depth = self.depth + n_levels;
        if depth > DEPTH_MAX {
            return Err(self.error(format_args!("nested deeper than {DEPTH_MAX} levels")));
        }
        Ok(Self { depth, is_in_some: false, ..self })
    }

    #[inline]
    fn check_float<E: Error>(self, number: f64) -> Result<(), E> {
        if number.is_finite() {
            return Ok(());
        }
        Err(self.error(format_args!("JSON has no number {number}")))
    }

    #[inline]
    fn note_null(self) {
        if self.is_in_some {
            self.nulls.count.update(|count| count + 1);
            self.nulls.field.set(self.field);
        }
    }

    #[cold]
    fn error<E: Error>(self, reason: impl Display) -> E {
        E::custom(in_field(self.field, reason))
    }
}

impl<T: Serialize + ?Sized> Serialize for Checked<'_, &T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.place.with(serializer))
    }
}

/// Names of types, variants and fields.
type Name = &'static str;

/// Methods for values that JSON always carries.
macro_rules! pass_on {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($name),*)
        }
    )*};
}

/// Methods for values that are written as `null`.
macro_rules! write_null {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.place.note_null();
            self.inner.$method($($name),*)
        }
    )*};
}

/// Methods that open this many levels of arrays and objects.
macro_rules! open_levels {
    ($($n_levels:literal $method:ident($($name:ident: $type:ty),*) -> $part:ident;)*) => {$(
        type $part = Checked<'a, S::$part>;

        fn $method(self, $($name: $type),*) -> Result<Self::$part, S::Error> {
            Ok(self.place.deeper($n_levels)?.with(self.inner.$method($($name),*)?))
        }
    )*};
}

impl<'a, S: Serializer> Serializer for Checked<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    pass_on! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_unit_variant(name: Name, idx: u32, variant: Name);
    }

    write_null! {
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: Name);
    }

    // A variant is an object around its content.
    open_levels! {
        1 serialize_seq(len: Option<usize>) -> SerializeSeq;
        1 serialize_tuple(len: usize) -> SerializeTuple;
        1 serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        1 serialize_map(len: Option<usize>) -> SerializeMap;
        2 serialize_tuple_variant(name: Name, idx: u32, variant: Name, len: usize)
            -> SerializeTupleVariant;
    }

    type SerializeStruct = Checked<'a, S::SerializeStruct>;
    type SerializeStructVariant = Checked<'a, S::SerializeStructVariant>;

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeStruct, S::Error> {
        // `len` excludes skipped fields, and at 0 serde_json would close the object immediately.
        Ok(self.place.deeper(1)?.with(self.inner.serialize_struct(name, len.max(1))?))
    }

    fn serialize_struct_variant(
        self,
        name: Name,
        idx: u32,
        variant: Name,
        len: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        let place = self.place.deeper(2)?;
        Ok(place.with(self.inner.serialize_struct_variant(name, idx, variant, len.max(1))?))
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        self.place.check_float(value.into())?;
        self.inner.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        self.place.check_float(value)?;
        self.inner.serialize_f64(value)
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<S::Ok, S::Error> {
        // Bytes are written as an array.
        self.place.deeper(1)?;
        self.inner.serialize_bytes(value)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_some(&Place { is_in_some: true, ..self.place }.with(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, &self.place.with(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        idx: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_variant(name, idx, variant, &self.place.deeper(1)?.with(value))
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }
}

/// Parts of a serializer that take values without names.
macro_rules! check_elements {
    ($($part:ident::$method:ident),*) => {$(
        impl<S: ser::$part> ser::$part for Checked<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                self.inner.$method(&self.place.with(value))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

check_elements! {
    SerializeSeq::serialize_element,
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field
}

/// Parts of a serializer that take named fields.
macro_rules! check_fields {
    ($($part:ident),*) => {$(
        impl<S: ser::$part> ser::$part for Checked<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                field: Name,
                value: &T,
            ) -> Result<(), S::Error> {
                self.inner.serialize_field(field, &Place { field, ..self.place }.with(value))
            }

            fn skip_field(&mut self, field: Name) -> Result<(), S::Error> {
                if self.place.nulls.has_skipped_fields {
                    self.inner.serialize_field(field, &())?;
                }
                Ok(())
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

check_fields!(SerializeStruct, SerializeStructVariant);

impl<S: ser::SerializeMap> ser::SerializeMap for Checked<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    /// Passes a key on unchecked, because serde_json itself refuses the keys that JSON cannot carry.
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.inner.serialize_key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.inner.serialize_value(&self.place.with(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}
