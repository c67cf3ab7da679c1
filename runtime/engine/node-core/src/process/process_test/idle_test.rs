//! A node without work: how often it wakes, and when its pings stand in for those of hosted instances.

use std::time::Duration;

use tidings_core::declaration::Declaration;
use tidings_core::member::{self, Member};
use tidings_core::{Input, Message, Output};
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, Incarnation, InstanceNonce, NodeId};
use tidings_types::layout::command::{Command, InstanceHost};
use tidings_types::limits::{IDLE_PING_INTERVAL, MEMBER_TIMEOUT, TICK};
use tidings_types::version::ClusterVersion;

use super::{NODE, Node, WORKER};

/// The incarnation of the node in these tests.
const CURRENT: Incarnation = Incarnation::new(1);

impl Node {
    /// Wakes the node whenever it asks for that, and returns how often it has asked.
    fn pass(&mut self, time: Duration) -> usize {
        let end = self.now + time;
        let mut n_wakes = 0;
        while self.deliver() {}
        while self.process.wake_at() <= end {
            self.now = self.now.max(self.process.wake_at());
            self.turn(Input::Wake);
            while self.deliver() {}
            n_wakes += 1;
        }
        self.now = end;
        n_wakes
    }

    /// Adds a member with one worker, which this incarnation of the node hosts. It pings only once.
    fn host(&mut self, group: GroupId, host: Incarnation, nonce: u8) -> NodeId {
        let open = Command::OpenInstance {
            credential: None,
            nonce: InstanceNonce::new([nonce; 16]),
            host: Some(InstanceHost { node: NODE, incarnation: host, client: None }),
        };
        self.turn(Input::Request { request: open.into(), reply: 3 });
        let Some((3, Ok(CommandReply::Instance { instance, incarnation }))) = self.reply() else {
            panic!("no instance")
        };
        self.turn(Input::LinkUp { peer: instance, version: ClusterVersion::FIRST });
        let join = Command::JoinGroup { group, node: instance, incarnation, n_removals: 0 };
        self.turn(Input::Request { request: join.into(), reply: 4 });
        assert!(matches!(self.reply(), Some((4, Ok(_)))));

        let mut member = Member::new(incarnation, 1);
        let mut out = Vec::<Output<()>>::new();
        member.start_session(self.now);
        member.service_up(self.now, group, Declaration::default(), &mut out);
        member.turn(self.now, member::Input::WorkerUp { group, worker: WORKER }, &mut out);
        while let Some((session, message)) = member.next_message() {
            let message = Message::ToLeader { session, message };
            self.turn(Input::Message { from: instance, message });
        }
        instance
    }

    fn members(&self) -> Vec<NodeId> {
        self.process
            .replica()
            .state()
            .groups()
            .memberships()
            .map(|(_, member)| member.node)
            .collect()
    }
}

/// An idle lone node must wake only twice a second, and tick again as soon as it has work.
#[test]
fn lone_node_rests_between_its_inputs() {
    let mut node = Node::lone();
    node.join();
    node.pass(Duration::from_secs(1));
    let n_wakes = node.pass(Duration::from_secs(5));
    assert!((9..=11).contains(&n_wakes), "{n_wakes} wake-ups");
    node.turn(Input::Request { request: Command::Checkpoint.into(), reply: 7 });
    assert!(node.process.wake_at() <= node.now + TICK);
}

/// The pings of a node must keep only its own instances in their groups, and only while these are linked.
#[test]
fn idle_hosted_instance_stays_a_member_while_its_host_pings() {
    let mut node = Node::with_timeout_factor(Some(1));
    let group = node.create_group();
    let instance = node.host(group, CURRENT, 1);
    node.pass(5 * MEMBER_TIMEOUT);
    assert_eq!(node.members(), [instance]);
    node.turn(Input::LinkDown(instance));
    node.pass(MEMBER_TIMEOUT + IDLE_PING_INTERVAL);
    assert_eq!(node.members(), []);

    node.host(group, Incarnation::new(2), 2);
    node.pass(MEMBER_TIMEOUT + IDLE_PING_INTERVAL);
    assert_eq!(node.members(), [], "the host of this instance sends no pings");
}

/// If the threads of a host are stuck, an event must not wait for the timeout of each of its instances in turn.
#[test]
fn hosted_instance_that_holds_events_must_ping_for_itself() {
    let mut node = Node::with_timeout_factor(Some(1));
    let group = node.create_group();
    for nonce in 0..5 {
        node.host(group, CURRENT, nonce);
    }
    node.pass(5 * MEMBER_TIMEOUT);
    assert_eq!(node.members().len(), 5);
    node.publish(1);
    node.pass(MEMBER_TIMEOUT + IDLE_PING_INTERVAL);
    assert!(node.members().len() < 5);
    node.pass(MEMBER_TIMEOUT + IDLE_PING_INTERVAL);
    assert_eq!(node.members(), []);
}
