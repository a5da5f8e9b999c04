//! Decodes text files in the encodings that common editors produce.

/// Decodes UTF-8, or UTF-16 with a BOM as some Windows editors and shells write it. Invalid sequences become
/// U+FFFD. Classic Mac CR line endings become LF.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let decode_utf16 = |bytes: &[u8], to_unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .chunks(2)
            .map(|pair| to_unit([pair[0], *pair.get(1).unwrap_or(&0)]))
            .collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    if text.contains('\n') {
        text
    } else {
        text.replace('\r', "\n")
    }
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn decodes_boms_utf16_and_cr_line_endings() {
        let utf16 = |bom: &[u8], to_bytes: fn(u16) -> [u8; 2]| {
            [bom, &"aü\n".encode_utf16().flat_map(to_bytes).collect::<Vec<_>>()].concat()
        };
        for bytes in [
            "aü\n".as_bytes().to_vec(),
            "\u{feff}aü\n".as_bytes().to_vec(),
            utf16(&[0xff, 0xfe], u16::to_le_bytes),
            utf16(&[0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes), "aü\n", "{bytes:?}");
        }
        assert_eq!(decode(b"a\xfc"), "a\u{fffd}");
        assert_eq!(decode(b"a\rb\r"), "a\nb\n");
        assert_eq!(decode(b"a\r\nb"), "a\r\nb");
        assert_eq!(decode(b""), "");
    }
}
