//! HPACK, the compression of header fields (RFC 7541).

mod huffman;
mod table;

use table::Table;
pub(crate) use table::{DYNAMIC_TABLE_BYTES, field_size};

/// Decodes the header blocks of one connection. Blocks can refer to earlier ones through the dynamic table.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    table: Table,
    /// Scratch buffers for a Huffman-decoded name and value.
    scratch: [Vec<u8>; 2],
}

impl Decoder {
    /// Calls `on_field` for each name and value. Returns `None` if the block is malformed, after which no
    /// later block can be decoded.
    pub(crate) fn decode(&mut self, mut block: &[u8], mut on_field: impl FnMut(&[u8], &[u8])) -> Option<()> {
        while block.first().is_some_and(|first| first.leading_zeros() == 2) {
            self.table.resize(decode_integer(&mut block, 5)?)?;
        }
        while let Some(first) = block.first() {
            let (bits, is_indexed) = match first.leading_zeros() {
                0 => {
                    let (name, value) = self.table.get(decode_integer(&mut block, 7)?)?;
                    on_field(name, value);
                    continue;
                }
                1 => (6, true),
                2 => return None,
                _ => (4, false),
            };
            let [name, value] = &mut self.scratch;
            let name = match decode_integer(&mut block, bits)? {
                0 => decode_string(&mut block, name)?,
                index => self.table.get(index)?.0,
            };
            let value = decode_string(&mut block, value)?;
            on_field(name, value);
            if is_indexed {
                self.table.add(name.to_vec(), value.to_vec());
            }
        }
        Some(())
    }
}

/// Decodes an HPACK integer with a `bits`-bit prefix. `None` if it is truncated or longer than five bytes.
fn decode_integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
    let mut number = usize::from(*block.split_off_first()?) & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = usize::from(*block.split_off_first()?);
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn decode_string<'a, 'b: 'a>(block: &mut &'b [u8], scratch: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let is_huffman = *block.first()? >= 0x80;
    let length = decode_integer(block, 7)?;
    let bytes = block.split_off(..length)?;
    if !is_huffman {
        return Some(bytes);
    }
    scratch.clear();
    huffman::decode(bytes, scratch)?;
    Some(scratch)
}

/// The indexing mode of an HPACK literal header field. The discriminant is the field's first byte.
#[derive(Clone, Copy)]
pub(crate) enum LiteralIndexing {
    /// An HPACK literal with incremental indexing: the header field is added to the client's dynamic table.
    Indexed = 0x40,
    NotIndexed = 0,
}

/// Appends a literal header field, without Huffman coding.
pub(crate) fn encode(literal: LiteralIndexing, name: &[u8], value: &[u8], block: &mut Vec<u8>) {
    block.push(literal as u8);
    for text in [name, value] {
        block.push(text.len().min(0x7f).to_le_bytes()[0]);
        if let Some(mut rest) = text.len().checked_sub(0x7f) {
            while rest >= 0x80 {
                block.push(rest.to_le_bytes()[0] | 0x80);
                rest >>= 7;
            }
            block.push(rest.to_le_bytes()[0]);
        }
        block.extend_from_slice(text);
    }
}

#[cfg(test)]
mod tests {
    use super::{Decoder, LiteralIndexing, encode};

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<String> {
        let mut fields = Vec::new();
        decoder.decode(block, |name, value| {
            fields.push(format!("{}={}", name.escape_ascii(), value.escape_ascii()));
        })?;
        Some(fields.join(" "))
    }

    /// The examples from RFC 7541, C.4.
    #[test]
    fn later_blocks_refer_to_earlier_ones() {
        let mut decoder = Decoder::default();
        let blocks: [(&[u8], &str); 3] = [
            (
                b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
                ":method=GET :scheme=http :path=/ :authority=www.example.com",
            ),
            (
                b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
                ":method=GET :scheme=http :path=/ :authority=www.example.com cache-control=no-cache",
            ),
            (
                b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x89\x25\xa8\x49\xe9\x5b\xb8\xe8\xb4\xbf",
                ":method=GET :scheme=https :path=/index.html :authority=www.example.com custom-key=custom-value",
            ),
        ];
        for (block, fields) in blocks {
            assert_eq!(decode(&mut decoder, block).as_deref(), Some(fields));
        }
        // Shrinking the dynamic table to 54 bytes evicts all but the newest entry.
        assert_eq!(
            decode(&mut decoder, b"\x3f\x17\xbe").as_deref(),
            Some("custom-key=custom-value")
        );
        assert_eq!(decode(&mut decoder, b"\xbf"), None);
    }

    #[test]
    fn malformed_blocks_are_rejected() {
        let blocks: [&[u8]; 7] = [
            b"\x80",
            b"\xbe",
            b"\x82\x20",
            b"\x3f\xe2\x1f",
            b"\x41\x05abc",
            b"\xff\xff\xff\xff\xff\xff\x01",
            b"\x00\x01a",
        ];
        for block in blocks {
            assert_eq!(decode(&mut Decoder::default(), block), None, "{block:x?}");
        }
    }

    #[test]
    fn strings_of_all_lengths_round_trip() {
        for length in [0, 126, 127, 128, 254, 255, 16_510, 16_511] {
            let (value, mut block) = ("v".repeat(length), Vec::new());
            encode(LiteralIndexing::Indexed, b"n", value.as_bytes(), &mut block);
            assert_eq!(decode(&mut Decoder::default(), &block), Some(format!("n={value}")));
        }
    }
}
