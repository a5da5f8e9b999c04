//! Why a set of volumes has no consistent mirror.

use std::time::Duration;
use std::{fmt, io};

use berth_wire::size;

const PAUSE_ADVICE: &str = "raise --max-pause, or keep Berth's data on XFS or Btrfs";

/// Why a set of volumes has no consistent mirror. No container is frozen any more.
#[derive(Debug)]
pub enum MirrorError {
    /// The last live pass took longer than a pause may, so nothing was frozen.
    PauseTooLong {
        /// The length of that pass.
        expected: Duration,
        /// The limit of the pause.
        limit: Duration,
    },
    /// The pause ended before the last pass.
    PauseExceeded {
        /// The limit of the pause.
        limit: Duration,
    },
    /// The mirrors would take the disk's reserve.
    NoSpace {
        /// Their size in bytes.
        needed: u64,
        /// The free bytes above the reserve.
        spare: u64,
    },
    /// Any other failure.
    Io(io::Error),
}

impl MirrorError {
    /// The message, to follow the name of a volume on `host`.
    pub fn describe(&self, host: &str) -> String {
        match self {
            Self::PauseTooLong { expected, limit } => {
                let step: u32 = if expected.as_secs() == 0 {
                    1_000_000
                } else {
                    1_000_000_000
                };
                let rounded = *expected + Duration::new(0, step - expected.subsec_nanos() % step);
                format!("the pause would take {rounded:?}, above {limit:?}; {PAUSE_ADVICE}")
            }
            Self::PauseExceeded { limit } => {
                format!("the pause reached its limit of {limit:?} before the copy was complete; {PAUSE_ADVICE}")
            }
            Self::NoSpace { needed, spare } => {
                let [needed, spare] = [*needed, *spare].map(size::decimal);
                format!("its mirror needs {needed}, and {host} can spare {spare}")
            }
            Self::Io(error) => error.to_string(),
        }
    }

    pub(super) fn is_storage_full(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::StorageFull)
    }
}

impl fmt::Display for MirrorError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.describe("its host"))
    }
}

impl std::error::Error for MirrorError {}

impl From<io::Error> for MirrorError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
