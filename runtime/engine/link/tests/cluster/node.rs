//! One node of a test: links below an actor that stands for the PubSub actor.
//!
//! The node takes commands from standard input and ends when the input ends. Each line that it
//! prints begins with `>`, because the test harness prints lines of its own.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tidings_link::LinkEvent;
use tidings_link::cluster::remote::{self, BoxedDowncastErr, SerializedMessage};
use tidings_link::cluster::{Carrier, LinkOptions, Links, certs};
use tidings_types::id::{Incarnation, NodeId};
use tidings_types::version::ClusterVersion;
use tokio::runtime::Builder;

/// Travels as one argument: `node=1 incarnation=1 nodes=… certs=…`.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) node: u32,
    pub(crate) incarnation: u64,
    pub(crate) is_relaxed: bool,
    /// Port of each node.
    pub(crate) nodes: BTreeMap<u32, u16>,
    pub(crate) certs: PathBuf,
}

impl Settings {
    pub(crate) fn from_args() -> Option<Self> {
        let argument = std::env::args().find(|argument| argument.starts_with("node="))?;
        let mut values: BTreeMap<_, _> =
            argument.split(' ').map(|pair| pair.split_once('=').unwrap()).collect();
        let nodes = values["nodes"].split(',').map(|pair| pair.split_once(':').unwrap());
        Some(Self {
            node: values["node"].parse().unwrap(),
            incarnation: values["incarnation"].parse().unwrap(),
            is_relaxed: values["relaxed"] == "true",
            nodes: nodes.map(|(n, port)| (n.parse().unwrap(), port.parse().unwrap())).collect(),
            certs: values.remove("certs").unwrap().into(),
        })
    }

    pub(crate) fn to_arg(&self) -> String {
        let nodes: Vec<_> = self.nodes.iter().map(|(n, port)| format!("{n}:{port}")).collect();
        format!(
            "node={} incarnation={} relaxed={} nodes={} certs={}",
            self.node,
            self.incarnation,
            self.is_relaxed,
            nodes.join(","),
            self.certs.display()
        )
    }

    pub(crate) fn options(&self) -> LinkOptions {
        let address = |(n, port): (&u32, &u16)| (NodeId::new(*n), format!("127.0.0.1:{port}"));
        let mut peers: BTreeMap<_, _> = self.nodes.iter().map(address).collect();
        LinkOptions {
            node: NodeId::new(self.node),
            incarnation: Incarnation::new(self.incarnation),
            cluster: certs::cluster_id(&self.certs).unwrap(),
            is_relaxed: self.is_relaxed,
            version_max: ClusterVersion::NEWEST,
            address: peers.remove(&NodeId::new(self.node)).unwrap(),
            peers,
            proxies: BTreeMap::new(),
            partition_file: None,
            peers_file: None,
            certs: self.certs.clone(),
        }
    }
}

#[tokio::main(worker_threads = 2)]
pub(crate) async fn run(settings: Settings) {
    let links = Links::bind(settings.options()).await.unwrap();
    // As in a real node, the actor has a thread of its own.
    let actor_runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let spawned = actor_runtime.spawn(Actor::spawn(None, TestActor, Arc::clone(&links)));
    let (actor, _) = spawned.await.unwrap().unwrap();
    let reports = actor.clone();
    let report = move |event| reports.cast(ToActor::Event(event)).unwrap();
    links.start(actor_runtime.handle().clone(), report).await.unwrap();
    println!("> started");
    let commands = tokio::task::spawn_blocking(move || {
        for line in std::io::stdin().lock().lines() {
            actor.cast(ToActor::Command(line.unwrap())).unwrap();
        }
    });
    commands.await.unwrap();
    links.stop().await;
    actor_runtime.shutdown_background();
}

enum ToActor {
    Frame(Bytes),
    Event(LinkEvent),
    Command(String),
}

impl ractor::Message for ToActor {
    fn serializable() -> bool {
        true
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        remote::frame(message).map(Self::Frame)
    }
}

struct TestActor;

struct State {
    links: Arc<Links>,
    /// Number of the next message to each peer.
    sent: BTreeMap<NodeId, u64>,
    /// For each peer that is up: the number of its next message, if a message has come over this
    /// link.
    expected: BTreeMap<NodeId, Option<u64>>,
}

impl Actor for TestActor {
    type Msg = ToActor;
    type State = State;
    type Arguments = Arc<Links>;

    async fn pre_start(
        &self,
        _: ActorRef<ToActor>,
        links: Arc<Links>,
    ) -> Result<State, ActorProcessingErr> {
        Ok(State { links, sent: BTreeMap::new(), expected: BTreeMap::new() })
    }

    async fn handle(
        &self,
        _: ActorRef<ToActor>,
        message: ToActor,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ToActor::Frame(frame) => {
                if let Some(event) = state.links.receive(frame) {
                    state.on_event(event);
                }
            }
            ToActor::Event(event) => state.on_event(event),
            ToActor::Command(command) => state.run(&command),
        }
        Ok(())
    }
}

impl State {
    /// Checks the order that [`LinkEvent`] promises.
    fn on_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up(peer) => {
                assert!(self.expected.insert(peer, None).is_none(), "{peer} was up already");
                println!("> up {peer}");
            }
            LinkEvent::Message { from, body } => {
                let number = u64::from_le_bytes(*body.first_chunk().unwrap());
                let expected = self.expected.get_mut(&from).expect("messages follow an Up");
                assert!(expected.is_none_or(|expected| expected == number), "a gap from {from}");
                *expected = Some(number + 1);
            }
            LinkEvent::Down(peer) => {
                self.expected.remove(&peer).expect("only what is up goes down");
                println!("> down {peer}");
            }
        }
    }

    fn run(&mut self, command: &str) {
        let words: Vec<_> = command.split(' ').collect();
        let peer = || NodeId::new(words[1].parse().unwrap());
        match words[0] {
            "send" => {
                let n_messages: usize = words[2].parse().unwrap();
                let n_bytes = words[3].parse().unwrap();
                for _ in 0..n_messages {
                    let number = self.sent.entry(peer()).or_default();
                    let mut body = vec![0x5a; n_bytes];
                    body[..8].copy_from_slice(&number.to_le_bytes());
                    self.links.send(peer(), body.into());
                    *number += 1;
                }
                println!("> sent {n_messages}");
            }
            "oversize" => self.links.send(peer(), vec![0; (2 << 20) + 1].into()),
            "block" => loop {
                std::thread::park();
            },
            "close" => self.links.close(peer(), "asked to"),
            // How many messages a peer must have sent until now.
            "received" => {
                println!(
                    "> received {}",
                    self.expected.get(&peer()).copied().flatten().unwrap_or(0)
                );
            }
            "info" => {
                let links = self.links.links();
                let info = links.into_iter().find(|info| info.peer == peer()).unwrap();
                println!("> info {} {}", info.is_up, info.last_error.unwrap_or_default());
            }
            "remotable" => {
                let actors = ractor::registry::pid_registry::get_all_pids();
                let names = actors.iter().filter(|actor| actor.supports_remoting());
                println!("> remotable {}", names.count());
            }
            other => panic!("unknown command {other}"),
        }
    }
}
