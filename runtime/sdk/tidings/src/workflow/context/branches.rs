//! What makes waits and steps the branches of a `select` or `join`.

use std::convert::Infallible;
use std::slice;

use futures_util::{FutureExt, TryFutureExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;

use crate::failure::Handled;
use crate::step::Step;
use crate::workflow::waits::Wait;

/// One operation in a [`select`](super::Workflow::select) or [`join`](super::Workflow::join): a step, a sleep, a receive
/// or an ask. Pass a wait by reference to use it again afterwards. Do not implement it yourself.
pub trait Branch: Send {
    /// What awaiting it alone gives.
    type Value: Send;

    #[doc(hidden)]
    fn erased(&self) -> Erased<'_>;

    /// Runs a step, or decodes the record of a wait.
    #[doc(hidden)]
    fn value(&mut self) -> BoxFuture<'_, Handled<Self::Value>>;
}

/// A tuple of two to six [branches](Branch), or a `Vec` of up to 64. Do not implement it yourself.
pub trait Branches: Send {
    /// A [`Winner`], or for a `Vec` the winner's index and value.
    type Winner: Send;
    /// The values of all branches, as a tuple or a `Vec`.
    type All: Send;

    #[doc(hidden)]
    fn erased(&self) -> Vec<Erased<'_>>;

    #[doc(hidden)]
    fn values(&mut self) -> Vec<BoxFuture<'_, Handled<Self::Winner>>>;

    #[doc(hidden)]
    fn collect(values: Vec<Self::Winner>) -> Self::All;
}

/// The branch that has won a [`select`](super::Workflow::select) over a tuple. A `match` needs only that tuple's variants.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its place in the tuple")]
pub enum Winner<A, B, C = Infallible, D = Infallible, E = Infallible, F = Infallible> {
    First(A),
    Second(B),
    Third(C),
    Fourth(D),
    Fifth(E),
    Sixth(F),
}

/// A branch without its type.
#[expect(missing_debug_implementations, reason = "it cannot be named outside this crate")]
pub struct Erased<'a> {
    pub(super) name: &'a str,
    /// `None` for a step.
    pub(super) wait: Option<Wait<'a>>,
}

/// A handle that decodes its record.
pub(super) trait TypedWait: Send + Sync {
    type Value: Send;

    fn wait(&self) -> Wait<'_>;

    /// What the function sees of the finished wait.
    fn decode(&self) -> impl Future<Output = Handled<Self::Value>> + Send;

    fn erase(&self) -> Erased<'_> {
        let wait = self.wait();
        Erased { name: &wait.handle.name, wait: Some(wait) }
    }

    fn await_alone(&self) -> impl Future<Output = Handled<Self::Value>> + Send {
        async {
            let wait = self.wait();
            let waits = &wait.handle.waits;
            waits.leave(waits.join(slice::from_ref(&wait)).boxed().await).await;
            self.decode().await
        }
    }
}

/// Lets a [`TypedWait`], and a reference to it, be awaited and be a branch. The handle outlives `$life`.
macro_rules! branch {
    (impl[$($generics:tt)*] $handle:ty => $value:ty, $life:lifetime) => {
        branch!(@each [$($generics)*] $handle => $value, $life);
        branch!(@each ['r, $($generics)*] &'r $handle => $value, 'r);
    };
    (@each [$($generics:tt)*] $handle:ty => $value:ty, $life:lifetime) => {
        impl<$($generics)*> IntoFuture for $handle {
            type Output = Handled<$value>;
            type IntoFuture = BoxFuture<$life, Handled<$value>>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.await_alone().await })
            }
        }

        impl<$($generics)*> Branch for $handle {
            type Value = $value;

            fn erased(&self) -> Erased<'_> {
                self.erase()
            }

            fn value(&mut self) -> BoxFuture<'_, Handled<$value>> {
                Box::pin(self.decode())
            }
        }
    };
}
pub(super) use branch;

impl<'a, T: Serialize + DeserializeOwned + Send + 'a> Branch for Step<'a, T> {
    type Value = T;

    fn erased(&self) -> Erased<'_> {
        Erased { name: self.name(), wait: None }
    }

    fn value(&mut self) -> BoxFuture<'_, Handled<T>> {
        Box::pin(self)
    }
}

impl<B: Branch> Branches for Vec<B> {
    type Winner = (usize, B::Value);
    type All = Vec<B::Value>;

    fn erased(&self) -> Vec<Erased<'_>> {
        self.iter().map(B::erased).collect()
    }

    fn values(&mut self) -> Vec<BoxFuture<'_, Handled<Self::Winner>>> {
        let indexed = self.iter_mut().enumerate();
        indexed
            .map(|(idx, branch)| branch.value().map_ok(move |value| (idx, value)).boxed())
            .collect()
    }

    fn collect(values: Vec<Self::Winner>) -> Self::All {
        values.into_iter().map(|(_, value)| value).collect()
    }
}

macro_rules! tuple_branches {
    ($($branch:ident $idx:tt $variant:ident),+) => {
        impl<$($branch: Branch),+> Branches for ($($branch,)+) {
            type Winner = Winner<$($branch::Value),+>;
            type All = ($($branch::Value,)+);

            fn erased(&self) -> Vec<Erased<'_>> {
                vec![$(self.$idx.erased()),+]
            }

            fn values(&mut self) -> Vec<BoxFuture<'_, Handled<Self::Winner>>> {
                vec![$(self.$idx.value().map_ok(Winner::$variant).boxed()),+]
            }

            fn collect(values: Vec<Self::Winner>) -> Self::All {
                let mut values = values.into_iter();
                ($(match values.next() {
                    Some(Winner::$variant(value)) => value,
                    _ => unreachable!("the values are in the order of their branches"),
                },)+)
            }
        }
    };
}

tuple_branches!(A 0 First, B 1 Second);
tuple_branches!(A 0 First, B 1 Second, C 2 Third);
tuple_branches!(A 0 First, B 1 Second, C 2 Third, D 3 Fourth);
tuple_branches!(A 0 First, B 1 Second, C 2 Third, D 3 Fourth, E 4 Fifth);
tuple_branches!(A 0 First, B 1 Second, C 2 Third, D 3 Fourth, E 4 Fifth, F 5 Sixth);
