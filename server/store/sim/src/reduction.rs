//! Disables parts of a run to minimize a failure. Disabled parts still consume their random numbers, so the
//! rest of the run is unchanged.

use crate::faults::RandomFault;
use std::fmt;

/// The parts of a simulation run to disable when minimizing a failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// The simulated time, in microseconds, at which client requests and fault injection stop.
    pub load_us: Option<u64>,
    /// If set, only these of the run's scheduled faults are injected, identified by zero-based position in
    /// the schedule.
    pub only_faults: Option<Vec<u64>>,
    /// Probabilistic faults to disable.
    pub disabled_faults: Vec<RandomFault>,
    /// Shrinks a failing run by sending only every Nth client request; 0 and 1 send all.
    pub request_stride: u64,
    /// Disables watches.
    pub no_watches: bool,
    /// Disables the requests that write a group of keys in one transaction.
    pub no_groups: bool,
    /// Disables the faults that are injected only when the cluster reaches specific rare states.
    pub no_targeted_faults: bool,
    /// Stops the simulator from reporting to members that a peer's process has died (`Input::PeerDown`).
    pub no_peer_down: bool,
    /// Disables the pausing of key expiry while a full disk prevents lease renewals.
    pub no_expiry_pause: bool,
    /// Stops the simulation after this many events, without reporting a pass or a failure.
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

/// Formats the disabled parts of the run as `berth-sim` command-line flags.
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
