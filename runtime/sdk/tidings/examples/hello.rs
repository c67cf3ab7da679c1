//! A complete service with one event type. Events of the same user are handled in order.
//!
//! Run it with `cargo run -p tidings -F examples --example hello`.
//!
//! `TestNode` keeps everything in memory. In your own `main`, write
//! `Node::from_env()?.service(|| Hello).run().await` instead.

use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
struct UserSignedUp {
    user_id: u64,
    name: String,
}

struct Hello;

impl Service for Hello {
    const NAME: &'static str = "hello";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::user_signed_up)
    }
}

impl Hello {
    async fn user_signed_up(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
        eprintln!("hello {} (event {})", user.name, cx.event_id());
        Ok(()) // acks the event
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() {
    let node = TestNode::start(|| Hello).await;
    node.publish(UserSignedUp { user_id: 1, name: "Ada".to_owned() }).await;
    node.publish(UserSignedUp { user_id: 2, name: "Bob".to_owned() }).await;

    node.wait_until_settled("hello").await;
    assert_eq!(node.attempts(), 2);
    assert!(node.dead_letters().await.is_empty());
}
