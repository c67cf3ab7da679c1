//! One link as this side sees it: which messages can be sent, when to ping, and when it is over.
//!
//! A link has no clock and does no I/O. Frames leave through an [`Outlet`].
//!
//! A node can receive messages before its peer knows that, and ractor_cluster loses messages that
//! are sent too early. So each side sends `Up` as soon as it can receive. A link is up once both
//! sides have sent it.

use std::time::Duration;

use bytes::Bytes;
use tidings_types::limits::{LINK_PING_BYTES, LINK_PING_INTERVAL, LINK_UNCONFIRMED_BYTES_MAX};

use crate::body::Body;
use crate::cluster::frame::{Frame, Kind, TRAILER_BYTES};

/// Queues a frame for the peer. Returns false if the connection is gone.
pub(crate) type Outlet = Box<dyn Fn(Frame<Body>) -> bool + Send>;

/// The most ticks between two pings. Even a link with traffic is pinged, to measure the round trip.
const TICKS_BETWEEN_PINGS_MAX: u32 = 10;

pub(crate) struct PeerLink {
    /// The number that ends each frame that is sent.
    token: u64,
    /// The end of each frame that the peer sends.
    peer_token: u64,
    /// The way to the peer; `None` until frames can be sent.
    outlet: Option<Outlet>,
    is_peer_up: bool,
    /// Why the link ends. From then on, nothing is sent or received.
    end_reason: Option<String>,

    bytes_sent: u64,
    /// `bytes_sent` at the newest ping.
    bytes_pinged: u64,
    bytes_confirmed: u64,
    bytes_received: u64,
    round_trip: Option<Duration>,

    /// The ticks since the last byte has arrived. Silence is counted in ticks: a process that is suspended does not
    /// tick, so that afterwards it does not take that time for the silence of all other nodes.
    n_silent_ticks: u32,
    n_silent_ticks_max: u32,
    n_ticks_since_ping: u32,
    has_sent: bool,
    has_handled_frame: bool,
}

/// The meaning of a received frame for the node above.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Up,
    Message(Bytes),
}

