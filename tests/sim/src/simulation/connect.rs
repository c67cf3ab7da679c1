//! Links between processes: connecting, sending messages and failures.

use tidings_core::{Input, Message};
use tidings_types::id::NodeId;

use crate::event_queue::{ProcessEvent, SimEvent};
use crate::links::ProcessKey;
use crate::net::Net;
use crate::simulation::{MS, SECOND, Simulation};

/// Interval between attempts to connect.
const CONNECT_US: u64 = 100 * MS;
/// Time after which an end notices a dead link, at most a little longer.
const SILENCE_US: u64 = 2 * SECOND;

impl Simulation {
    /// Connects processes without a link, and breaks links across a network partition.
    pub(crate) fn connect(&mut self) {
        self.after(CONNECT_US, SimEvent::Connect);
        for first in 0..self.nodes.len() {
            for second in first + 1..self.nodes.len() {
                let (Some(one), Some(other)) = (self.reachable(first), self.reachable(second))
                else {
                    continue;
                };
                let is_cut = self.net.is_cut(first, second) || self.net.is_cut(second, first);
                match self.links.between([one, other]) {
                    Some(link) if is_cut => self.link_breaks(link, SILENCE_US),
                    // Not all processes try to connect at the same time.
                    None if !is_cut && self.rng.percent(70) => self.link_up([one, other]),
                    _ => {}
                }
            }
        }
    }

    /// The process of a node, if it is running and not paused.
    fn reachable(&self, at: usize) -> Option<ProcessKey> {
        let node = self.node(at);
        (node.running.is_some() && node.paused_until <= self.now_us).then_some((at, node.start))
    }

    fn link_up(&mut self, ends: [ProcessKey; 2]) {
        let delays = [(); 2].map(|()| Net::latency(&mut self.rng));
        let link = self.links.connect(ends, delays.map(|delay| self.now_us + delay));
        let [first, second] = ends;
        for ((node, start), (peer, _), delay) in
            [(first, second, delays[0]), (second, first, delays[1])]
        {
            let event = ProcessEvent::LinkUp { peer: self.id(peer), link };
            self.after(delay, SimEvent::To { node, start, event });
        }
    }

    /// Handles a new link in a process.
    pub(crate) fn link_established(&mut self, at: usize, peer: NodeId, link: u64) {
        let Some(running) = self.running_mut(at) else { return };
        if let Some(&earlier) = running.links.get(&peer) {
            self.link_down(at, earlier);
        }
        let Some(running) = self.running_mut(at) else { return };
        running.links.insert(peer, link);
        self.disturb();
        self.send_input(at, Input::LinkUp { peer, version: 2 });
    }

    /// Sends a message to a process, if there is a link to it.
    pub(crate) fn send(&mut self, at: usize, to: NodeId, message: Message) {
        let process = (at, self.node(at).start);
        let arrives_us = self.now_us + Net::latency(&mut self.rng);
        let Some(&link) = self.running_mut(at).and_then(|running| running.links.get(&to)) else {
            return;
        };
        let Some(found) = self.links.get(link) else { return };
        let Some(end) = found.open_end_of(process) else { return };
        let (node, start) = found.end(1 - end);
        if self.net.is_cut(at, node) {
            found.lose(end);
            return self.link_breaks(link, SILENCE_US);
        }
        let Some(arrives_us) = found.arrival(end, arrives_us) else { return };
        let event = ProcessEvent::Link { link, message };
        self.after(arrives_us - self.now_us, SimEvent::To { node, start, event });
    }

    pub(crate) fn link_message(&mut self, at: usize, link: u64, message: Message) {
        let process = (at, self.node(at).start);
        let Some(found) = self.links.get(link) else { return };
        let Some(end) = found.open_end_of(process) else { return };
        let from = found.end(1 - end).0;
        let from = self.id(from);
        self.send_input(at, Input::Message { from, message });
    }

    /// Makes both ends notice, independently, that the link is broken.
    fn link_breaks(&mut self, link: u64, within_us: u64) {
        if !self.links.get(link).is_some_and(|found| found.breaks()) {
            return;
        }
        for end in [0, 1] {
            let delay = within_us / 8 + self.rng.below(within_us);
            let Some(found) = self.links.get(link) else { return };
            let (node, start) = found.end(end);
            self.after(delay, SimEvent::To { node, start, event: ProcessEvent::LinkDown { link } });
        }
    }

    /// Closes the links of a process that has ended. The other ends notice it later.
    pub(crate) fn close_links(&mut self, at: usize, noticed_us: u64) {
        let process = (at, self.node(at).start);
        for (link, end) in self.links.of(process) {
            let delay = noticed_us / 8 + self.rng.below(noticed_us);
            let Some(found) = self.links.get(link) else { continue };
            found.close(end);
            let (node, start) = found.end(1 - end);
            self.after(delay, SimEvent::To { node, start, event: ProcessEvent::LinkDown { link } });
        }
        self.links.remove_closed();
    }

    /// Breaks the links of a process that is paused for longer than their timeout.
    pub(crate) fn pause_links(&mut self, at: usize, for_us: u64) {
        let process = (at, self.node(at).start);
        for (link, _) in self.links.of(process) {
            if SECOND < for_us {
                let delay = SECOND + self.rng.below(SECOND);
                self.link_breaks(link, delay);
            }
        }
    }

    /// Handles a broken link in a process.
    pub(crate) fn link_down(&mut self, at: usize, link: u64) {
        let process = (at, self.node(at).start);
        let Some(found) = self.links.get(link) else { return };
        let Some(end) = found.open_end_of(process) else { return };
        found.close(end);
        let peer = found.end(1 - end).0;
        self.links.remove_closed();
        let peer = self.id(peer);
        self.trace.line(self.now_us, || format!("node {at} loses its link {link} to {peer}"));
        let Some(running) = self.running_mut(at) else { return };
        if running.links.get(&peer) == Some(&link) {
            running.links.remove(&peer);
            self.disturb();
            self.send_input(at, Input::LinkDown(peer));
        }
    }
}
