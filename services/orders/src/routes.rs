//! The REST routes. A write answers with the order as its event has left it, or with the reply of its handler.
//!
//! The client chooses the ids, so it can repeat a request whose answer it has not got.

use tidings::axum::extract::{Path, State};
use tidings::axum::http::StatusCode;
use tidings::axum::routing::put;
use tidings::axum::{Json, Router};
use tidings::prelude::*;

use crate::events::{CancelRequested, Cancellation, Item, OrderPlaced, PaymentCaptured};
use crate::saga::{Order, Orders};

type Answer = Result<Json<Order>, (StatusCode, String)>;

#[derive(Deserialize)]
struct Basket {
    cents: u64,
    #[serde(default)]
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Amount {
    cents: u64,
}

/// `PUT` and `GET /orders/{id}` and `PUT /orders/{id}/cancellations/{id}` for customers, and
/// `PUT /orders/{id}/payments/{id}` for the payment provider.
pub fn routes(publisher: Publisher) -> Router {
    Router::new()
        .route("/orders/{order_id}", put(place).get(show))
        .route("/orders/{order_id}/payments/{payment_id}", put(pay))
        .route("/orders/{order_id}/cancellations/{request_id}", put(cancel))
        .with_state(publisher)
}

async fn place(
    State(publisher): State<Publisher>,
    Path(order_id): Path<String>,
    Json(Basket { cents, items }): Json<Basket>,
) -> Answer {
    write(&publisher, OrderPlaced { order_id, cents, items }).await
}

async fn pay(
    State(publisher): State<Publisher>,
    Path((order_id, payment_id)): Path<(String, String)>,
    Json(Amount { cents }): Json<Amount>,
) -> Answer {
    write(&publisher, PaymentCaptured { order_id, payment_id, cents }).await
}

/// Asks to cancel an order. Both requests of a double click have the same id, so they get the same reply.
async fn cancel(
    State(publisher): State<Publisher>,
    Path((order_id, request_id)): Path<(String, String)>,
) -> Result<Json<Cancellation>, (StatusCode, String)> {
    let id = format!("{order_id}/cancellations/{request_id}");
    match publisher.ask(Orders::NAME, &CancelRequested { order_id }.with_id(id), 2.secs()).await {
        Ok(reply) => Ok(Json(reply)),
        Err(error @ AskError::Timeout { .. }) => Err((StatusCode::ACCEPTED, error.to_string())),
        Err(error) => Err(unavailable(error)),
    }
}

async fn show(State(publisher): State<Publisher>, Path(order_id): Path<String>) -> Answer {
    read(&publisher, &order_id).await
}

/// Publishes an event, and reads its order once the event is handled.
async fn write(publisher: &Publisher, event: impl Event) -> Answer {
    let order_id = event.key().to_string();
    let published = publisher.publish(&event).await.map_err(unavailable)?;
    let handled = publisher.wait_for(Orders::NAME, &published, 2.secs()).await;
    // The event is stored, and will be handled later.
    handled.map_err(|error| (StatusCode::ACCEPTED, error.to_string()))?;
    read(publisher, &order_id).await
}

async fn read(publisher: &Publisher, order_id: &str) -> Answer {
    let order = publisher.state::<Orders>(order_id).await.map_err(unavailable)?;
    order.map(Json).ok_or_else(|| (StatusCode::NOT_FOUND, "there is no such order".to_owned()))
}

fn unavailable(error: impl ToString) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}
