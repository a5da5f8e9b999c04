//! The write-ahead log (WAL), independent of I/O: the record format, the order in which files are written,
//! synced, renamed and removed, and crash recovery.
//!
//! All I/O goes through [`Files`]. The node supplies a real file system, the simulator a disk that loses,
//! tears and reorders unsynced writes; both run this same code.

mod error;
mod files;
mod journal;
mod reader;
mod record;
mod recovery;
mod replay;
mod retention;
mod segment;
mod spare;
mod tail;

pub use error::WalError;
pub use files::Files;
pub use journal::{CONFIRMATION_DELAY_MS, CONFIRMATION_SYNC_DELAY_MS, Journal, remove_segment};
pub use reader::{OpenedJournal, open};
pub use record::{HEADER_BYTES, Header, Kind, RECORD_ALIGNMENT, Record, RecordPosition, write as write_record};
pub use recovery::{SavedSnapshots, recover};
pub use replay::{LogSuffix, ReplayedLog};
pub use retention::{LogPosition, RetainedSnapshots};
pub use segment::{
    MAX_SEGMENT_BYTES, SEGMENT_HEADER_BYTES, SEGMENT_VERSION, ScannedRecord, SegmentScan, check_header, checksum_seed,
    encode_segment_header, is_all_zeros, parse_segment_number, path, scan,
};
pub use spare::{SpareSegment, TEMP_SEGMENT_NAME, preallocate};
pub use tail::Tail;
