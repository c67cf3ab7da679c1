//! Links between processes: connecting, sending messages and failures.

use tidings_core::{Input, Message};
use tidings_types::id::NodeId;
use tidings_types::version::ClusterVersion;

use crate::event_queue::{ProcessEvent, SimEvent};
use crate::links::{Admission, ProcessKey};
use crate::net::Net;
use crate::node::Exit;
use crate::simulation::{MS, SECOND, Simulation};

/// Interval between attempts to connect.
const CONNECT_US: u64 = 100 * MS;
/// Time after which an end notices a dead link, at most a little longer.
const SILENCE_US: u64 = 2 * SECOND;
/// The same time for a link that the other end has closed or reset.
const CLOSE_US: u64 = 30 * MS;

impl Simulation {
    /// Connects processes without a link, and breaks links across a network partition. Instances link only
    /// to the nodes that admit them.
    pub(crate) fn connect(&mut self) {
        self.after(CONNECT_US, SimEvent::Connect);
        self.admit_instances();
        for first in 0..self.nodes.len() {
            for second in first + 1..self.nodes.len() {
                let (Some(one), Some(other)) = (self.reachable(first), self.reachable(second))
                else {
                    continue;
                };
                let (node, peer) =
                    if self.node(first).is_instance() { (second, first) } else { (first, second) };
                if self.node(node).is_instance() {
                    continue;
                }
                let is_cut = self.is_cut_either_way(first, second);
                let is_refused =
                    self.node(peer).admission.is_some_and(|it| !self.admits(node, &it));
                match self.links.between([one, other]) {
                    Some(link) if is_cut => self.link_breaks(link, SILENCE_US),
                    Some(link) if is_refused => self.link_breaks(link, CLOSE_US),
                    None if !is_cut && is_refused => self.refuse(node, peer),
                    // Not all processes try to connect at the same time.
                    None if !is_cut && self.rng.percent(70) => self.link_up([one, other]),
                    _ => {}
                }
            }
        }
    }

    pub(crate) fn is_cut_either_way(&self, one: usize, other: usize) -> bool {
        self.net.is_cut(one, other) || self.net.is_cut(other, one)
    }

    /// The process of a node, if it is running and not suspended.
    pub(crate) fn reachable(&self, at: usize) -> Option<ProcessKey> {
        let node = self.node(at);
        (node.running.is_some() && node.suspended_until <= self.now_us)
            .then_some(self.process_key(at))
    }

    /// The current or next process of a node.
    fn process_key(&self, at: usize) -> ProcessKey {
        ProcessKey { node: at, start: self.node(at).start }
    }

    fn link_up(&mut self, ends: [ProcessKey; 2]) {
        let delays = [(); 2].map(|()| Net::latency(&mut self.rng));
        let link = self.links.connect(ends, delays.map(|delay| self.now_us + delay));
        let [first, second] = ends;
        for (ProcessKey { node, start }, ProcessKey { node: peer, .. }, delay) in
            [(first, second, delays[0]), (second, first, delays[1])]
        {
            let event = ProcessEvent::LinkUp {
                peer: self.id(peer),
                link,
                admission: self.node(peer).admission,
            };
            self.after(delay, SimEvent::To { node, start, event });
        }
    }

    /// Handles a new link in a process.
    pub(crate) fn link_established(
        &mut self,
        at: usize,
        peer: NodeId,
        admission: Option<Admission>,
        link: u64,
    ) {
        let process = self.process_key(at);
        if self.links.get(link).and_then(|found| found.open_end_of(process)).is_none() {
            return;
        }
        if admission.is_some_and(|it| !self.admits(at, &it)) {
            return self.link_breaks(link, CLOSE_US);
        }
        let Some(running) = self.running_mut(at) else { return };
        if let Some(&earlier) = running.links.get(&peer) {
            self.link_down(at, earlier, false);
        }
        let Some(running) = self.running_mut(at) else { return };
        running.links.insert(peer, link);
        running.admissions.extend(admission.map(|admission| (peer, admission)));
        self.disturb();
        // In a fifth of the runs, instances send the reports of the last release.
        let is_old = self.id(at).is_instance() && self.plan.seed.is_multiple_of(5);
        let version = if is_old { ClusterVersion::FIRST } else { ClusterVersion::NEWEST };
        self.send_input(at, Input::LinkUp { peer, version });
    }

