//! Services of a process: they join their groups and start their workers.

use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};

use crate::event_queue::ProcessEvent;
use crate::node::Caller;
use crate::simulation::{MS, Simulation};
use crate::workers::WorkerKey;

/// Delay before another attempt to join.
const RETRY_US: u64 = 200 * MS;

impl Simulation {
    /// Lets each service request once to join its group, as soon as the group exists.
    pub(crate) fn join_groups(&mut self, at: usize) {
        if self.plan.deploys_late() && !self.choose_version(at) {
            return;
        }
        let groups = self.admin.groups().iter().zip(self.plan.serves(at));
        let served: Vec<GroupId> =
            groups.filter(|(_, serves)| *serves).map(|(group, _)| *group).collect();
        for group in served {
            let Some(running) = self.running_mut(at) else { return };
            if running.services.insert(group) {
                let mut declaration =
                    self.plan.workload.declaration(self.version(at), self.plan.has_state(group));
                declaration.client = self.client_key(at);
                let reply = Caller::Service(group);
                self.send_input(
                    at,
                    Input::JoinGroup { group, declaration: Box::new(declaration), reply },
                );
            }
        }
    }

    /// Handles the reply to a join request.
    pub(crate) fn service_reply(&mut self, at: usize, group: GroupId, has_joined: bool) {
        if has_joined {
            let spare = self.client_key(at).map(|_| WorkerId::FIRST_SPARE);
            for worker in (0..self.plan.n_workers).map(WorkerId::new).chain(spare) {
                self.worker_up(at, WorkerKey { group, worker });
            }
        } else if let Some(running) = self.running_mut(at) {
            running.services.remove(&group);
            self.schedule(at, RETRY_US, ProcessEvent::Join);
        }
    }

    /// Starts a worker.
    pub(crate) fn worker_up(&mut self, at: usize, key: WorkerKey) {
        let Some(running) = self.running_mut(at) else { return };
        let worker = running.workers.entry(key).or_default();
        if std::mem::replace(&mut worker.is_up, true) {
            return;
        }
        worker.start += 1;
        running.new_workers.push_back((key, worker.start));
        let WorkerKey { group, worker } = key;
        self.send_input(at, Input::Member(member::Input::WorkerUp { group, worker }));
    }

    /// Makes this start of a worker the start that receives deliveries.
    pub(crate) fn worker_ready(&mut self, at: usize, key: WorkerKey) {
        let Some(running) = self.running_mut(at) else { return };
        let new = running.new_workers.pop_front().filter(|(new, _)| *new == key);
        let (Some((_, start)), Some(worker)) = (new, running.workers.get_mut(&key)) else {
            return self.fail(format!("{key:?} is ready and never started"));
        };
        worker.known_start = start;
    }
}
