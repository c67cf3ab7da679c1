//! Injects the faults of the plan.

use tidings_checker::history::{HistoryEvent, Installed};
use tidings_core::{Input, member};

use crate::event_queue::{ProcessEvent, SimEvent};
use crate::fault::{Cut, Fault, FaultTarget};
use crate::net::Shape;
use crate::simulation::{MS, SECOND, Simulation};

/// How long a process may take to drain.
const DRAIN_US: u64 = 3 * SECOND;
const DRAIN_POLL_US: u64 = 10 * MS;
/// Number of partitions of a flapping cut.
const FLAPS: u64 = 4;
/// The time by which rot is postponed while the cluster has not recovered from another fault.
const BIT_ROT_RETRY_US: u64 = 300 * MS;

impl Simulation {
    pub(crate) fn inject(&mut self, fault: Fault) {
        if self.is_calm {
            return;
        }
        if matches!(fault, Fault::BitRot(..)) && !self.allows_bit_rot() {
            return self.after(BIT_ROT_RETRY_US, SimEvent::Fault(fault));
        }
        self.trace.line(self.now_us, || format!("fault: {}", fault.text()));
        let hit = match fault {
            Fault::Kill(target, down_us) => self.each(target, |sim, at| {
                sim.stats.kills += 1;
                sim.kill(at);
                sim.after(down_us, SimEvent::Start(at));
            }),
            Fault::Restart(target, down_us) => self.each(target, |sim, at| {
                sim.stats.other_faults += 1;
                sim.drain(at, down_us);
            }),
            Fault::Power(target, down_us) => self.each(target, |sim, at| {
                sim.stats.powercuts += 1;
                sim.power_failure(at);
                sim.after(down_us, SimEvent::Start(at));
            }),
            Fault::Suspend(target, for_us) => self.each(target, |sim, at| sim.suspend(at, for_us)),
            Fault::Jump(target, ms) => self.each(target, |sim, at| {
                sim.stats.other_faults += 1;
                sim.has_jumped = true;
                sim.node_mut(at).wall_skew_ms += ms;
            }),
            Fault::Cut(cut, for_us) => self.cut(cut, |sim, shape| {
                sim.stats.cuts += 1;
                let cut = sim.net.cut(shape);
                sim.after(for_us, SimEvent::EndCut(cut));
            }),
            Fault::Flap(cut, for_us) => self.cut(cut, |sim, shape| sim.flap(shape, for_us, FLAPS)),
            Fault::Slow(target, for_us, by_us) => self.each(target, |sim, at| {
                sim.stats.other_faults += 1;
                sim.node_mut(at).slow = (sim.now_us + for_us, by_us);
            }),
            Fault::StaysSlow(target, by_us) => {
                let slow = self.targets(target);
                self.slow_down(&slow, by_us);
                slow
            }
            Fault::Full(target, for_us) => self.each(target, |sim, at| sim.fill(at, for_us)),
            Fault::SyncFails(target, _) => self.each(target, |sim, at| {
                sim.stats.disk_errors += 1;
                sim.with_disk(at, |disk| disk.fail_next_sync());
            }),
            Fault::Replace(target) => self.each(target, Self::replace),
            Fault::Grow => self.grow(),
            Fault::Shrink(target) => self.each(target, Self::shrink),
            Fault::WriteFails(target, _) => self.each(target, |sim, at| {
                sim.stats.disk_errors += 1;
                sim.with_disk(at, |disk| disk.fail_next_write());
            }),
            Fault::Flip(target, down_us) => self.each(target, |sim, at| sim.flip(at, down_us)),
            Fault::FlipAfterAck => self.prepare_flip(),
            Fault::CorruptArchive(target) => self.each(target, Self::corrupt_archive),
            Fault::BitRot(stopped_percent, down_us) => {
                self.inject_bit_rot(stopped_percent, down_us)
            }
            Fault::Revoke(for_us) => {
                self.each(FaultTarget::Instance, |sim, at| sim.revoke(at, for_us))
            }
            Fault::Withdraw(for_us) => {
                self.each(FaultTarget::Instance, |sim, at| sim.withdraw(at, for_us))
            }
            Fault::Copy(target) => self.each(target, Self::copy),
            Fault::RollBack(target, down_us) => self.each(target, |sim, at| {
                sim.roll_back(at);
                sim.after(down_us, SimEvent::Start(at));
            }),
            Fault::Restore(target, down_us) => {
                let restored = self.targets(target);
                self.restore(&restored, down_us);
                restored
            }
            Fault::RestoreFollowers(down_us) => self.restore_followers(down_us),
        };
        let what = fault.text();
        let installed = if hit.is_empty() { Installed::Skipped } else { Installed::Yes };
        let node = match *hit.as_slice() {
            [only] => Some(self.id(only).get()),
            _ => None,
        };
        self.record(HistoryEvent::Fault { what, impact: None, node, installed });
    }

