//! The durable log of a member without its IO: the bytes of records, the order in which files are written, made durable,
//! named and removed, and what is read back after whatever a crash left.
//!
//! Everything here works on [`Files`]. The node gives it a file system, the simulator a disk that loses, tears and
//! reorders what was not synced: both run this very code.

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

pub use error::WalError;
pub use files::Files;
pub use journal::{Journal, remove};
pub use reader::{OpenedJournal, open};
pub use record::{ALIGN, HEADER_BYTES, Header, Kind, Record, RecordPosition, write as write_record};
pub use recovery::{SavedSnapshots, recover};
pub use replay::{LogSuffix, Replay};
pub use retention::{Position, RetainedSnapshots};
pub use segment::{
    MAX_SEGMENT_BYTES, SEGMENT_HEADER_BYTES, SEGMENT_VERSION, Scan, ScannedRecord, check_header, header,
    is_blank, number, path, scan, seed,
};
pub use spare::{SpareSegment, TEMP_SEGMENT_NAME, preallocate};
