//! The format of a day's file, version 1: frames, each of which can be read without the others.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | [`MAGIC`], by which a reader finds the next frame after damage |
//! | 4 | the length of the message, little-endian |
//! | 4 | its CRC-32C |
//! | | a [`StoredFrame`], as protobuf |

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};

use berth_wire::usage::{Fill, Series, SeriesKind, Totals};
use prost::Message;

use crate::frame::Frame;

/// Its last byte is the format's version.
const MAGIC: [u8; 4] = *b"\xb5su1";
const HEADER_BYTES: usize = 12;
/// Holds some 50,000 series. A larger frame is not written.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// A read has some ten usual frames.
const BUFFER_BYTES: usize = 64 << 10;
/// A kind is stored as its position here.
const KINDS: [SeriesKind; 3] = [SeriesKind::Host, SeriesKind::Service, SeriesKind::Container];

/// A frame whose series and totals are still encoded, since a reader wants few of them.
#[derive(Message)]
pub(crate) struct StoredFrame {
    #[prost(int64, tag = "1")]
    pub(crate) time: i64,
    #[prost(int64, tag = "2")]
    pub(crate) period: i64,
    #[prost(uint64, tag = "3")]
    pub(crate) millis: u64,
    /// Each a [`StoredSeries`] after its length. Most frames have the same bytes here as the one before.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) series: Vec<u8>,
    /// Likewise each [`StoredTotals`], in the same order.
    #[prost(bytes = "vec", tag = "5")]
    totals: Vec<u8>,
    #[prost(uint64, tag = "6")]
    pub(crate) id: u64,
    #[prost(string, optional, tag = "7")]
    pub(crate) membership: Option<String>,
}

#[derive(Message)]
struct StoredSeries {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    project: String,
    #[prost(string, tag = "4")]
    service: String,
    #[prost(string, tag = "5")]
    route: String,
}

#[derive(Message)]
struct StoredTotals {
    #[prost(uint64, tag = "1")]
    cpu_micros: u64,
    #[prost(uint64, tag = "2")]
    throttled_micros: u64,
    #[prost(uint64, tag = "3")]
    cpus: u64,
    #[prost(uint64, tag = "4")]
    memory_kib_seconds: u64,
    #[prost(uint64, tag = "5")]
    peak: u64,
    #[prost(uint64, optional, tag = "6")]
    memory_limit: Option<u64>,
    #[prost(uint64, tag = "7")]
    disk_used: u64,
    #[prost(uint64, optional, tag = "8")]
    disk_size: Option<u64>,
    #[prost(uint64, tag = "9")]
    restarts: u64,
    #[prost(uint64, tag = "10")]
    memory_kills: u64,
    #[prost(uint32, repeated, tag = "11")]
    duration_millis: Vec<u32>,
    /// One for each of `duration_millis`.
    #[prost(uint64, repeated, tag = "12")]
    duration_counts: Vec<u64>,
    #[prost(uint64, tag = "13")]
    failures: u64,
}

impl From<&Series> for StoredSeries {
    fn from(series: &Series) -> Self {
        let kind = (0..).zip(KINDS).find(|(_, kind)| *kind == series.kind);
        Self {
            kind: kind.map_or(0, |(number, _)| number),
            name: series.name.clone(),
            project: series.project.clone(),
            service: series.service.clone(),
            route: series.route.clone(),
        }
    }
}

impl From<&Totals> for StoredTotals {
    fn from(totals: &Totals) -> Self {
        Self {
            cpu_micros: totals.cpu_micros,
            throttled_micros: totals.throttled_micros,
            cpus: totals.cpus,
            memory_kib_seconds: totals.memory_kib_seconds,
            peak: totals.peak.used,
            memory_limit: totals.peak.limit,
            disk_used: totals.disk.used,
            disk_size: totals.disk.limit,
            restarts: totals.restarts,
            memory_kills: totals.memory_kills,
            duration_millis: totals.durations.keys().copied().collect(),
            duration_counts: totals.durations.values().copied().collect(),
            failures: totals.failures,
        }
    }
}

/// `None` for a kind that a later release has written.
pub(crate) fn decode_series(bytes: &[u8]) -> Option<Series> {
    let stored = StoredSeries::decode(bytes).ok()?;
    Some(Series {
        kind: *KINDS.get(usize::try_from(stored.kind).ok()?)?,
        name: stored.name,
        project: stored.project,
        service: stored.service,
        route: stored.route,
    })
}

pub(crate) fn decode_totals(bytes: &[u8]) -> Option<Totals> {
    let stored = StoredTotals::decode(bytes).ok()?;
    Some(Totals {
        cpu_micros: stored.cpu_micros,
        throttled_micros: stored.throttled_micros,
        cpus: stored.cpus,
        memory_kib_seconds: stored.memory_kib_seconds,
        peak: Fill {
            used: stored.peak,
            limit: stored.memory_limit,
        },
        disk: Fill {
            used: stored.disk_used,
            limit: stored.disk_size,
        },
        restarts: stored.restarts,
        memory_kills: stored.memory_kills,
        durations: stored.duration_millis.into_iter().zip(stored.duration_counts).collect(),
        failures: stored.failures,
    })
}

