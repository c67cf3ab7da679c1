//! Tests of the analytics service: each event is counted once, even if its ack is lost.

use std::path::Path;

use serde_json::{Value, json};
use tempfile::TempDir;
use tidings::axum::body::{Body, to_bytes};
use tidings::axum::http::{Request, StatusCode};
use tidings::prelude::{Batch, BatchCx, Failure, Handled, Plan, Service};
use tidings::testkit::TestNode;
use tower::ServiceExt;

use crate::counts::Counts;
use crate::event::{MailSent, UserSignedUp};
use crate::routes::routes;
use crate::service::Analytics;

fn signed_up(n: usize, domain: &str) -> UserSignedUp {
    UserSignedUp { user_id: format!("u-{n}"), email: format!("u-{n}@{domain}") }
}

fn counts(dir: &Path) -> Counts {
    Counts::at(dir.join("analytics.redb"))
}

async fn get_counts(counts: Counts) -> Value {
    let request = Request::get("/analytics/signups").body(Body::empty());
    let request = request.expect("the request is well-formed");
    let response = routes(counts).oneshot(request).await.expect("routes never fail");
    assert_eq!(response.status(), StatusCode::OK);
    let body = to_bytes(response.into_body(), 10_000).await.expect("the response is short");
    serde_json::from_slice(&body).expect("the response is JSON")
}

/// Each event must be counted, by day and by domain. Domains are case-insensitive.
#[tokio::test(start_paused = true)]
async fn events_are_counted() {
    let dir = TempDir::new().unwrap();
    let counts = counts(dir.path());
    assert_eq!(
        get_counts(counts.clone()).await,
        json!({"total": 0, "by_day": {}, "by_domain": {}, "mails": 0})
    );
    let for_workers = counts.clone();
    let node = TestNode::start(move || Analytics::new(for_workers.clone())).await;
    for n in 0..100 {
        node.publish(signed_up(n, if n % 4 == 0 { "Example.org" } else { "example.net" })).await;
    }
    node.publish(MailSent { user_id: "u-1".to_owned() }).await;
    node.wait_until_settled("analytics").await;

    let shown = get_counts(counts).await;
    assert_eq!((&shown["total"], &shown["mails"]), (&json!(100), &json!(1)));
    assert_eq!(shown["by_domain"], json!({"example.net": 75, "example.org": 25}));
    let by_day = shown["by_day"].as_object().unwrap();
    assert_eq!(by_day.values().filter_map(Value::as_u64).sum::<u64>(), 100);
    assert!(by_day.keys().all(|day| day.len() == "2026-01-31".len()), "{by_day:?}");
}

/// Counts each batch, but fails its first attempt as if the process had crashed before the ack.
struct CrashBeforeAck(Analytics);

impl Service for CrashBeforeAck {
    const NAME: &'static str = "analytics";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.broadcast().workers(1).on(Self::user_signed_up)
    }
}

impl CrashBeforeAck {
    async fn user_signed_up(&mut self, batch: Batch<UserSignedUp>, cx: &mut BatchCx) -> Handled {
        let is_first = batch.iter().any(|item| item.attempt() == 1);
        self.0.user_signed_up(batch, cx).await?;
        if is_first { Err(Failure::retryable("crashed before the ack")) } else { Ok(()) }
    }
}

/// A redelivered event must be counted once. Every first ack is lost after the commit.
#[tokio::test(start_paused = true)]
async fn redelivered_events_count_once() {
    let dir = TempDir::new().unwrap();
    let counts = counts(dir.path());
    let for_workers = counts.clone();
    let node = TestNode::start(move || CrashBeforeAck(Analytics::new(for_workers.clone()))).await;
    for n in 0..100 {
        node.publish(signed_up(n, "example.org")).await;
    }
    node.wait_until_settled("analytics").await;
    assert_eq!(node.attempts(), 200);
    assert_eq!(counts.totals().unwrap().total, 100);
}