    /// Runs `inject` for each target node, and returns these nodes.
    fn each(
        &mut self,
        target: FaultTarget,
        mut inject: impl FnMut(&mut Self, usize),
    ) -> Vec<usize> {
        let hit = self.targets(target);
        hit.iter().for_each(|at| inject(self, *at));
        hit
    }

    fn targets(&mut self, target: FaultTarget) -> Vec<usize> {
        let stores = self.stores();
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|at| self.node(*at).running.is_some()).collect();
        let (leaders, followers): (Vec<usize>, Vec<usize>) =
            stores.iter().partition(|at| self.node(**at).leads());
        let one = |chosen: Option<usize>| chosen.into_iter().collect();
        match target {
            FaultTarget::Any => one(self.rng.pick(&running)),
            FaultTarget::Leader => {
                let leader = self.rng.pick(&leaders);
                one(leader.or_else(|| self.rng.pick(&running)))
            }
            FaultTarget::Follower => {
                let follower = self.rng.pick(&followers);
                one(follower.or_else(|| self.rng.pick(&running)))
            }
            FaultTarget::Majority => {
                let first = self.rng.below(stores.len() as u64) as usize;
                let n_hit = stores.len() / 2 + 1;
                stores.iter().cycle().skip(first).take(n_hit).copied().collect()
            }
            FaultTarget::All => (0..self.nodes.len()).collect(),
            FaultTarget::Instance => {
                let machines = self.instance_machines();
                one(self.rng.pick(&machines))
            }
            FaultTarget::Instances => self.instance_machines(),
            FaultTarget::Node(at) => one(Some(at).filter(|at| *at < self.nodes.len())),
        }
    }

    fn cut(&mut self, cut: Cut, mut start: impl FnMut(&mut Self, Shape)) -> Vec<usize> {
        let Some(shape) = self.shape(cut) else { return Vec::new() };
        self.trace.line(self.now_us, || format!("cut: {shape:?}"));
        start(self, shape);
        match shape {
            Shape::Alone(at) | Shape::Deaf(at) | Shape::Mute(at) => vec![at],
            Shape::Bridge(a, b) | Shape::OneWay(a, b) => vec![a, b],
            Shape::Split(_) => (0..self.nodes.len()).collect(),
        }
    }

    fn shape(&mut self, cut: Cut) -> Option<Shape> {
        let two = |sim: &mut Self, target: FaultTarget| {
            let a = sim.targets(target).first().copied()?;
            let others: Vec<usize> = (0..sim.nodes.len()).filter(|b| *b != a).collect();
            Some((a, sim.rng.pick(&others)?))
        };
        Some(match cut {
            Cut::Alone(target) => Shape::Alone(self.targets(target).first().copied()?),
            Cut::Deaf(target) => Shape::Deaf(self.targets(target).first().copied()?),
            Cut::Mute(target) => Shape::Mute(self.targets(target).first().copied()?),
            Cut::Bridge => two(self, FaultTarget::Leader).map(|(a, b)| Shape::Bridge(a, b))?,
            Cut::OneWay => two(self, FaultTarget::Any).map(|(a, b)| Shape::OneWay(a, b))?,
            Cut::Split => Shape::Split(self.rng.number()),
        })
    }

    /// Starts the first of `left` partitions with pauses in between.
    pub(crate) fn flap(&mut self, shape: Shape, for_us: u64, left: u64) {
        if self.is_calm || left == 0 {
            return;
        }
        self.stats.cuts += 1;
        let cut = self.net.cut(shape);
        let on = for_us / 2 + self.rng.below(for_us);
        let off = self.rng.below(for_us);
        self.after(on, SimEvent::EndCut(cut));
        self.after(on + off, SimEvent::Flap { shape, for_us, left: left - 1 });
    }

    pub(crate) fn drain(&mut self, at: usize, down_us: u64) {
        self.send_input(at, Input::Member(member::Input::Drain));
        self.run_process(at);
        self.stop_drained(at, self.now_us + DRAIN_US, down_us);
    }

    /// Stops a process that drains, once it is done or `until_us` has come.
    pub(crate) fn stop_drained(&mut self, at: usize, until_us: u64, down_us: u64) {
        self.disturb();
        let Some(running) = self.running_mut(at) else { return };
        if running.process.is_drained() || self.now_us >= until_us {
            if self.node(at).is_instance() {
                self.close_instance(at)
            } else {
                self.kill(at)
            }
            self.after(down_us, SimEvent::Start(at));
        } else {
            self.schedule(at, DRAIN_POLL_US, ProcessEvent::StopDrained { until_us, down_us });
        }
    }

    fn suspend(&mut self, at: usize, for_us: u64) {
        if self.node(at).running.is_none() {
            return;
        }
        self.stats.suspensions += 1;
        self.suspend_links(at, for_us);
        let until = self.now_us + for_us;
        let node = self.node_mut(at);
        node.suspended_until = node.suspended_until.max(until);
        self.after(for_us, SimEvent::Resume(at));
    }

    /// Ends a suspension and handles the events that arrived during it.
    pub(crate) fn resume(&mut self, at: usize) {
        let now_us = self.now_us;
        let node = self.node_mut(at);
        if now_us < node.suspended_until {
            return;
        }
        let deferred = std::mem::take(&mut node.deferred);
        let start = node.start;
        for event in deferred {
            // An earlier event may have ended the process.
            if self.node(at).start == start && self.node(at).running.is_some() {
                self.handle_process_event(at, event);
            }
        }
    }

    fn fill(&mut self, at: usize, for_us: u64) {
        self.stats.disk_errors += 1;
        let n_left = self.rng.pick(&[0, 5_000, 100_000]).unwrap_or_default();
        self.with_disk(at, |disk| disk.set_free_bytes(n_left));
        self.after(for_us, SimEvent::SpaceFreed(at));
    }

    /// Ends the fault of a full disk, and lets the writer prepare a segment.
    pub(crate) fn free_space(&mut self, at: usize) {
        self.with_disk(at, |disk| disk.set_free_bytes(self.free_bytes()));
        self.measure_disks();
        if let Some(store) = self.node_mut(at).store_mut()
            && store.writer.prepare().is_err()
        {
            return self.abort(at, "preparing a segment failed");
        }
        self.start_write(at);
    }

    fn with_disk(&self, at: usize, change: impl FnOnce(&tidings_log::MemoryDisk)) {
        if let Some(disk) = &self.node(at).disk {
            change(disk.memory());
        }
    }

    /// Ends all faults, and starts the final phase of the run.
    pub(crate) fn heal(&mut self) {
        self.check_slow_disks();
        self.is_calm = true;
        self.trace.line(self.now_us, || "healed".to_owned());
        self.net.heal();
        for at in 0..self.nodes.len() {
            self.with_disk(at, |disk| {
                disk.heal();
                disk.set_free_bytes(self.free_bytes());
            });
            let now_us = self.now_us;
            let node = self.node_mut(at);
            node.slow = (0, 0);
            // Scheduled events wait for the right time.
            node.wall_skew_ms = 0;
            node.suspended_until = node.suspended_until.min(now_us);
            self.resume(at);
            self.free_space(at);
            self.start(at);
        }
        self.record(HistoryEvent::Healed);
        self.resume_groups();
        self.after(SECOND / 10, SimEvent::CheckFinished);
    }
}
