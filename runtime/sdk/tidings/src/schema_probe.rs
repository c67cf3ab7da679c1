//! Lets `#[derive(Event)]` find out whether a type implements `JsonSchema`.
//!
//! A derive macro does not see the other traits of its type. But a method call prefers the receiver that needs
//! no further reference, so `(&Probe::<E>::NEW).schema()` takes [`WithSchema`] if its bounds hold.

use std::marker::PhantomData;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::event::Event;
use crate::variant::Variant;

#[derive(Debug)]
pub struct Probe<E>(PhantomData<E>);

impl<E> Probe<E> {
    pub const NEW: Self = Self(PhantomData);
}

/// The same for one variant of an enum.
#[derive(Debug)]
pub struct VariantProbe<E, const IDX: u32>(PhantomData<E>);

impl<E, const IDX: u32> VariantProbe<E, IDX> {
    pub const NEW: Self = Self(PhantomData);
}

pub trait WithSchema {
    fn schema(&self) -> Option<String>;
}

impl<E: Event + JsonSchema + DeserializeOwned> WithSchema for Probe<E> {
    fn schema(&self) -> Option<String> {
        Some(tidings_schema::schema_of::<E>(|event| event.key().to_string()))
    }
}

impl<E: Event + JsonSchema + DeserializeOwned, const IDX: u32> WithSchema for VariantProbe<E, IDX> {
    fn schema(&self) -> Option<String> {
        Some(tidings_schema::schema_of::<Variant<E, IDX>>(|variant| variant.0.key().to_string()))
    }
}

pub trait WithoutSchema {
    fn schema(&self) -> Option<String> {
        None
    }
}

impl<E> WithoutSchema for &Probe<E> {}

impl<E, const IDX: u32> WithoutSchema for &VariantProbe<E, IDX> {}
