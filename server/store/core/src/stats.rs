//! Counters of applied writes. They depend on the commands only, so all members agree; reads are counted where they
//! are served, not here.

/// Success and failure counts of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// The number of operations that succeeded.
    pub success: u64,
    /// Failed operations.
    pub fail: u64,
}

impl OutcomeCounts {
    pub(crate) fn add(&mut self, success: bool) {
        if success {
            self.success += 1;
        } else {
            self.fail += 1;
        }
    }
}

/// Counters of v2 store operations, by type of operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Counts of `set` operations.
    pub sets: OutcomeCounts,
    /// Counts of `delete` operations.
    pub deletes: OutcomeCounts,
    /// Counts of `update` operations.
    pub updates: OutcomeCounts,
    /// Counts of `create` operations, including in-order keys.
    pub creates: OutcomeCounts,
    /// Counts of `compareAndSwap` operations.
    pub swaps: OutcomeCounts,
    /// Counts of `compareAndDelete` operations.
    pub compare_deletes: OutcomeCounts,
    /// The number of nodes removed by expiry.
    pub expired: u64,
}

impl Stats {
    /// All counters in a fixed order, for snapshots.
    pub(crate) fn to_array(self) -> [u64; 13] {
        let Stats {
            sets,
            deletes,
            updates,
            creates,
            swaps,
            compare_deletes,
            expired,
        } = self;
        let mut numbers = [expired; 13];
        for (at, count) in [sets, deletes, updates, creates, swaps, compare_deletes]
            .into_iter()
            .enumerate()
        {
            numbers[2 * at] = count.success;
            numbers[2 * at + 1] = count.fail;
        }
        numbers
    }

    /// Restores the counters from the array that [`Stats::to_array`] produces.
    pub(crate) fn from_array(numbers: [u64; 13]) -> Stats {
        let count = |at: usize| OutcomeCounts {
            success: numbers[2 * at],
            fail: numbers[2 * at + 1],
        };
        Stats {
            sets: count(0),
            deletes: count(1),
            updates: count(2),
            creates: count(3),
            swaps: count(4),
            compare_deletes: count(5),
            expired: numbers[12],
        }
    }
}
