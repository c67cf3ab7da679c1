//! Archive files that are corrupted, cut or lost on all nodes, each in other topics. Every node must heal.

use tidings_log::{ArchiveName, Disk, Scrubber};

use crate::simulation::Simulation;

impl Simulation {
    /// Corrupts a file in the archive of a running node. Each topic has corruption on one node at most, and only where all
    /// other nodes have its events. So a good copy remains even if another disk is lost.
    pub(crate) fn corrupt_archive(&mut self, at: usize) {
        let (Some(replica), Some(disk)) = (self.node(at).replica(), self.node(at).disk.clone())
        else {
            return;
        };
        let stores = self.stores();
        let has_copies = |name: &ArchiveName| {
            let topic_of = |at: &usize| self.node(*at).replica()?.state().topic(name.topic);
            stores.iter().all(|at| topic_of(at).is_some_and(|topic| topic.end >= name.end))
        };
        let is_own = |name: &ArchiveName| {
            self.corrupted_topics.get(&name.topic).is_none_or(|&owner| owner == at)
        };
        let files = replica.reader().archive().files();
        let files: Vec<_> = files.into_iter().filter(is_own).filter(has_copies).collect();
        let Some(name) = self.rng.pick(&files).filter(|_| stores.len() >= 3) else { return };
        let mut listed = disk.memory().list("archive").unwrap_or_default().into_iter();
        let Some(file) = listed.find(|it| it.ends_with(&name.to_string())) else { return };
        let path = format!("archive/{file}");
        match self.rng.below(4) {
            0 => disk.memory().lose(&path),
            1 => disk.memory().cut(&path, self.rng.below(name.n_bytes)),
            _ => drop(disk.memory().flip(&path, self.rng.below(8 * name.n_bytes))),
        }
        self.trace.line(self.now_us, || format!("{path} is corrupted"));
        self.corrupted_topics.insert(name.topic, at);
        self.stats.corrupted_archive_files += 1;
    }

    /// Whether a node has found a corrupted file of its archive, and cannot read those events yet.
    pub(crate) fn is_repairing_archive(&self) -> bool {
        let mut replicas = self.corrupted_topics.values().filter_map(|&at| self.node(at).replica());
        replicas.any(|replica| !replica.reader().archive().suspects().is_empty())
    }

    /// Scrubs the nodes whose archive was corrupted, and names one that has not healed yet.
    pub(crate) fn unrepaired_archive(&self) -> Option<String> {
        self.corrupted_topics.values().find_map(|&at| {
            let replica = self.node(at).replica()?;
            let reader = replica.reader();
            let mut scrubber = Scrubber::open(reader.clone()).ok()?;
            scrubber.begin().ok()?;
            while scrubber.is_running() && scrubber.step(0).is_ok() {}
            for (topic, offsets) in replica.state().retention().retained() {
                reader.check_retained(topic, offsets);
            }
            let suspects = reader.archive().suspects();
            (!suspects.is_empty()).then(|| format!("{} has not repaired {suspects:?}", self.id(at)))
        })
    }
}
