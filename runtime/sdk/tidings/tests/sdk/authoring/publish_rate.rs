//! The publish rate of a credential holds for all its instances together, and for the events that they emit.

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "mails", type = "mail.due.v1", unordered)]
struct MailDue;

struct Mailer(Notes);

impl Service for Mailer {
    const NAME: &'static str = "mailer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Mailer {
    async fn placed(&mut self, placed: Placed, cx: &mut Cx) -> Handled {
        self.0.add(placed.id);
        (0..50).for_each(|_| cx.emit(MailDue));
        Ok(())
    }
}

#[tokio::test]
#[ignore = "takes seconds"]
async fn two_instances_share_one_rate_and_get_an_error_that_names_it() -> tidings::Result<()> {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential = cluster.create_credential("shop", &[], &["orders"]).await;
    cluster.set_publish_rate(&credential, 10).await;
    let start = || cluster.start_instance(&credential, TestNode::builder());
    let instances = [start().await?, start().await?];
    let end = Instant::now() + 5.secs();
    let mut n_stored = 0;
    for instance in instances.iter().cycle().take(5_000).take_while(|_| Instant::now() < end) {
        match instance.publisher().publish(&placed("7")).await {
            Ok(_) => n_stored += 1,
            Err(error) => {
                assert!(error.to_string().contains("10 published events per second"), "{error}");
                assert_eq!(error.retry(), tidings::RetryClass::SameRequest);
            }
        }
    }
    assert!((55..=60).contains(&n_stored), "{n_stored}");
    Ok(())
}

#[tokio::test]
async fn a_handler_that_emits_too_much_is_slowed_down_and_not_repeated() -> tidings::Result<()> {
    let cluster = TestNode::builder().start_cluster(3).await;
    let notes = Notes::default();
    let credential = cluster.create_credential("mailer", &["mailer=orders"], &["mails"]).await;
    cluster.set_publish_rate(&credential, 10).await;
    let written = notes.clone();
    let service = TestNode::builder().service(move || Mailer(written.clone()));
    let _instance = cluster.start_instance(&credential, service).await?;
    let began = Instant::now();
    for id in ["1", "2", "3"] {
        cluster.publish(placed(id)).await;
        cluster.wait_until_settled("mailer").await;
    }
    assert_eq!(notes.all(), ["1", "2", "3"]);
    assert!((9.secs()..11.secs()).contains(&began.elapsed()), "{:?}", began.elapsed());
    Ok(())
}
