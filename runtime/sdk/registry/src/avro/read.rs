//! Walks through the bytes of an Avro record, and writes each value as it is read.

use std::sync::Arc;

use jiff::SignedDuration;
use uuid::Uuid;

use crate::avro::types::{Branch, Field, Meaning, Type, Types};
use crate::cursor::Cursor;
use crate::fault::Fault;
use crate::writer::Writer;
use crate::{decimal, time};

pub(super) struct Reader<'a> {
    types: &'a Types,
    cursor: Cursor<'a>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(types: &'a Types, body: &'a [u8]) -> Self {
        Self { types, cursor: Cursor::new(body) }
    }

    /// Reads the whole record, and returns the name of its type.
    pub(super) fn root(mut self, writer: &mut Writer) -> Result<Option<&'a Arc<str>>, Fault> {
        let mut of_type = &self.types.root;
        match of_type {
            // Confluent's serializers leave out the length of such a record.
            Type::Bytes(meaning) => {
                return write_bytes(self.cursor.rest(), *meaning, writer).map(|()| None);
            }
            Type::Union(branches) => {
                let branch = self.choose(branches, "branches")?;
                of_type = &branch.of_type;
                // The result has the name of a named branch, so its JSON is that of a record without a union.
                match of_type {
                    Type::Named(_) => self.value(of_type, writer)?,
                    _ => self.branch(branch, writer)?,
                }
            }
            _ => self.value(of_type, writer)?,
        }
        // Avro has no checksum. Bytes that are left are the only sign that another schema wrote the record.
        let n_left = self.cursor.rest().len();
        if n_left > 0 {
            return Err(Fault::new(format!("{n_left} bytes follow the end of the record")));
        }
        Ok(match of_type {
            Type::Named(named_idx) => Some(&self.types.named(*named_idx).full_name),
            _ => None,
        })
    }

    fn value(&mut self, of_type: &Type, writer: &mut Writer) -> Result<(), Fault> {
        match of_type {
            Type::Null => writer.null(),
            Type::Boolean => match self.cursor.array()? {
                [0] => writer.scalar(false),
                [1] => writer.scalar(true),
                _ => return Err(Fault::new("a boolean is neither 0 nor 1")),
            },
            Type::Integer => writer.scalar(self.cursor.long()?),
            Type::Temporal(temporal) => temporal.write(self.cursor.long()?, writer),
            Type::Float => writer.float(f32::from_le_bytes(self.cursor.array()?)),
            Type::Double => writer.float(f64::from_le_bytes(self.cursor.array()?)),
            Type::String => writer.scalar(self.cursor.string()?),
            Type::Bytes(meaning) => write_bytes(self.cursor.bytes()?, *meaning, writer)?,
            Type::Fixed { n_bytes, meaning } => {
                write_bytes(self.cursor.take(*n_bytes)?, *meaning, writer)?;
            }
            Type::Enum { symbols } => writer.scalar(self.choose(symbols, "symbols")?),
            Type::Array(items) => writer.array(|writer| self.items(items, writer))?,
            Type::Map(values) => writer.object(|writer| self.entries(values, writer))?,
            Type::Record(fields) => writer.object(|writer| self.fields(fields, writer))?,
            Type::VariableScaleDecimal => {
                let scale = self.cursor.long()?;
                decimal::write(self.cursor.bytes()?, scale, writer)?;
            }
            Type::Union(branches) => {
                let branch = self.choose(branches, "branches")?;
                self.branch(branch, writer)?;
            }
            Type::Named(named_idx) => {
                self.value(&self.types.named(*named_idx).definition, writer)?;
            }
        }
        Ok(())
    }

    fn fields(&mut self, fields: &[Field], writer: &mut Writer) -> Result<(), Fault> {
        for field in fields {
            writer.item()?;
            writer.raw(&field.key);
            self.value(&field.of_type, writer).map_err(|fault| fault.within(&field.name))?;
        }
        Ok(())
    }

    fn items(&mut self, of_type: &Type, writer: &mut Writer) -> Result<(), Fault> {
        while let n_items @ 1.. = self.block()? {
            for _ in 0..n_items {
                writer.item()?;
                self.value(of_type, writer)?;
            }
        }
        Ok(())
    }

    fn entries(&mut self, of_type: &Type, writer: &mut Writer) -> Result<(), Fault> {
        while let n_entries @ 1.. = self.block()? {
            for _ in 0..n_entries {
                writer.key(self.cursor.string()?)?;
                self.value(of_type, writer)?;
            }
        }
        Ok(())
    }

    /// Reads the number of items in the next block of an array or a map. Zero ends it.
    fn block(&mut self) -> Result<u64, Fault> {
        let count = self.cursor.long()?;
        if count < 0 {
            // The size of the block follows, for readers that skip it.
            self.cursor.size()?;
        }
        Ok(count.unsigned_abs())
    }

    fn branch(&mut self, branch: &Branch, writer: &mut Writer) -> Result<(), Fault> {
        match &branch.label {
            Some(label) => writer.branch(label, |writer| self.value(&branch.of_type, writer)),
            None => self.value(&branch.of_type, writer),
        }
    }

    fn choose<'c, T>(&mut self, choices: &'c [T], noun: &str) -> Result<&'c T, Fault> {
        let choice = choices.get(self.cursor.size()?);
        choice.ok_or_else(|| Fault::new(format!("an index exceeds the {} {noun}", choices.len())))
    }
}

fn write_bytes(bytes: &[u8], meaning: Meaning, writer: &mut Writer) -> Result<(), Fault> {
    let mut parts = Cursor::new(bytes);
    match meaning {
        Meaning::Opaque => writer.bytes(bytes),
        Meaning::Decimal { scale } => decimal::write(bytes, scale, writer)?,
        Meaning::BigDecimal => decimal::write(parts.bytes()?, parts.long()?, writer)?,
        Meaning::Uuid => writer.scalar(Uuid::from_bytes(parts.array()?)),
        Meaning::Duration => {
            let months = u32::from_le_bytes(parts.array()?);
            let days = u32::from_le_bytes(parts.array()?);
            let millis = u32::from_le_bytes(parts.array()?);
            time::write_period(months, days, SignedDuration::from_millis(millis.into()), writer);
        }
    }
    Ok(())
}
