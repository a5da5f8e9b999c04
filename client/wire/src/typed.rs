//! Normalizes user-edited text files: Windows editors may add a byte order mark or save as UTF-16.

const UTF_8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Strips a byte order mark and converts UTF-16 to UTF-8; without a mark, converts CR-only line endings to
/// LF. Binary data is unchanged.
#[must_use]
pub fn unmarked(mut bytes: Vec<u8>) -> Vec<u8> {
    if bytes.starts_with(UTF_8_BOM) {
        bytes.drain(..UTF_8_BOM.len());
        return bytes;
    }
    let decode_unit: fn([u8; 2]) -> u16 = match bytes.as_slice() {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return convert_cr_to_lf(bytes),
    };
    let units = bytes[2..].chunks(2).map(|pair| match pair {
        [one, other] => Some(decode_unit([*one, *other])),
        _ => None,
    });
    let units: Option<Vec<u16>> = units.collect();
    match units.map(|units| String::from_utf16(&units)) {
        Some(Ok(text)) => text.into_bytes(),
        Some(Err(_)) | None => bytes,
    }
}

/// Converts CR-only line endings, which some editors write, to LF.
fn convert_cr_to_lf(mut bytes: Vec<u8>) -> Vec<u8> {
    if !bytes.contains(&b'\n') && bytes.contains(&b'\r') && std::str::from_utf8(&bytes).is_ok() {
        for byte in bytes.iter_mut().filter(|byte| **byte == b'\r') {
            *byte = b'\n';
        }
    }
    bytes
}

/// Describes what is missing from a PEM file without a usable private key, pointing out an encrypted key.
#[must_use]
pub fn missing_key(pem: &[u8]) -> &'static str {
    let encrypted = [&b"BEGIN ENCRYPTED PRIVATE KEY"[..], b"Proc-Type: 4,ENCRYPTED"];
    let has = |mark: &[u8]| pem.windows(mark.len()).any(|part| part == mark);
    if encrypted.into_iter().any(has) {
        "private key without a password (this one is encrypted: openssl pkey decrypts it)"
    } else {
        "private key"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_is_stripped_and_text_is_preserved() {
        let utf_16 = |encode_unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}A=ü\r\n".encode_utf16().flat_map(encode_unit).collect()
        };
        for (bytes, wanted) in [
            ("\u{feff}A=ü\n".as_bytes().to_vec(), "A=ü\n"),
            ("A=ü\n".as_bytes().to_vec(), "A=ü\n"),
            (utf_16(u16::to_le_bytes), "A=ü\r\n"),
            (utf_16(u16::to_be_bytes), "A=ü\r\n"),
            (b"A=1\rB=2\r".to_vec(), "A=1\nB=2\n"),
            (Vec::new(), ""),
        ] {
            assert_eq!(unmarked(bytes), wanted.as_bytes());
        }
        // Invalid UTF-16 is returned unchanged.
        let invalid = vec![0xff, 0xfe, 0x00, 0xd8, 0x01];
        assert_eq!(unmarked(invalid.clone()), invalid);
    }

    #[test]
    fn encrypted_key_is_reported_as_encrypted() {
        assert_eq!(missing_key(b"-----BEGIN CERTIFICATE-----"), "private key");
        assert!(missing_key(b"-----BEGIN ENCRYPTED PRIVATE KEY-----\n").contains("encrypted"));
    }
}
