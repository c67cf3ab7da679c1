//! Clients that lose their hosted instance, and claim their running events at the next one.
//!
//! Each machine of instances is one client. A granted claim restarts its handler, so all other checks apply to it.
//!
//! I64: a claimed event returns only to its client, and never after another client has started it with a higher
//! fencing token.

use std::collections::BTreeMap;
use std::mem;

use tidings_core::Input;
use tidings_core::worker_batches::Delivery;
use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId};
use tidings_types::layout::command::{Command, InstanceHost};
use tidings_types::offset::GroupEpoch;

use crate::credentials::credential_name;
use crate::event_queue::SimEvent;
use crate::node::{Caller, Exit};
use crate::simulation::{MS, SECOND, Simulation};
use crate::workers::GroupEvent;

const CLIENT_ID: u64 = 7;
/// No real node hosts the instances, so they fail independently of the nodes.
const HOST: NodeId = NodeId::new(99);

#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// The attempts whose client has yet to reconnect.
    orphaned: Vec<ClientClaim>,
    sent: Vec<ClientClaim>,
    granted: Vec<(GroupId, Claim)>,
    /// The highest fencing token with which each machine has started an event.
    fences: BTreeMap<GroupEvent, BTreeMap<usize, GroupEpoch>>,
}

#[derive(Clone, Copy, Debug)]
struct ClientClaim {
    machine: usize,
    group: GroupId,
    claim: Claim,
}

impl ClientClaim {
    const fn event(&self) -> GroupEvent {
        GroupEvent {
            group: self.group,
            topic: self.claim.event.topic,
            offset: self.claim.event.offset,
        }
    }
}

impl Claims {
    fn is_superseded(&self, attempt: &ClientClaim) -> bool {
        let mut fences = self.fences.get(&attempt.event()).into_iter().flatten();
        fences.any(|(&machine, &fence)| machine != attempt.machine && fence > attempt.claim.epoch)
    }
}

impl Simulation {
    pub(crate) fn instance_host(&self) -> Option<InstanceHost> {
        let host =
            InstanceHost { node: HOST, incarnation: Incarnation::new(1), client: Some(CLIENT_ID) };
        self.plan.has_claims.then_some(host)
    }

    pub(crate) fn client_key(&self, at: usize) -> Option<ClientKey> {
        let is_client = self.plan.has_claims && self.node(at).is_instance();
        is_client.then(|| ClientKey::new(Some(&credential_name(at)), CLIENT_ID))
    }

    /// Makes and ends claims, and sometimes disconnects a busy client.
    pub(crate) fn operate_claims(&mut self) {
        if !self.plan.has_claims {
            return;
        }
        let mut leaders = self.stores();
        leaders.retain(|&at| self.node(at).leads() && self.node(at).suspended_until <= self.now_us);
        let Some(leader) = self.rng.pick(&leaders) else { return };
        self.end_claims(leader);
        self.send_claims(leader);
        if self.is_calm {
            return;
        }
        for at in self.instance_machines() {
            if self.rng.percent(15) {
                self.disconnect_client(at, leader);
            }
        }
        if !self.claims.orphaned.is_empty() && self.rng.percent(1) {
            self.kill(leader);
            self.after(100 * MS, SimEvent::Start(leader));
        }
    }

    /// Checks I64 when a handler starts.
    pub(crate) fn check_claim(&mut self, at: usize, group: GroupId, delivery: &Delivery) {
        if !self.plan.has_claims {
            return;
        }
        let event = GroupEvent::of(group, delivery);
        let fence = self.claims.fences.entry(event).or_default().entry(at).or_default();
        *fence = delivery.epoch.max(*fence);
        if !delivery.is_claimed {
            return;
        }
        let instance = self.instance_at(at);
        let sent = self.claims.sent.iter().copied().rfind(|it| {
            it.event() == event
                && Some(it.claim.instance) == instance
                && it.claim.epoch == delivery.epoch
        });
        let Some(sent) = sent else {
            return self.fail(format!("I64: {instance:?} receives {event:?} without a claim"));
        };
        if self.claims.is_superseded(&sent) {
            self.fail(format!("I64: {sent:?} is granted after a start with a higher fence"));
        }
        self.stats.granted_claims += 1;
        self.claims.granted.push((group, sent.claim));
    }

