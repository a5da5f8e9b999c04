//! The netlink wire format: building messages and attributes, and parsing them with all lengths bounds-checked.

/// Size of `nlmsghdr` in bytes.
pub(crate) const HEADER_LEN: usize = 16;

/// Size of `nlattr` in bytes.
const ATTRIBUTE_HEADER_LEN: usize = 4;

/// Alignment of netlink messages and attributes, in bytes.
const ALIGNMENT: usize = 4;

/// `NLA_F_NESTED`: the attribute contains other attributes.
const NESTED_ATTRIBUTE_FLAG: u16 = 0x8000;

/// The two top bits of an attribute's type are flags.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;

/// A message under construction.
#[derive(Debug)]
pub struct Message {
    bytes: Vec<u8>,
}

impl Message {
    /// Starts a request of this message type. `flags` are combined with `NLM_F_REQUEST`.
    pub fn new(kind: u16, flags: u16) -> Self {
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(&0_u32.to_ne_bytes());
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(&(flags | REQUEST_FLAG).to_ne_bytes());
        bytes.extend_from_slice(&0_u32.to_ne_bytes());
        bytes.extend_from_slice(&0_u32.to_ne_bytes());
        Self { bytes }
    }

    /// Appends the protocol-specific fixed header that follows `nlmsghdr`.
    pub fn fixed_header(mut self, bytes: &[u8]) -> Self {
        self.append_padded(bytes);
        self
    }

    /// Appends an attribute.
    pub fn attribute(mut self, kind: u16, payload: &[u8]) -> Self {
        let start = self.start_attribute(kind);
        // Record the attribute's length without the alignment padding that `put` adds, because the kernel
        // checks the exact length.
        self.set_attribute_length(start, start + ATTRIBUTE_HEADER_LEN + payload.len());
        self.append_padded(payload);
        self
    }

    /// Appends a NUL-terminated string attribute.
    pub fn string_attribute(self, kind: u16, text: &str) -> Self {
        let mut payload = Vec::with_capacity(text.len() + 1);
        payload.extend_from_slice(text.as_bytes());
        payload.push(0);
        self.attribute(kind, &payload)
    }

    /// Appends a nested attribute whose contents `fill` writes.
    pub fn nested(mut self, kind: u16, fill: impl FnOnce(Self) -> Self) -> Self {
        let start = self.start_attribute(kind | NESTED_ATTRIBUTE_FLAG);
        let mut filled = fill(self);
        filled.set_attribute_length(start, filled.bytes.len());
        filled
    }

    /// Fills in the length, flags and sequence number, and returns the encoded message.
    pub fn finish(mut self, sequence: u32, more_flags: u16) -> Vec<u8> {
        let length = u32::try_from(self.bytes.len()).expect("a message is far below 4 GiB");
        let flags = u16::from_ne_bytes([self.bytes[6], self.bytes[7]]) | more_flags;
        self.bytes[0..4].copy_from_slice(&length.to_ne_bytes());
        self.bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
        self.bytes[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.bytes
    }

    fn append_padded(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGNMENT), 0);
    }

    /// Starts an attribute whose length is not known yet.
    fn start_attribute(&mut self, kind: u16) -> usize {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&0_u16.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        start
    }

    fn set_attribute_length(&mut self, start: usize, end: usize) {
        let length = u16::try_from(end - start).expect("attributes are smaller than 64 KiB");
        self.bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
    }
}

/// A netlink message received from the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceivedMessage<'a> {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
    pub(crate) payload: &'a [u8],
}

/// Iterates over the messages in a datagram, stopping at the first invalid length.
pub(crate) fn parse_messages(mut bytes: &[u8]) -> impl Iterator<Item = ReceivedMessage<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(read_u32(bytes, 0)?).ok()?;
        let message = ReceivedMessage {
            kind: read_u16(bytes, 4)?,
            flags: read_u16(bytes, 6)?,
            sequence: read_u32(bytes, 8)?,
            payload: bytes.get(HEADER_LEN..length)?,
        };
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some(message)
    })
}

/// Iterates over attributes as (type without flags, payload), stopping at the first invalid length.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(read_u16(bytes, 0)?);
        let kind = read_u16(bytes, 2)? & ATTRIBUTE_TYPE_MASK;
        let payload = bytes.get(ATTRIBUTE_HEADER_LEN..length)?;
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, payload))
    })
}

/// The first attribute of this type.
pub fn find_attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes)
        .find(|(kind, _)| *kind == wanted)
        .map(|(_, payload)| payload)
}

/// Reads a NUL-terminated string.
pub fn read_string(payload: &[u8]) -> String {
    let end = payload.iter().position(|byte| *byte == 0).unwrap_or(payload.len());
    String::from_utf8_lossy(&payload[..end]).into_owned()
}

/// Reads a native-endian `u32` at an offset.
pub fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    let bytes = bytes.get(offset..offset.checked_add(4)?)?;
    Some(u32::from_ne_bytes(bytes.try_into().ok()?))
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    let bytes = bytes.get(offset..offset.checked_add(2)?)?;
    Some(u16::from_ne_bytes(bytes.try_into().ok()?))
}

const REQUEST_FLAG: u16 = 1;

#[cfg(test)]
mod tests {
    use super::{HEADER_LEN, Message, attributes, find_attribute, parse_messages, read_string};

    #[test]
    fn message_round_trips() {
        let message = Message::new(16, 4)
            .fixed_header(&[1, 2, 3])
            .string_attribute(3, "eth0")
            .nested(18, |inner| inner.attribute(1, &[9]).string_attribute(2, "veth"))
            .finish(7, 2);
        let read: Vec<_> = parse_messages(&message).collect();
        assert_eq!(read.len(), 1);
        assert_eq!((read[0].kind, read[0].flags, read[0].sequence), (16, 7, 7));
        let body = &read[0].payload[4..];
        assert_eq!(read_string(find_attribute(body, 3).unwrap()), "eth0");
        let inner = find_attribute(body, 18).unwrap();
        assert_eq!(
            attributes(inner).collect::<Vec<_>>(),
            [(1, &[9_u8][..]), (2, &b"veth\0"[..])]
        );
    }

    #[test]
    fn invalid_lengths_stop_parsing() {
        let message = Message::new(16, 0).string_attribute(3, "eth0").finish(1, 0);
        for length in [0_u32, 1, 15, 17, 4096, u32::MAX] {
            let mut bad = message.clone();
            bad[0..4].copy_from_slice(&length.to_ne_bytes());
            for received in parse_messages(&bad) {
                assert!(received.payload.len() <= bad.len() - HEADER_LEN);
                attributes(received.payload).for_each(drop);
            }
        }
        for length in [0_u16, 3, 40, u16::MAX] {
            let mut bad = message[HEADER_LEN..].to_vec();
            bad[0..2].copy_from_slice(&length.to_ne_bytes());
            assert_eq!(attributes(&bad).count(), 0);
        }
    }
}
