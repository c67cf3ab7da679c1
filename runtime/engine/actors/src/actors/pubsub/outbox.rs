//! Collects the core's messages for each process, so that they share a frame.
//!
//! Each frame costs its receiver a read, an allocation and a message to its PubSub actor, however small it is.

use std::collections::BTreeMap;
use std::mem;

use tidings_core::Message;
use tidings_types::codec::encoded_bytes;
use tidings_types::id::NodeId;

use crate::messages::peer_message::{BUNDLE_MESSAGES_MAX, PeerMessage};
use crate::messages::transport::Transport;

/// The most bytes in a bundle. An event keeps its whole frame in memory for as long as its handler runs.
const BUNDLE_BYTES_MAX: usize = 32 << 10;

/// The messages that wait for [`Outbox::flush`].
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    bundles: BTreeMap<NodeId, Bundle>,
}

#[derive(Debug, Default)]
struct Bundle {
    messages: Vec<Message>,
    n_bytes: usize,
}

impl Outbox {
    /// Adds a message behind the earlier ones for the same process.
    pub(crate) fn push(&mut self, to: NodeId, message: Message, transport: &dyn Transport) {
        let n_bytes = encoded_bytes(&message);
        let bundle = self.bundles.entry(to).or_default();
        let is_full = bundle.messages.len() == BUNDLE_MESSAGES_MAX;
        if is_full || bundle.n_bytes + n_bytes > BUNDLE_BYTES_MAX {
            mem::take(bundle).send(to, transport);
        }
        bundle.messages.push(message);
        bundle.n_bytes += n_bytes;
    }

    /// Sends one frame to each process with waiting messages.
    pub(crate) fn flush(&mut self, transport: &dyn Transport) {
        while let Some((to, bundle)) = self.bundles.pop_first() {
            bundle.send(to, transport);
        }
    }
}

impl Bundle {
    fn send(mut self, to: NodeId, transport: &dyn Transport) {
        if self.messages.len() > 1 {
            transport.send_message(to, PeerMessage::Bundle(self.messages));
        } else if let Some(message) = self.messages.pop() {
            transport.send_message(to, PeerMessage::Process(message));
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tidings_link::Body;
    use tidings_types::codec::decode;
    use tidings_types::id::Token;
    use tidings_types::version::ClusterVersion;

    use super::*;

    /// Records the messages of each frame.
    #[derive(Default)]
    struct Frames(Mutex<Vec<(NodeId, Vec<Message>)>>);

    impl Transport for Frames {
        fn send(&self, to: NodeId, body: Body) {
            let messages = match decode(&body.into_bytes()).unwrap() {
                PeerMessage::Process(message) => vec![message],
                PeerMessage::Bundle(messages) => messages,
                other => panic!("unexpected {other:?}"),
            };
            self.0.lock().push((to, messages));
        }

        fn close(&self, _: NodeId, _: &str) {}

        fn version_of(&self, _: NodeId) -> ClusterVersion {
            ClusterVersion::FIRST
        }
    }

    fn small(number: u64) -> Message {
        Message::BatchUnknown { id: Token::new(number) }
    }

    #[test]
    fn each_process_gets_one_frame_with_its_messages_in_order() {
        let [first, second] = [1, 2].map(NodeId::new);
        let frames = Frames::default();
        let mut outbox = Outbox::default();
        for (to, number) in [(first, 0), (second, 1), (first, 2)] {
            outbox.push(to, small(number), &frames);
        }
        assert!(frames.0.lock().is_empty());
        outbox.flush(&frames);
        assert_eq!(*frames.0.lock(), [(first, vec![small(0), small(2)]), (second, vec![small(1)])]);
    }

    #[test]
    fn a_large_message_and_a_full_bundle_start_a_new_frame() {
        let mut messages = vec![small(0), Message::Raft(vec![0; BUNDLE_BYTES_MAX].into())];
        messages.extend((0..=BUNDLE_MESSAGES_MAX as u64).map(small));
        let frames = Frames::default();
        let mut outbox = Outbox::default();
        for message in &messages {
            outbox.push(NodeId::new(1), message.clone(), &frames);
        }
        outbox.flush(&frames);
        let frames: Vec<_> = frames.0.into_inner().into_iter().map(|(_, frame)| frame).collect();
        let lengths: Vec<_> = frames.iter().map(Vec::len).collect();
        assert_eq!(lengths, [1, 1, BUNDLE_MESSAGES_MAX, 1]);
        assert_eq!(frames.concat(), messages);
    }
}
