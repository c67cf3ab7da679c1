//! Tests of the notifications service: one mail per sign-up, despite failures and redelivery.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;
use tempfile::TempDir;
use tidings::prelude::{Cx, Failure, Handled, Plan, Service};
use tidings::testkit::{DeadLetterReason, TestNode};

use crate::event::{MailSent, UserSignedUp};
use crate::mailer::{Mail, Mailer};
use crate::outbox::{Outbox, OutboxError};
use crate::service::Notifications;

fn signed_up(n: usize) -> UserSignedUp {
    let user_id = format!("u-{n}");
    let email = format!("u-{n}@example.org");
    UserSignedUp { user_id, email, name: "Ada".to_owned() }
}

fn outbox_path(dir: &TempDir) -> PathBuf {
    dir.path().join("outbox.jsonl")
}

fn lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

/// There must be one mail and one `mail.sent.v1` event per sign-up.
#[tokio::test(start_paused = true)]
async fn one_mail_is_sent_per_sign_up() {
    let dir = TempDir::new().unwrap();
    let outbox = Outbox::at(outbox_path(&dir));
    let node = TestNode::start(move || Notifications::new(outbox.clone())).await;
    let mut ids = Vec::new();
    for n in 0..50 {
        ids.push(node.publish(signed_up(n)).await.id.to_string());
    }
    node.wait_until_settled("notifications").await;

    let lines = lines(&outbox_path(&dir));
    let text = |line: &Value, field: &str| line[field].as_str().unwrap().to_owned();
    let mut mailed: Vec<_> = lines.iter().map(|line| text(line, "event_id")).collect();
    mailed.sort();
    ids.sort();
    assert_eq!(mailed, ids);
    let line = lines.iter().find(|line| line["to"] == "u-7@example.org").unwrap();
    assert_eq!(text(line, "subject"), "Welcome");
    assert!(text(line, "body").starts_with("Dear Ada,"));
    assert!(text(line, "at").ends_with('Z'));
    let mut reported: Vec<_> =
        node.published::<MailSent>().await.into_iter().map(|sent| sent.about).collect();
    reported.sort();
    assert_eq!(reported, ids);
}

/// An invalid address must make the event a dead letter at once, without delaying other mails.
#[tokio::test(start_paused = true)]
async fn invalid_address_is_dead_lettered_at_once() {
    let dir = TempDir::new().unwrap();
    let outbox = Outbox::at(outbox_path(&dir));
    let node = TestNode::start(move || Notifications::new(outbox.clone())).await;
    node.publish(UserSignedUp { email: "not an address".to_owned(), ..signed_up(1) }).await;
    node.publish(UserSignedUp { email: "nobody".to_owned(), ..signed_up(2) }).await;
    node.publish(signed_up(3)).await;
    node.wait_until_settled("notifications").await;
    let dead_letters = node.dead_letters().await;
    assert_eq!(dead_letters.len(), 2);
    assert!(
        dead_letters.iter().all(|dead_letter| dead_letter.reason == DeadLetterReason::Fatal
            && dead_letter.attempts == 1)
    );
    assert!(
        dead_letters
            .iter()
            .any(|dead_letter| dead_letter.message == "invalid address: missing '@'")
    );
    assert_eq!(lines(&outbox_path(&dir)).len(), 1);
}

/// A mailer whose first calls fail.
#[derive(Clone)]
struct Flaky {
    outbox: Outbox,
    n_failures: Arc<AtomicU32>,
}

impl Mailer for Flaky {
    type Error = OutboxError;

    async fn send(&self, mail: &Mail) -> Result<(), OutboxError> {
        let remaining = |n: u32| n.checked_sub(1);
        match self.n_failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, remaining) {
            Ok(_) => Err(OutboxError::SyncFailed),
            Err(_) => self.outbox.send(mail).await,
        }
    }
}

/// A mailer error must delay the mail and not lose it.
#[tokio::test(start_paused = true)]
async fn failed_mail_is_retried() {
    let dir = TempDir::new().unwrap();
    let outbox = Outbox::at(outbox_path(&dir));
    let mailer = Flaky { outbox, n_failures: Arc::new(AtomicU32::new(2)) };
    let node = TestNode::start(move || Notifications::new(mailer.clone())).await;
    node.publish(signed_up(1)).await;
    node.wait_until_settled("notifications").await;
    assert_eq!((node.attempts(), node.published::<MailSent>().await.len()), (3, 1));
    assert_eq!(lines(&outbox_path(&dir)).len(), 1);
}

/// Sends each mail, but fails the first attempt as if the process had crashed before the ack.
struct CrashBeforeAck(Notifications<Outbox>);

impl Service for CrashBeforeAck {
    const NAME: &'static str = "notifications";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::user_signed_up)
    }
}

impl CrashBeforeAck {
    async fn user_signed_up(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
        self.0.user_signed_up(user, cx).await?;
        if cx.attempt() == 1 { Err(Failure::retryable("crashed before the ack")) } else { Ok(()) }
    }
}

/// A redelivered event must cause no second mail and no second `mail.sent.v1` event. Every first
/// ack is lost after its mail was sent.
#[tokio::test(start_paused = true)]
async fn redelivered_event_sends_no_second_mail() {
    let dir = TempDir::new().unwrap();
    let path = outbox_path(&dir);
    let outbox = Outbox::at(&path);
    let node = TestNode::start(move || CrashBeforeAck(Notifications::new(outbox.clone()))).await;
    for n in 0..50 {
        node.publish(signed_up(n)).await;
    }
    node.wait_until_settled("notifications").await;
    assert_eq!(node.attempts(), 100);
    assert_eq!(lines(&path).len(), 50);
    assert_eq!(node.published::<MailSent>().await.len(), 50);
}
