//! Lets `#[derive(Event)]` find out whether a type implements `JsonSchema`.
//!
//! A derive macro does not see the other traits of its type. But a method call prefers the receiver that needs
//! no further reference, so `(&Probe::<E>::NEW).schema()` takes [`WithSchema`] if its bounds hold.

use std::marker::PhantomData;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::event::Event;

#[derive(Debug)]
pub struct Probe<E>(PhantomData<E>);

impl<E> Probe<E> {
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

pub trait WithoutSchema {
    fn schema(&self) -> Option<String> {
        None
    }
}

impl<E> WithoutSchema for &Probe<E> {}