impl PeerLink {
    pub(crate) fn new(token: u64, peer_token: u64, silent_max: Duration) -> Self {
        let n_ticks = silent_max.as_millis() / LINK_PING_INTERVAL.as_millis();
        Self {
            token,
            peer_token,
            outlet: None,
            is_peer_up: false,
            end_reason: None,
            bytes_sent: 0,
            bytes_pinged: 0,
            bytes_confirmed: 0,
            bytes_received: 0,
            round_trip: None,
            n_silent_ticks: 0,
            n_silent_ticks_max: u32::try_from(n_ticks).expect("silence is limited to seconds"),
            n_ticks_since_ping: 0,
            has_sent: false,
            has_handled_frame: false,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.was_up() && self.end_reason.is_none()
    }

    /// Whether the link was up at any time.
    pub(crate) fn was_up(&self) -> bool {
        self.outlet.is_some() && self.is_peer_up
    }

    pub(crate) fn is_from_peer(&self, frame: &Frame) -> bool {
        frame.token == self.peer_token
    }

    /// Whether [`Self::receive`] has handled a frame since the last tick.
    pub(crate) fn has_handled_frame(&self) -> bool {
        self.has_handled_frame
    }

    pub(crate) fn end_reason(&self) -> Option<&str> {
        self.end_reason.as_deref()
    }

    pub(crate) fn bytes_in_flight(&self) -> u64 {
        self.bytes_sent - self.bytes_confirmed
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Gives the link its outlet, through which the peer can be reached from now on. If this makes the link
    /// [up](Self::is_up), `on_up` is called before the peer learns of it, and so before its first message.
    pub(crate) fn open(&mut self, outlet: Outlet, on_up: impl FnOnce()) {
        if self.end_reason.is_some() {
            return;
        }
        self.outlet = Some(outlet);
        if self.is_up() {
            on_up();
        }
        self.push(Kind::Up, Bytes::new().into());
    }

    pub(crate) fn send(&mut self, now: Duration, message: Body) {
        if !self.is_up() {
            return;
        }
        self.push(Kind::Message, message);
        if self.bytes_sent - self.bytes_pinged >= LINK_PING_BYTES {
            self.ping(now);
        }
    }

    pub(crate) fn receive(&mut self, now: Duration, frame: Frame) -> Option<Received> {
        // The thread of the links may have just replaced the link over which the frame came.
        if self.end_reason.is_some() || !self.is_from_peer(&frame) {
            return None;
        }
        self.has_handled_frame = true;
        self.bytes_received += (frame.body.len() + TRAILER_BYTES) as u64;
        match frame.kind {
            Kind::Up => {
                let was_up = self.is_up();
                self.is_peer_up = true;
                (self.is_up() && !was_up).then_some(Received::Up)
            }
            Kind::Message if self.is_up() => Some(Received::Message(frame.body)),
            Kind::Message => {
                self.end("peer sent a message before the link was up");
                None
            }
            Kind::Ping => {
                self.answer(&frame.body);
                None
            }
            Kind::Pong => {
                self.confirm(now, &frame.body);
                None
            }
        }
    }

    /// Ends a silent link, and pings the peer if that is due. It must be called every [`LINK_PING_INTERVAL`], with
    /// whether any byte has arrived in between.
    pub(crate) fn tick(&mut self, now: Duration, has_received: bool) {
        self.n_silent_ticks = if has_received { 0 } else { self.n_silent_ticks + 1 };
        self.n_ticks_since_ping += 1;
        if self.n_silent_ticks >= self.n_silent_ticks_max {
            let silence = self.n_silent_ticks * LINK_PING_INTERVAL;
            self.end(&format!("no data from the peer for {silence:?}"));
        } else if self.is_up()
            && (!self.has_sent || self.n_ticks_since_ping >= TICKS_BETWEEN_PINGS_MAX)
        {
            self.ping(now);
        }
        self.has_sent = false;
        self.has_handled_frame = false;
    }

    /// Gives the link a reason to end. The first reason counts.
    pub(crate) fn end(&mut self, reason: &str) {
        self.end_reason.get_or_insert_with(|| reason.to_owned());
    }

    fn ping(&mut self, now: Duration) {
        self.push(Kind::Ping, micros(now).to_le_bytes().into());
        self.bytes_pinged = self.bytes_sent;
        self.n_ticks_since_ping = 0;
    }

    fn answer(&mut self, ping: &[u8]) {
        if ping.len() != size_of::<u64>() {
            return self.end("peer sent an invalid ping");
        }
        let pong = [ping, &self.bytes_received.to_le_bytes()].concat();
        self.push(Kind::Pong, pong.into());
    }

    fn confirm(&mut self, now: Duration, pong: &[u8]) {
        let sent_at = pong.first_chunk().copied().map(u64::from_le_bytes);
        let arrived = pong.get(8..).and_then(|rest| rest.try_into().ok()).map(u64::from_le_bytes);
        let is_possible =
            |arrived: &u64| (self.bytes_confirmed..=self.bytes_sent).contains(arrived);
        let Some((sent_at, arrived)) = sent_at.zip(arrived.filter(is_possible)) else {
            return self.end("peer sent an invalid pong");
        };
        self.bytes_confirmed = arrived;
        self.round_trip = Some(Duration::from_micros(micros(now).saturating_sub(sent_at)));
    }

    fn push(&mut self, kind: Kind, body: Body) {
        let Some(outlet) = self.outlet.as_ref().filter(|_| self.end_reason.is_none()) else {
            return;
        };
        let n_bytes = (body.n_bytes() + TRAILER_BYTES) as u64;
        if self.bytes_in_flight() + n_bytes > LINK_UNCONFIRMED_BYTES_MAX {
            let mib = self.bytes_in_flight() >> 20;
            self.end(&format!("peer has not confirmed {mib} MiB"));
            return;
        }
        self.bytes_sent += n_bytes;
        self.has_sent = true;
        if !outlet(Frame { body, token: self.token, kind }) {
            self.end("the connection is closed");
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    const NOW: Duration = Duration::from_secs(5);
    const SILENT_MAX: Duration = Duration::from_secs(1);

    /// Two ends of one connection. Frames arrive when a test says so.
    struct Pair {
        links: [PeerLink; 2],
        /// The frames that each end has sent and that are not delivered yet.
        sent: [Arc<Mutex<Vec<Vec<u8>>>>; 2],
    }

    impl Pair {
        fn new() -> Self {
            let links = [PeerLink::new(1, 2, SILENT_MAX), PeerLink::new(2, 1, SILENT_MAX)];
            Self { links, sent: Default::default() }
        }

        fn open(&mut self, end: usize) -> bool {
            let sent = Arc::clone(&self.sent[end]);
            let mut is_up = false;
            let outlet = Box::new(move |frame: Frame<Body>| {
                sent.lock().push(frame.encode());
                true
            });
            self.links[end].open(outlet, || is_up = true);
            is_up
        }

        fn up() -> Self {
            let mut pair = Self::new();
            pair.open(0);
            pair.open(1);
            pair.deliver(0);
            pair.deliver(1);
            assert!(pair.links.iter().all(PeerLink::is_up));
            pair
        }

        /// Delivers the frames that this end has sent.
        fn deliver(&mut self, end: usize) -> Vec<Received> {
            let frames = std::mem::take(&mut *self.sent[end].lock());
            let target = &mut self.links[1 - end];
            let frames = frames.into_iter().map(|bytes| Frame::decode(bytes.into()).unwrap());
            frames.filter_map(|frame| target.receive(NOW, frame)).collect()
        }
    }

    /// ractor_cluster loses messages that are sent before both sides are ready. Whichever end is
    /// first, both hear that the link is up before they hear a message, and exactly once.
    #[test]
    fn a_link_is_up_when_both_ends_can_receive() {
        let mut pair = Pair::new();
        assert!(!pair.open(0));
        pair.links[0].send(NOW, Body::from(b"lost, because the link is not up"));
        assert_eq!(pair.deliver(0), []);
        assert!(!pair.links[1].is_up());
        assert!(pair.open(1));
        pair.links[1].send(NOW, Body::from(b"first"));
        let first = Received::Message(Bytes::from_static(b"first"));
        assert_eq!(pair.deliver(1), [Received::Up, first]);
        pair.links[0].send(NOW, Body::from(b"reply"));
        assert_eq!(pair.deliver(0), [Received::Message(Bytes::from_static(b"reply"))]);
    }

    /// A peer that does not read its messages costs a limited amount of memory. After the first
    /// lost message nothing more may be sent, or the peer would see a gap.
    #[test]
    fn a_link_ends_when_too_much_is_unconfirmed() {
        let mut pair = Pair::up();
        let message = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..32 {
            pair.links[0].send(NOW, message.clone().into());
        }
        assert!(pair.links[0].end_reason().is_some());
        pair.links[0].send(NOW, Body::from(b"small enough"));
        let sent = pair.sent[0].lock();
        assert_eq!(sent.iter().filter(|frame| frame.len() > 1 << 20).count(), 31);
    }

    /// Traffic confirms itself: any amount can be sent as long as the peer answers pings.
    #[test]
    fn pings_confirm_what_has_arrived() {
        let mut pair = Pair::up();
        for _ in 0..100 {
            pair.links[0].send(NOW, Body::from(vec![0; 1 << 20]));
            pair.deliver(0);
            pair.deliver(1);
            assert!(pair.links[0].bytes_in_flight() <= LINK_PING_BYTES + (1 << 20));
        }
        assert_eq!(pair.links[0].end_reason(), None);
        assert_eq!(pair.links[0].round_trip(), Some(Duration::ZERO));
    }

    /// A ping and its answer keep both ends of an idle link alive, so only one end pings.
    #[test]
    fn an_idle_link_is_pinged_by_one_end() {
        let mut pair = Pair::up();
        let mut n_frames = 0;
        for _ in 0..100 {
            for end in [0, 1] {
                pair.links[end].tick(NOW, true);
                for end in [end, 1 - end] {
                    n_frames += pair.sent[end].lock().len();
                    pair.deliver(end);
                }
            }
        }
        assert!((190..=220).contains(&n_frames), "{n_frames} frames in 100 ticks");
    }

    #[test]
    fn a_silent_peer_is_given_up_after_a_second() {
        let mut pair = Pair::up();
        (0..3).for_each(|_| pair.links[0].tick(NOW, false));
        pair.links[0].tick(NOW, true);
        (0..3).for_each(|_| pair.links[0].tick(NOW, false));
        assert_eq!(pair.links[0].end_reason(), None);
        pair.links[0].tick(NOW, false);
        assert_eq!(pair.links[0].end_reason(), Some("no data from the peer for 1s"));
    }

    #[test]
    fn a_frame_of_an_earlier_link_is_dropped() {
        let mut pair = Pair::up();
        let frame = Frame { body: Bytes::new(), token: 9, kind: Kind::Message };
        assert_eq!(pair.links[0].receive(NOW, frame), None);
        assert!(pair.links[0].is_up());
    }

    /// Bytes from a peer must not cause a panic, whatever they say.
    #[test]
    fn an_invalid_frame_ends_the_link() {
        for kind in [Kind::Ping, Kind::Pong] {
            for body in [&b"short"[..], &[0xff; 16], &[0; 24]] {
                let mut pair = Pair::up();
                let frame = Frame { body: Bytes::copy_from_slice(body), token: 2, kind };
                assert_eq!(pair.links[0].receive(NOW, frame), None);
                assert!(pair.links[0].end_reason().is_some(), "{kind:?} {body:?}");
            }
        }
    }
}
