//! The values of `--fault`: a kind of fault, and the interval at which it repeats.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::{Arg, ValueEnum};
use tidings_config::quantity::{parse_duration, show_duration};

use crate::harness::schedule::{Fault, ScheduledFault};

/// A kind of fault that a user can ask for. The schedule chooses among its variations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FaultKind {
    /// SIGKILL one process: at any time, right after an acknowledgement, or during startup
    Kill,
    /// SIGKILL all processes at once; all instances with --target instance; one cell when there are cells
    KillAll,
    /// SIGKILL the project's dependencies in turn, such as its database
    KillDependency,
    /// SIGSTOP one process for up to 1.5 s, or for 10 s in a run with a broker
    Pause,
    /// Cut or delay one process's network links for up to 8 s
    Partition,
    /// Restart processes one at a time, as in a rolling update
    Restart,
    /// Stop a process, and start it again half an interval later
    Rejoin,
    /// Destroy a node and its data, and replace it with a new one
    Replace,
    /// Scale a service to between zero instances and two more than it started with
    Scale,
    /// Fail every call to a test service in one process, for up to 5 s
    Break,
    /// Take a test service's database down for up to 5 s
    Outage,
}

impl FaultKind {
    /// This fault at an interval of so many seconds.
    pub(super) const fn every_secs(self, seconds: u64) -> PeriodicFault {
        PeriodicFault { kind: self, interval: Duration::from_secs(seconds) }
    }

    /// The kind to which a scheduled fault belongs, unless it is a change that happens once.
    const fn of(fault: Fault) -> Option<Self> {
        Some(match fault {
            Fault::Kill { .. } | Fault::KillAfterAck { .. } | Fault::KillInStart { .. } => {
                Self::Kill
            }
            Fault::KillAll | Fault::KillAllInstances { .. } => Self::KillAll,
            Fault::KillDependency { .. } => Self::KillDependency,
            Fault::Suspend { .. } | Fault::KillSuspended { .. } => Self::Pause,
            Fault::Partition { .. } => Self::Partition,
            Fault::Restart { down } if down.is_zero() => Self::Restart,
            Fault::Restart { .. } => Self::Rejoin,
            Fault::Replace => Self::Replace,
            Fault::Scale { .. } => Self::Scale,
            Fault::Break { .. } => Self::Break,
            Fault::Outage { .. } => Self::Outage,
            Fault::Join
            | Fault::Deploy
            | Fault::Upgrade
            | Fault::RollBack
            | Fault::StartCanaries
            | Fault::WithdrawCanaries
            | Fault::Grow => return None,
        })
    }

    fn line_of_help(self) -> String {
        let value = self.to_possible_value().expect("no kind is skipped");
        format!(
            "\n  {:<17}{}",
            value.get_name(),
            value.get_help().expect("each kind has a comment")
        )
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no kind is skipped").get_name())
    }
}

/// A fault that repeats, written as `kill:5s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeriodicFault {
    pub(super) kind: FaultKind,
    /// The mean time between two such faults, which is never zero.
    pub(super) interval: Duration,
}

impl PeriodicFault {
    /// Whether a schedule has this fault. It has not if the load is too short for the interval.
    pub(super) fn is_in(&self, planned: &[ScheduledFault]) -> bool {
        planned.iter().any(|it| FaultKind::of(it.fault) == Some(self.kind))
    }

    fn parse(text: &str, offered: &[FaultKind]) -> Result<Self, String> {
        let (name, interval) = text.split_once(':').unwrap_or((text, ""));
        let Some(&kind) = offered.iter().find(|kind| kind.to_string() == name) else {
            let names: Vec<_> = offered.iter().map(FaultKind::to_string).collect();
            let names = names.join(", ");
            return Err(format!("this kind of run has no fault {name:?}; it has {names}"));
        };
        if interval.is_empty() {
            return Err(format!("the fault needs an interval, as in {kind}:10s"));
        }
        let interval = parse_duration(interval)?;
        if interval.is_zero() {
            let help = "leave the fault out, or use --no-faults for a run without any";
            return Err(format!("the interval must be longer than 0s; {help}"));
        }
        Ok(Self { kind, interval })
    }
}

impl FromStr for PeriodicFault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, FaultKind::value_variants())
    }
}

impl fmt::Display for PeriodicFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, show_duration(self.interval))
    }
}

/// Makes the flag `--fault` of one kind of run accept and describe only these faults.
pub(super) fn offer(kinds: &'static [FaultKind]) -> impl FnOnce(Arg) -> Arg {
    move |flag| {
        let lines: String = kinds.iter().map(|kind| kind.line_of_help()).collect();
        let help = format!(
            "A fault and its interval, which varies by 30%, such as kill:5s; can be repeated. Replaces the \
             default faults{lines}"
        );
        flag.help(help).value_parser(move |text: &str| PeriodicFault::parse(text, kinds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::schedule::Victim;

    #[test]
    fn each_fault_is_read_as_it_is_shown() {
        for kind in FaultKind::value_variants() {
            let fault = kind.every_secs(90);
            assert_eq!(fault.to_string().parse(), Ok(fault));
        }
        assert_eq!("kill-all:5s".parse(), Ok(FaultKind::KillAll.every_secs(5)));
    }

    #[test]
    fn a_mistake_is_told_with_its_remedy() {
        for (text, remedy) in [
            ("kil:5s", "it has kill, pause"),
            ("scale:5s", "it has kill, pause"),
            ("pause", "as in pause:10s"),
            ("kill:0s", "--no-faults"),
            ("kill:soon", "not a duration"),
        ] {
            let error =
                PeriodicFault::parse(text, &[FaultKind::Kill, FaultKind::Pause]).unwrap_err();
            assert!(error.contains(remedy), "{text}: {error}");
        }
    }

    #[test]
    fn a_variation_counts_only_for_its_own_kind() {
        let fault = Fault::KillSuspended { lasts: Duration::from_secs(1) };
        let planned = [ScheduledFault { at: Duration::ZERO, fault, victim: Victim::Leader }];
        assert!(FaultKind::Pause.every_secs(5).is_in(&planned));
        assert!(!FaultKind::Kill.every_secs(5).is_in(&planned));
    }
}
