//! Violated invariants and the evidence for them.

use std::fmt;

use crate::history::{Event, Line};

/// A property that every run must have. The files under `invariant/` explain what each means for a
/// user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// No acknowledged event is lost.
    I1,
    /// No event is made up or altered.
    I2,
    /// An offset holds the same event on all nodes and for ever.
    I3,
    /// Acknowledgements are true.
    I4,
    /// Events of one publisher keep their order.
    I5,
    /// Events acknowledged before a call started precede the events of that call.
    I6,
    /// Only committed events are delivered.
    I7,
    /// Events with the same key are handled one at a time and in order.
    I8,
    /// A group's ack floor never decreases and never passes an unsettled event.
    I9,
    /// Attempts are counted, and an event is dead-lettered once and for a reason.
    I10,
    /// One outcome per event is accepted, and none from a removed member.
    I11,
    /// The effects of a group on each key match the events of the log, in the log's order.
    I12,
    /// Every duplicate has a cause.
    I13,
    /// Replicas have the same state.
    I14,
    /// Terms and indexes never decrease, and a term has one leader.
    I15,
    /// Acknowledged events are durable on a majority.
    I16,
    /// Once there are no more faults, the system recovers by itself.
    I17,
    /// No part of the system fails without an injected fault, and errors are typed.
    I19,
    /// The run observed enough to prove something.
    I20,
}

impl Invariant {
    pub const ALL: [Self; 19] = [
        Self::I1,
        Self::I2,
        Self::I3,
        Self::I4,
        Self::I5,
        Self::I6,
        Self::I7,
        Self::I8,
        Self::I9,
        Self::I10,
        Self::I11,
        Self::I12,
        Self::I13,
        Self::I14,
        Self::I15,
        Self::I16,
        Self::I17,
        Self::I19,
        Self::I20,
    ];

    /// Short description.
    pub fn title(self) -> &'static str {
        match self {
            Self::I1 => "no acknowledged event is lost",
            Self::I2 => "nothing is altered or made up",
            Self::I3 => "an offset holds one event",
            Self::I4 => "an acknowledgement tells the truth",
            Self::I5 => "a publisher's order is kept",
            Self::I6 => "an acknowledged event precedes later publishes",
            Self::I7 => "only committed events are delivered",
            Self::I8 => "order per key",
            Self::I9 => "the ack floor passes only settled events",
            Self::I10 => "attempts are counted, given up once",
            Self::I11 => "one outcome is accepted",
            Self::I12 => "effects follow the log",
            Self::I13 => "repeats have a cause",
            Self::I14 => "replicas agree",
            Self::I15 => "terms and positions never go back",
            Self::I16 => "acknowledged means durable on a majority",
            Self::I17 => "the system recovers after the faults",
            Self::I19 => "nothing breaks by itself",
            Self::I20 => "enough was seen",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?} {}", self.title())
    }
}

/// A violated invariant with the smallest witness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    /// A description of the violation, in one or a few sentences.
    pub what: String,
    /// Number of violations, including this violation.
    pub n_places: u64,
    pub witness: Witness,
}

/// An invariant that cannot be checked with this history, completely or in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotChecked {
    pub invariant: Invariant,
    /// The information that the history lacks.
    pub why: &'static str,
}

/// The evidence for a violation, and nothing more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Witness {
    /// The event, if the violation concerns an event.
    pub event: Option<Event>,
    /// Topic and offset, if the violation concerns an event.
    pub place: Option<(u32, u64)>,
    /// Relevant lines, in order; at most [`Witness::LINES_MAX`].
    pub lines: Vec<Quote>,
    /// Number of relevant lines that are left out.
    pub n_more_lines: u64,
    /// The nearest faults before and after.
    pub faults: Vec<Quote>,
    /// The events that each node has around that offset; at most [`Witness::LOGS_MAX`].
    pub logs: Vec<Slice>,
}

/// A line of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quote {
    /// Line number, from 1.
    pub number: usize,
    pub line: Line,
}

/// A part of a node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    pub node: u32,
    /// Offsets with the event that was last read there, in order.
    pub events: Vec<(u64, Event)>,
    /// First offset and end of the read.
    pub range: (u64, u64),
}

impl Witness {
    /// The most lines that a witness quotes, which are enough to understand a violation.
    pub const LINES_MAX: usize = 12;
    /// The most logs that a witness shows, which are more than a cluster has nodes.
    pub const LOGS_MAX: usize = 7;
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let n = self.n_places;
        let alike =
            if n > 1 { format!(" (in {n} places; this is the first)") } else { String::new() };
        writeln!(f, "{}: {}{alike}", self.invariant, self.what)?;
        write!(f, "{}", self.witness)
    }
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for quote in &self.lines {
            writeln!(f, "  {quote}")?;
        }
        if self.n_more_lines > 0 {
            writeln!(f, "  … and {} more lines about it", self.n_more_lines)?;
        }
        if !self.faults.is_empty() {
            writeln!(f, "  nearest faults:")?;
        }
        for quote in &self.faults {
            writeln!(f, "    {quote}")?;
        }
        for log in &self.logs {
            writeln!(f, "  {log}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Quote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const WIDTH_MAX: usize = 160;
        let number = self.number;
        let at_us = self.line.at_us;
        let text = serde_json::to_string(&self.line.seen).unwrap_or_default();
        let mut shown: String = text.chars().take(WIDTH_MAX).collect();
        if shown.len() < text.len() {
            shown.push('…');
        }
        write!(f, "line {number:<6} {:>11.6} s  {shown}", at_us as f64 / 1e6)
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, end) = self.range;
        write!(f, "log of node {} [{start}, {end}):", self.node)?;
        if self.events.is_empty() {
            write!(f, " nothing there")?;
        }
        for (offset, event) in &self.events {
            write!(f, " {offset}→{event}")?;
        }
        Ok(())
    }
}
