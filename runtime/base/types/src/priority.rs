//! The priority of a handler, which the requests of its asks inherit.

use serde::{Deserialize, Serialize};

/// How urgent the events of a handler are, compared with the other events of its service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Priority {
    /// The events get a quarter as many workers as normal events.
    Low,
    /// The priority of a handler without this option.
    #[default]
    Normal,
    /// The events get four times as many workers as normal events.
    High,
}

impl Priority {
    pub(crate) const fn to_byte(self) -> u8 {
        match self {
            Self::Normal => 0,
            Self::Low => 1,
            Self::High => 2,
        }
    }

    pub(crate) const fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::Low,
            2 => Self::High,
            _ => Self::Normal,
        }
    }
}
