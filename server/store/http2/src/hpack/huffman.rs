//! HPACK's Huffman code. It is canonical (ordered by length, then by symbol), so the code lengths fully define it.

/// The code length in bits for each byte value (RFC 7541, appendix B).
#[rustfmt::skip]
const CODE_LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];
const MIN_CODE_BITS: u8 = 5;
const MAX_CODE_BITS: u8 = 30;

/// The range of Huffman codes that have the same length.
#[derive(Clone, Copy)]
struct CodeRange {
    /// The exclusive upper bound of the Huffman codes that have this range's bit length.
    end: u64,
    /// The number of Huffman codes with this range's bit length or fewer bits.
    cumulative_count: usize,
}

/// The code ranges indexed by length, and the symbols in code order.
static DECODE_TABLE: ([CodeRange; MAX_CODE_BITS as usize + 1], [u8; 256]) = {
    let (mut rows, mut bytes) = (
        [CodeRange {
            end: 0,
            cumulative_count: 0,
        }; MAX_CODE_BITS as usize + 1],
        [0; 256],
    );
    let (mut length, mut end, mut cumulative_count) = (MIN_CODE_BITS, 0, 0);
    while length <= MAX_CODE_BITS {
        end *= 2;
        let mut byte = 0_u8;
        loop {
            if CODE_LENGTHS[byte as usize] == length {
                bytes[cumulative_count] = byte;
                (end, cumulative_count) = (end + 1, cumulative_count + 1);
            }
            if byte == u8::MAX {
                break;
            }
            byte += 1;
        }
        rows[length as usize] = CodeRange { end, cumulative_count };
        length += 1;
    }
    (rows, bytes)
};

/// Decodes and appends to `text`. `None` if the input contains EOS, or its padding is anything but up to seven 1 bits.
pub(super) fn decode(encoded: &[u8], text: &mut Vec<u8>) -> Option<()> {
    let (rows, bytes) = &DECODE_TABLE;
    // The top `count` bits of `bits` hold input that has not been decoded yet.
    let (mut bits, mut count, mut encoded) = (0_u64, 0_u8, encoded.iter());
    loop {
        while count <= 56
            && let Some(byte) = encoded.next()
        {
            bits |= u64::from(*byte) << (56 - count);
            count += 8;
        }
        let first = |length: u8| bits >> (64 - length);
        let is_code = |length: &u8| first(*length) < rows[usize::from(*length)].end;
        let Some(length) = (MIN_CODE_BITS..=MAX_CODE_BITS.min(count)).find(is_code) else {
            return (count < 8 && bits.leading_ones() == u32::from(count)).then_some(());
        };
        let row = rows[usize::from(length)];
        text.push(bytes[row.cumulative_count - usize::try_from(row.end - first(length)).ok()?]);
        (bits, count) = (bits << length, count - length);
    }
}

#[cfg(test)]
mod tests {
    use super::{DECODE_TABLE, MAX_CODE_BITS};

    fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        super::decode(encoded, &mut text).map(|()| text)
    }

    #[test]
    fn decode_table_covers_every_code_except_eos() {
        let last = DECODE_TABLE.0[usize::from(MAX_CODE_BITS)];
        assert_eq!((last.end, last.cumulative_count), ((1 << MAX_CODE_BITS) - 1, 256));
    }

    #[test]
    fn padding_is_at_most_seven_ones() {
        assert_eq!(decode(b""), Some(Vec::new()));
        assert_eq!(decode(b"\x1f"), Some(b"a".to_vec()));
        for invalid in [&b"\x18"[..], b"\x1e", b"\x1f\xff", b"\xff", b"\xff\xff\xff\xfc\x7f"] {
            assert_eq!(decode(invalid), None, "{invalid:x?}");
        }
    }
}
