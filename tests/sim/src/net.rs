//! The simulated network: partitions, latency and message loss.

use crate::rng::SimRng;

const MS: u64 = 1_000;

/// A network partition. Nodes are identified by their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// This node is cut off from all other nodes, in both directions.
    Alone(usize),
    /// This node receives nothing.
    Deaf(usize),
    /// Nothing that this node sends arrives.
    Mute(usize),
    /// These two nodes are cut off from each other. The other nodes reach both.
    Bridge(usize, usize),
    /// Messages from the first node to the second are lost.
    OneWay(usize, usize),
    /// Nodes whose bit is set are cut off from the other nodes.
    Split(u64),
}

impl Shape {
    const fn blocks(self, from: usize, to: usize) -> bool {
        match self {
            Self::Alone(node) => from == node || to == node,
            Self::Deaf(node) => to == node,
            Self::Mute(node) => from == node,
            Self::Bridge(a, b) => (from == a && to == b) || (from == b && to == a),
            Self::OneWay(a, b) => from == a && to == b,
            Self::Split(mask) => (mask >> from) & 1 != (mask >> to) & 1,
        }
    }
}

/// Random message faults between replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Noise {
    /// Percentage of messages that are lost.
    pub(crate) drop_percent: u64,
    /// Percentage of messages that arrive twice.
    pub(crate) double_percent: u64,
    /// Percentage of messages that are delayed by up to [`Noise::late_us`].
    pub(crate) late_percent: u64,
    /// Maximum extra delay.
    pub(crate) late_us: u64,
}

/// Current partitions and message faults.
#[derive(Debug, Default)]
pub(crate) struct Net {
    cuts: Vec<(u64, Shape)>,
    n_cuts: u64,
    pub(crate) noise: Noise,
}

impl Net {
    /// Starts a partition, and returns its number for [`Net::end_cut`].
    pub(crate) fn cut(&mut self, shape: Shape) -> u64 {
        self.n_cuts += 1;
        self.cuts.push((self.n_cuts, shape));
        self.n_cuts
    }

    pub(crate) fn end_cut(&mut self, cut: u64) {
        self.cuts.retain(|(number, _)| *number != cut);
    }

    /// Ends all partitions and message faults.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.noise = Noise::default();
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.iter().any(|(_, shape)| shape.blocks(from, to))
    }

    /// Delay of each copy of a Raft message. Empty if the message is lost.
    pub(crate) fn copies(&self, from: usize, to: usize, rng: &mut SimRng) -> [Option<u64>; 2] {
        let noise = &self.noise;
        if self.is_cut(from, to) || (noise.drop_percent > 0 && rng.percent(noise.drop_percent)) {
            return [None, None];
        }
        let first = self.delay(rng);
        let is_double = noise.double_percent > 0 && rng.percent(noise.double_percent);
        [Some(first), is_double.then(|| self.delay(rng))]
    }

    fn delay(&self, rng: &mut SimRng) -> u64 {
        let noise = &self.noise;
        let is_late = noise.late_percent > 0 && rng.percent(noise.late_percent);
        let late = if is_late { rng.below(noise.late_us) } else { 0 };
        Self::latency(rng) + late
    }

    /// Latency of a message without faults.
    pub(crate) fn latency(rng: &mut SimRng) -> u64 {
        200 + rng.below(2 * MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each partition must block exactly its own links, and none after it has ended.
    #[test]
    fn partition_blocks_only_its_links() {
        let pairs = |shape: Shape| {
            let all = (0..4).flat_map(|from| (0..4).map(move |to| (from, to)));
            all.filter(|&(from, to)| from != to && shape.blocks(from, to)).count()
        };
        assert_eq!(pairs(Shape::Alone(1)), 6);
        assert_eq!(pairs(Shape::Deaf(1)), 3);
        assert_eq!(pairs(Shape::Mute(1)), 3);
        assert_eq!(pairs(Shape::Bridge(0, 1)), 2);
        assert_eq!(pairs(Shape::OneWay(0, 1)), 1);
        assert_eq!(pairs(Shape::Split(0b0011)), 8);
        let mut net = Net::default();
        let cut = net.cut(Shape::Deaf(2));
        assert!(net.is_cut(1, 2) && !net.is_cut(2, 1));
        net.end_cut(cut);
        assert!(!net.is_cut(1, 2));
    }
}
