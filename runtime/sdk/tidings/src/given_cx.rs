//! Which contexts a handler may take, in place of the one that its worker has made for the call.

use crate::batch::BatchCx;
use crate::cx::{Cx, StateCx};

/// The context `Given` itself, or the [`Cx`] in it. Other crates can neither name nor implement this trait.
#[diagnostic::on_unimplemented(
    message = "this handler cannot take `{Self}`",
    label = "its context is `{Given}`",
    note = "a handler with state takes `&mut StateCx` or `&mut Cx`, and a handler of a `Batch` takes `&mut BatchCx`"
)]
pub trait PartOf<Given>: Send + 'static {
    fn of(given: &mut Given) -> &mut Self;
}

impl PartOf<BatchCx> for BatchCx {
    fn of(given: &mut BatchCx) -> &mut Self {
        given
    }
}

impl PartOf<StateCx> for StateCx {
    fn of(given: &mut StateCx) -> &mut Self {
        given
    }
}

impl PartOf<StateCx> for Cx {
    fn of(given: &mut StateCx) -> &mut Self {
        given
    }
}