    /// Sends a message to a process, if there is a link to it.
    pub(crate) fn send(&mut self, at: usize, to: NodeId, message: Message) {
        let process = self.process_key(at);
        let arrives_us = self.now_us + Net::latency(&mut self.rng);
        let Some(&link) = self.running_mut(at).and_then(|running| running.links.get(&to)) else {
            return;
        };
        let Some(found) = self.links.get(link) else { return };
        let Some(end) = found.open_end_of(process) else { return };
        let ProcessKey { node, start } = found.end(1 - end);
        if self.net.is_cut(at, node) {
            found.lose(end);
            return self.link_breaks(link, SILENCE_US);
        }
        let Some(arrives_us) = found.arrival(end, arrives_us) else { return };
        let event = ProcessEvent::Link { link, message };
        self.after(arrives_us - self.now_us, SimEvent::To { node, start, event });
    }

    pub(crate) fn link_message(&mut self, at: usize, link: u64, message: Message) {
        let Some(from) = self.peer_of(at, link) else { return };
        if let Message::Selection { selection, .. } = &message {
            self.stats.sent_sections += selection.sections.len() as u64;
        }
        let admission = self.running_mut(at).and_then(|it| it.admissions.get(&from).copied());
        if admission.is_some_and(|it| !self.admits(at, &it)) {
            // No later message may pass either.
            self.link_breaks(link, CLOSE_US);
            return self.link_down(at, link, false);
        }
        self.send_input(at, Input::Message { from, message });
    }

    /// The process at the other end of a link that is in use. The machine there may run another instance by now.
    fn peer_of(&self, at: usize, link: u64) -> Option<NodeId> {
        let links = &self.node(at).running.as_ref()?.links;
        links.iter().find(|(_, it)| **it == link).map(|(&peer, _)| peer)
    }

    /// Makes both ends notice, independently, that the link is broken.
    fn link_breaks(&mut self, link: u64, within_us: u64) {
        if !self.links.get(link).is_some_and(|found| found.breaks()) {
            return;
        }
        for end in [0, 1] {
            let delay = within_us / 8 + self.rng.below(within_us);
            let Some(found) = self.links.get(link) else { return };
            let ProcessKey { node, start } = found.end(end);
            self.after(
                delay,
                SimEvent::To {
                    node,
                    start,
                    event: ProcessEvent::LinkDown { link, is_reset: false },
                },
            );
        }
    }

    /// Closes the links of a process that has ended. The other ends notice it later.
    pub(crate) fn close_links(&mut self, at: usize, exit: Exit) {
        let noticed_us = if exit == Exit::Silence { SILENCE_US } else { CLOSE_US };
        let is_reset = exit == Exit::Reset;
        let process = self.process_key(at);
        for (link, end) in self.links.of(process) {
            let delay = noticed_us / 8 + self.rng.below(noticed_us);
            let Some(found) = self.links.get(link) else { continue };
            found.close(end);
            let ProcessKey { node, start } = found.end(1 - end);
            self.after(
                delay,
                SimEvent::To { node, start, event: ProcessEvent::LinkDown { link, is_reset } },
            );
        }
        self.links.remove_closed();
    }

    /// Breaks the links of a process that is suspended for longer than their timeout.
    pub(crate) fn suspend_links(&mut self, at: usize, for_us: u64) {
        let process = self.process_key(at);
        for (link, _) in self.links.of(process) {
            if for_us > SECOND {
                let delay = SECOND + self.rng.below(SECOND);
                self.link_breaks(link, delay);
            }
        }
    }

    /// Handles a broken link in a process.
    pub(crate) fn link_down(&mut self, at: usize, link: u64, is_reset: bool) {
        let process = self.process_key(at);
        let Some(found) = self.links.get(link) else { return };
        let Some(end) = found.open_end_of(process) else { return };
        found.close(end);
        self.links.remove_closed();
        let Some(peer) = self.peer_of(at, link) else { return };
        self.trace.line(self.now_us, || format!("node {at} loses its link {link} to {peer}"));
        let Some(running) = self.running_mut(at) else { return };
        running.links.remove(&peer);
        let is_broken = running.admissions.remove(&peer).is_some() && is_reset;
        self.disturb();
        self.send_input(
            at,
            if is_broken { Input::LinkBroken(peer) } else { Input::LinkDown(peer) },
        );
    }
}
