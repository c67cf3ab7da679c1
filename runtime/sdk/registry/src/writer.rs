//! Writes the JSON form, within limits on its size and depth.
//!
//! The size is checked before each field and item. Each of them adds at least one byte, so the limit also bounds the
//! work for a record whose items take no bytes, such as a long array of nulls.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use crate::fault::Fault;

/// The most objects and arrays inside each other. `serde_json` reads 127, and an envelope needs some of them.
const DEPTH_MAX: usize = 100;

/// The JSON of one record.
pub(crate) struct Writer {
    json: Vec<u8>,
    bytes_max: usize,
    depth: usize,
}

impl Writer {
    pub(crate) fn new(bytes_expected: usize, bytes_max: usize) -> Self {
        Self { json: Vec::with_capacity(bytes_expected.min(bytes_max)), bytes_max, depth: 0 }
    }

    pub(crate) fn finish(self) -> Result<Vec<u8>, Fault> {
        assert_eq!(self.depth, 0, "every object and array is closed");
        self.check_size()?;
        Ok(self.json)
    }

    /// Writes an object. `fields` calls [`Self::key`] before each value.
    pub(crate) fn object(
        &mut self,
        fields: impl FnOnce(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.open(b'{')?;
        fields(self)?;
        self.close(b'}');
        Ok(())
    }

    /// Writes an array. `items` calls [`Self::item`] before each value.
    pub(crate) fn array(
        &mut self,
        items: impl FnOnce(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.open(b'[')?;
        items(self)?;
        self.close(b']');
        Ok(())
    }

    /// Writes the value of a union with the name of its branch.
    pub(crate) fn branch(
        &mut self,
        name: &str,
        value: impl FnOnce(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.object(|writer| {
            writer.key("type")?;
            writer.scalar(name);
            writer.key("value")?;
            value(writer)
        })
    }

    pub(crate) fn key(&mut self, name: &str) -> Result<(), Fault> {
        self.item()?;
        self.scalar(name);
        self.json.push(b':');
        Ok(())
    }

    pub(crate) fn item(&mut self) -> Result<(), Fault> {
        self.check_size()?;
        if !matches!(self.json.last(), Some(b'{' | b'[')) {
            self.json.push(b',');
        }
        Ok(())
    }

    pub(crate) fn null(&mut self) {
        self.raw("null");
    }

    /// Writes a boolean, an integer or a string.
    pub(crate) fn scalar(&mut self, value: impl Serialize) {
        serde_json::to_writer(&mut self.json, &value).expect("a vector takes every scalar");
    }

    /// Writes an `f32` or an `f64` with the fewest digits that give the same value again.
    pub(crate) fn float(&mut self, value: impl Serialize + Into<f64> + Copy) {
        match value.into() {
            f64::INFINITY => self.scalar("Infinity"),
            f64::NEG_INFINITY => self.scalar("-Infinity"),
            wide if wide.is_nan() => self.scalar("NaN"),
            _ => self.scalar(value),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.quoted(|writer| writer.raw(&STANDARD.encode(bytes)));
    }

    /// Writes a string whose characters need no escape.
    pub(crate) fn quoted(&mut self, text: impl FnOnce(&mut Self)) {
        self.json.push(b'"');
        text(self);
        self.json.push(b'"');
    }

    /// Writes text as it is.
    pub(crate) fn raw(&mut self, text: &str) {
        self.json.extend_from_slice(text.as_bytes());
    }

    /// Writes a number with leading zeros up to this width.
    pub(crate) fn padded(&mut self, number: u64, width: usize) {
        let n_digits = number.checked_ilog10().unwrap_or(0) as usize + 1;
        self.zeros(width.saturating_sub(n_digits));
        self.scalar(number);
    }

    pub(crate) fn zeros(&mut self, n_zeros: usize) {
        self.json.resize(self.json.len() + n_zeros, b'0');
    }

    fn open(&mut self, bracket: u8) -> Result<(), Fault> {
        if self.depth == DEPTH_MAX {
            return Err(Fault::new(format!("its nesting exceeds {DEPTH_MAX} levels")));
        }
        self.depth += 1;
        self.json.push(bracket);
        Ok(())
    }

    fn close(&mut self, bracket: u8) {
        self.depth -= 1;
        self.json.push(bracket);
    }

    fn check_size(&self) -> Result<(), Fault> {
        if self.json.len() > self.bytes_max {
            return Err(Fault::new(format!("its JSON exceeds {} bytes", self.bytes_max)));
        }
        Ok(())
    }
}
