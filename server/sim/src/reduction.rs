//! What is left out of a seed, so that a failure is found with less around it. What is left out is drawn all the same:
//! nothing else moves.

use crate::faults::RandomFault;
use std::fmt;

/// What is left out of a seed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// Load and faults end then, in microseconds of virtual time.
    pub load_us: Option<u64>,
    /// Only these turns of faults are taken, counted from 0.
    pub only_faults: Option<Vec<u64>>,
    /// Faults that do not strike by chance.
    pub disabled_faults: Vec<RandomFault>,
    /// Only every so manieth request is made; 0 and 1: all.
    pub request_stride: u64,
    /// No watch is opened.
    pub no_watches: bool,
    /// No keys are written together.
    pub no_groups: bool,
    /// No fault waits for a rare state.
    pub no_targeted_faults: bool,
    /// Nobody hears that the process of another member is gone.
    pub no_peer_down: bool,
    /// Time passes for keys also where a full disk takes no renewals.
    pub no_expiry_pause: bool,
    /// The run ends after so many things that happened, without a verdict.
    pub until: Option<u64>,
}

impl Reduction {
    pub(crate) fn includes_fault(&self, round: u64) -> bool {
        self.only_faults.as_ref().is_none_or(|only| only.contains(&round))
    }

    pub(crate) fn includes_request(&self, number: u64) -> bool {
        number.is_multiple_of(self.request_stride.max(1))
    }
}

/// As the command line reads it.
impl fmt::Display for Reduction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(load_us) = self.load_us {
            write!(f, " --load-us {load_us}")?;
        }
        if let Some(only) = &self.only_faults {
            let rounds: Vec<String> = only.iter().map(u64::to_string).collect();
            write!(f, " --only-faults {},", rounds.join(","))?;
        }
        for rate in &self.disabled_faults {
            write!(f, " --quiet {rate:?}")?;
        }
        if self.request_stride > 1 {
            write!(f, " --thin {}", self.request_stride)?;
        }
        if self.no_watches {
            write!(f, " --no-watches")?;
        }
        if self.no_groups {
            write!(f, " --no-groups")?;
        }
        if self.no_targeted_faults {
            write!(f, " --no-ambush")?;
        }
        if self.no_peer_down {
            write!(f, " --no-endings")?;
        }
        if self.no_expiry_pause {
            write!(f, " --no-holds")?;
        }
        match self.until {
            Some(until) => write!(f, " --until {until}"),
            None => Ok(()),
        }
    }
}