impl StoredFrame {
    pub(crate) fn of(frame: &Frame) -> Self {
        let series = frame.series.keys().map(StoredSeries::from);
        let totals = frame.series.values().map(StoredTotals::from);
        Self {
            time: frame.time,
            period: frame.period,
            millis: frame.millis,
            id: frame.id,
            membership: frame.membership.clone(),
            series: series.flat_map(|one| one.encode_length_delimited_to_vec()).collect(),
            totals: totals.flat_map(|one| one.encode_length_delimited_to_vec()).collect(),
        }
    }

    /// The bytes of the frame in a file.
    pub(crate) fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let message = self.encode_to_vec();
        let length = u32::try_from(message.len()).ok();
        let length = length.filter(|_| message.len() <= MAX_MESSAGE_BYTES);
        let length = length.ok_or_else(|| io::Error::other("the host has too many services and containers"))?;

        let checksum = crc32c::crc32c(&message);
        Ok([&MAGIC[..], &length.to_le_bytes(), &checksum.to_le_bytes(), &message].concat())
    }

    pub(crate) fn encoded_series(&self) -> impl Iterator<Item = &[u8]> {
        split_messages(&self.series)
    }

    pub(crate) fn encoded_totals(&self) -> impl Iterator<Item = &[u8]> {
        split_messages(&self.totals)
    }

    pub(crate) fn decode_all(&self) -> impl Iterator<Item = (Series, Totals)> {
        let pairs = self.encoded_series().zip(self.encoded_totals());
        pairs.filter_map(|(series, totals)| decode_series(series).zip(decode_totals(totals)))
    }
}

fn split_messages(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        rest.split_off(..length)
    })
}

/// Reads the frames of a file, and skips what is damaged.
pub(crate) struct FrameReader {
    file: BufReader<File>,
    /// What is left of the file's length when it was opened. So a frame that is being appended is not read in part.
    remaining: u64,
    message: Vec<u8>,
    frame: StoredFrame,
    has_skipped_damage: bool,
}

impl FrameReader {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Ok(Self {
            remaining: file.metadata()?.len(),
            file: BufReader::with_capacity(BUFFER_BYTES, file),
            message: Vec::new(),
            frame: StoredFrame::default(),
            has_skipped_damage: false,
        })
    }

    /// The next intact frame; `None` at the end.
    pub(crate) fn next(&mut self) -> io::Result<Option<&StoredFrame>> {
        self.has_skipped_damage = false;
        while self.remaining > 0 {
            let (is_intact, consumed) = self.read_frame()?;
            if is_intact {
                self.remaining -= consumed;
                return Ok(Some(&self.frame));
            }

            // The length may be what is damaged, so the next frame can begin anywhere after this one's first byte.
            self.has_skipped_damage = true;
            self.file.seek_relative(1 - consumed.cast_signed())?;
            self.remaining -= 1;
            self.skip_to_magic()?;
        }
        Ok(None)
    }

    /// The frame that [`Self::next`] has returned last.
    pub(crate) fn frame(&self) -> &StoredFrame {
        &self.frame
    }

    /// Whether the last call of [`Self::next`] has passed over bytes that are no frame.
    pub(crate) fn has_skipped_damage(&self) -> bool {
        self.has_skipped_damage
    }

    /// Returns whether a frame begins here, and how many bytes were read.
    fn read_frame(&mut self) -> io::Result<(bool, u64)> {
        let mut header = [[0; 4]; HEADER_BYTES / 4];
        let Some(available) = self.remaining.checked_sub(HEADER_BYTES as u64) else {
            return Ok((false, 0));
        };
        self.file.read_exact(header.as_flattened_mut())?;

        let [magic, length, checksum] = header;
        let length = u32::from_le_bytes(length) as usize;
        if magic != MAGIC || length > MAX_MESSAGE_BYTES || length as u64 > available {
            return Ok((false, HEADER_BYTES as u64));
        }

        self.message.resize(length, 0);
        self.file.read_exact(&mut self.message)?;
        self.frame.clear();
        let is_intact = crc32c::crc32c(&self.message) == u32::from_le_bytes(checksum)
            && self.frame.merge(self.message.as_slice()).is_ok()
            && self.frame.period > 0;
        Ok((is_intact, (HEADER_BYTES + length) as u64))
    }

    fn skip_to_magic(&mut self) -> io::Result<()> {
        let skipped = self.file.by_ref().take(self.remaining).skip_until(MAGIC[0])? as u64;
        if skipped == 0 || skipped == self.remaining {
            self.remaining = 0;
            return Ok(());
        }
        self.remaining -= skipped - 1;
        self.file.seek_relative(-1)
    }
}
