//! The HTTP routes. The client chooses the id of each write, so it can repeat a request whose answer it has not got.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use tidings::axum::extract::{Path, Query, State};
use tidings::axum::http::StatusCode;
use tidings::axum::routing::{get, post};
use tidings::axum::{Json, Router};
use tidings::prelude::*;

use crate::carts::Carts;
use crate::dispatch::Dispatch;
use crate::events::{
    CheckoutRequested, DeleteRequested, DeliveryRequested, ItemAdded, PriceRequested,
    ProductListed, Receipt,
};
use crate::products::Products;
use crate::sellers::{OPEN, OpenOrder, Sellers, Totals};

const PAGE_ORDERS: usize = 100;
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

type Response<T> = Result<Json<T>, (StatusCode, String)>;

#[derive(Deserialize)]
struct Page {
    /// The last order of the previous page.
    #[serde(default)]
    after: String,
}

#[derive(Serialize)]
struct Dashboard {
    #[serde(flatten)]
    totals: Totals,
    open: BTreeMap<String, OpenOrder>,
}

/// The routes for sellers, customers and depots.
pub fn routes(publisher: Publisher) -> Router {
    Router::new()
        .route("/list/{id}", post(ask::<Products, ProductListed>))
        .route("/price/{id}", post(ask::<Products, PriceRequested>))
        .route("/delete/{id}", post(ask::<Products, DeleteRequested>))
        .route("/add/{id}", post(ask::<Carts, ItemAdded>))
        .route("/checkout", post(check_out))
        .route("/deliver/{id}", post(ask::<Dispatch, DeliveryRequested>))
        .route("/dashboard/{seller}", get(dashboard))
        .with_state(publisher)
}

async fn ask<S: Service, R: Request>(
    State(publisher): State<Publisher>,
    Path(id): Path<String>,
    Json(request): Json<R>,
) -> Response<R::Reply> {
    respond(publisher.ask(S::NAME, &request.with_id(id), REPLY_TIMEOUT).await)
}

/// The receipt comes from another service than the one that is asked, and the route need not know that.
async fn check_out(
    State(publisher): State<Publisher>,
    Json(request): Json<CheckoutRequested>,
) -> Response<Receipt> {
    let id = request.order.clone();
    respond(publisher.ask(Carts::NAME, &request.with_id(id), REPLY_TIMEOUT).await)
}

/// The totals of a seller and a page of its open orders, as they were at one moment.
async fn dashboard(
    State(publisher): State<Publisher>,
    Path(seller): Path<u32>,
    Query(Page { after }): Query<Page>,
) -> Response<Dashboard> {
    let page = publisher.key::<Sellers>(seller).map(OPEN).range(..).after(after).limit(PAGE_ORDERS);
    let (totals, open) = page.with_state().await.map_err(unavailable)?;
    Ok(Json(Dashboard { totals: totals.unwrap_or_default(), open: open.into_iter().collect() }))
}

fn respond<T>(asked: Result<T, AskError>) -> Response<T> {
    match asked {
        Ok(reply) => Ok(Json(reply)),
        // The request is stored, and a repeat waits for the same reply.
        Err(error @ AskError::Timeout { .. }) => Err((StatusCode::ACCEPTED, error.to_string())),
        Err(error @ AskError::Publish(PublishError::IdInUse { .. })) => {
            Err((StatusCode::CONFLICT, error.to_string()))
        }
        Err(error) => Err(unavailable(error)),
    }
}

fn unavailable(error: impl Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}