    fn instance_at(&self, at: usize) -> Option<ProcessId> {
        let admission = self.node(at).admission?;
        Some(ProcessId { node: admission.id, incarnation: admission.incarnation })
    }

    fn running_attempts(&self, machine: usize) -> Option<Vec<ClientClaim>> {
        let mut attempts = Vec::new();
        for (key, worker) in &self.node(machine).running.as_ref()?.workers {
            let Some(running) = worker.batches.running() else { continue };
            let claim = Claim {
                event: running.delivery.address(),
                key_hash: running.delivery.event.key_hash,
                row_hash: None,
                attempt: running.delivery.attempt,
                epoch: running.delivery.epoch,
                client: self.client_key(machine)?,
                instance: self.instance_at(machine)?,
                kind: ClaimKind::Keep,
            };
            attempts.push(ClientClaim { machine, group: key.group, claim });
        }
        Some(attempts)
    }

    /// Ends a busy client's instance, as its host would by draining or crashing.
    fn disconnect_client(&mut self, at: usize, leader: usize) {
        let Some(attempts) = self.running_attempts(at).filter(|it| !it.is_empty()) else { return };
        let drains = self.rng.percent(30);
        for attempt in attempts {
            // A host keeps only the events that it still has open.
            if drains && !self.claims.is_superseded(&attempt) {
                self.run_at(
                    leader,
                    Command::Claim { group: attempt.group, claims: vec![attempt.claim] },
                );
            }
            // A list of long jobs may be outdated, so a superseded attempt is held too.
            if !drains && self.rng.percent(50) {
                let held = Claim { kind: ClaimKind::Hold { seconds: 2 }, ..attempt.claim };
                self.run_at(leader, Command::Claim { group: attempt.group, claims: vec![held] });
            }
            self.claims.orphaned.push(attempt);
        }
        self.end_process(at, if drains { Exit::Goodbye } else { Exit::Reset });
        let away_us = if self.rng.percent(50) { MS } else { self.rng.below(3 * SECOND) };
        self.after(away_us, SimEvent::Start(at));
    }

    /// Claims the attempts of the clients that have rejoined their groups.
    fn send_claims(&mut self, leader: usize) {
        for attempt in mem::take(&mut self.claims.orphaned) {
            let ClientClaim { machine, group, claim } = attempt;
            let running = self.node(machine).running.as_ref();
            let has_joined =
                running.is_some_and(|it| it.workers.keys().any(|key| key.group == group));
            let Some(instance) = self.instance_at(machine).filter(|_| has_joined) else {
                self.claims.orphaned.push(attempt);
                continue;
            };
            let claim = Claim { instance, kind: ClaimKind::Take, ..claim };
            self.stats.claims += 1;
            self.claims.sent.push(ClientClaim { claim, ..attempt });
            self.run_at(leader, Command::Claim { group, claims: vec![claim] });
        }
    }

    /// Ends the claims that a host would end. The leader must grant or reject the others before the run times out.
    fn end_claims(&mut self, leader: usize) {
        for group in self.admin.groups().to_vec() {
            let Some(replica) = self.node(leader).replica() else { return };
            let mut claims: Vec<_> = replica.state().groups().claims(group).copied().collect();
            if !claims.is_empty() {
                self.disturb();
            }
            claims.retain(|&claim| match claim.kind {
                ClaimKind::Take => self.claims.granted.contains(&(group, claim)),
                ClaimKind::Keep => self.claims.orphaned.iter().all(|it| it.claim != claim),
                ClaimKind::Hold { .. } => {
                    self.claims.orphaned.iter().all(|orphan| orphan.claim.event != claim.event)
                }
            });
            if !claims.is_empty() {
                self.run_at(leader, Command::EndClaims { group, claims });
            }
        }
    }

    fn run_at(&mut self, at: usize, command: Command) {
        self.trace.line(self.now_us, || format!("a host runs {command:?}"));
        self.send_input(at, Input::Request { request: command.into(), reply: Caller::Nobody });
        self.run_process(at);
    }
}
