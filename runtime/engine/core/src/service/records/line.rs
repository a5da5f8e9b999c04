//! The format of a journal line: checksum, compaction generation, fsynced file offset and record.

use std::fmt;

/// Digits of the checksum.
const CHECKSUM_HEX_DIGITS: usize = 8;

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Container,
    Network,
}

/// A record's type and ID.
pub(super) type Key = (Kind, String);

/// The payload of a journal line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Entry<'a> {
    /// Marks the end of compaction and the start of appended changes.
    Begin,
    /// Sets a record's document, or deletes the record if `None`.
    Record(Key, Option<&'a [u8]>),
}

/// A valid journal line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line<'a> {
    pub(super) generation: u64,
    /// How many bytes of the journal file had been fsynced when this line was written; 0 during compaction.
    pub(super) synced: u64,
    pub(super) entry: Entry<'a>,
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Container => "container",
            Self::Network => "network",
        })
    }
}

impl<'a> Line<'a> {
    /// Encodes the line with its trailing newline. Documents contain no newlines.
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = format!("{} {}", self.generation, self.synced);
        let (fields, document) = match &self.entry {
            Entry::Begin => (format!("{numbers} begin"), None),
            Entry::Record((kind, id), document) => (format!("{numbers} {kind} {id}"), *document),
        };
        let mut text = fields.into_bytes();
        if let Some(document) = document {
            text.push(b' ');
            text.extend_from_slice(document);
        }
        let mut line = format!("{:0CHECKSUM_HEX_DIGITS$x} ", crc32c::crc32c(&text)).into_bytes();
        line.append(&mut text);
        line.push(b'\n');
        line
    }

    /// Returns `None` for a truncated or corrupt line.
    pub(super) fn decode(line: &'a [u8]) -> Option<Self> {
        let (checksum, text) = line.strip_suffix(b"\n")?.split_at_checked(CHECKSUM_HEX_DIGITS)?;
        let text = text.strip_prefix(b" ")?;
        let checksum = u32::from_str_radix(std::str::from_utf8(checksum).ok()?, 16).ok()?;
        if crc32c::crc32c(text) != checksum {
            return None;
        }
        let mut fields = text.splitn(5, |byte| *byte == b' ');
        let mut next_field = || std::str::from_utf8(fields.next()?).ok();
        let (generation, synced) = (next_field()?.parse().ok()?, next_field()?.parse().ok()?);
        let kind = match next_field()? {
            "begin" => None,
            "container" => Some(Kind::Container),
            "network" => Some(Kind::Network),
            _ => return None,
        };
        let entry = match kind {
            None => Entry::Begin,
            Some(kind) => {
                let id = next_field()?.to_owned();
                Entry::Record((kind, id), fields.next())
            }
        };
        Some(Self {
            generation,
            synced,
            entry,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_round_trip_and_corruption_is_detected() {
        let key = || (Kind::Container, "ab12".to_owned());
        for entry in [
            Entry::Begin,
            Entry::Record(key(), Some(br#"{"Cmd":["a b"]}"#)),
            Entry::Record((Kind::Network, "c".to_owned()), None),
        ] {
            let line = Line {
                generation: 7,
                synced: 4096,
                entry,
            };
            let bytes = line.encode();
            assert_eq!(Line::decode(&bytes), Some(line));
            for offset in 0..bytes.len() {
                assert_eq!(Line::decode(&bytes[..offset]), None, "cut at {offset}");
                let mut corrupt = bytes.clone();
                corrupt[offset] ^= 1;
                assert_eq!(Line::decode(&corrupt), None, "wrong at {offset}");
            }
        }
        assert_eq!(Line::decode(&[0; 64]), None);
    }
}
