// The first service of the README: greets each new user.

use tidings::prelude::*;

/// The event type defines its topic, its name on the wire and its ordering key.
#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
struct UserSignedUp {
    user_id: Uuid,
    email: String,
}

struct Welcome;

impl Service for Welcome {
    const NAME: &'static str = "welcome"; // identifies the subscription: a new name starts from the oldest event

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(8) // eight users in parallel, the events of each user in order
            .on(Self::signed_up.timeout(10.secs())) // the argument of the method gives the event type
    }
}

impl Welcome {
    async fn signed_up(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
        println!("welcome {} (event {})", user.email, cx.event_id());
        Ok(()) // acknowledges the event
    }
}

#[tokio::main]
async fn main() -> tidings::Result<()> {
    Node::from_env()?.service(|| Welcome).run().await
}
