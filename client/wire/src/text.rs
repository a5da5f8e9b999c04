//! Turns a file that a user wrote into text. No other code knows encodings or byte order marks.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. Data that only passes through, such as a
//! secret's content or a key's value, must not come here. The caller adds the file's name to an error.

use std::fmt;
use std::io::{self, BufRead, Cursor, Read};

use encoding_rs::{Decoder, Encoding, UTF_8};

/// Reads a text file to its end. Its lines then end in LF.
///
/// # Errors
/// If it cannot be read, has more than `max_bytes`, or is not text.
pub fn read(file: impl Read, max_bytes: u64) -> io::Result<String> {
    read_password(file, max_bytes).map(|text| with_unix_lines(&text))
}

/// Like [`read`], but keeps the line ends. Between the lines of a password they are part of it, also for restic.
///
/// # Errors
/// As for [`read`].
pub fn read_password(mut file: impl Read, max_bytes: u64) -> io::Result<String> {
    let bytes = read_limited(&mut file, max_bytes)?;
    let (text, is_malformed) = decode(&bytes);

    // UTF-16 without a mark is valid UTF-8, but has zero bytes.
    let is_not_text = |ch| ch == '\0' || is_malformed && ch == char::REPLACEMENT_CHARACTER;
    match text.split('\n').position(|line| line.contains(is_not_text)) {
        Some(index) => Err(invalid(format!(
            "line {} is not text: save the file as UTF-8",
            index + 1
        ))),
        None => Ok(text),
    }
}

/// Like [`read`], for formats whose comments may be in any encoding: Dockerfiles, `.dockerignore`, PEM and htpasswd.
/// Bytes that are not text become U+FFFD, which the format's parser has to judge.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    with_unix_lines(&decode(bytes).0)
}

/// A file of any size as UTF-8. One with a byte order mark comes from an editor, so it fits into memory and goes
/// through [`read`]. Any other is passed on unchecked.
///
/// # Errors
/// As for [`read`].
pub fn stream(mut file: Box<dyn BufRead>) -> io::Result<Box<dyn BufRead>> {
    if Encoding::for_bom(file.fill_buf()?).is_none() {
        return Ok(file);
    }
    Ok(Box::new(Cursor::new(read(file, u64::MAX)?)))
}

/// Reads the replies to prompts from one input, and consumes nothing after them.
#[derive(Default)]
pub struct LineReader {
    /// Remembers the encoding of the first line. `None` before it, and after the input's end.
    decoder: Option<Decoder>,
}

impl LineReader {
    /// A reader for an input of which nothing was read yet.
    #[must_use]
    pub const fn new() -> Self {
        Self { decoder: None }
    }

    /// Reads up to the input's end, or up to and including one of `ends`.
    ///
    /// # Errors
    /// If the input cannot be read, or is not text.
    pub fn read_until(&mut self, input: impl BufRead, ends: &[char]) -> io::Result<String> {
        let mut decoder = self.decoder.take().unwrap_or_else(|| UTF_8.new_decoder());
        let (mut bytes, mut line) = (input.bytes(), String::new());
        loop {
            let byte = bytes.next().transpose()?;
            // The decoder writes only into spare capacity.
            line.reserve(decoder.max_utf8_buffer_length(1).unwrap_or_default());
            let (_, _, is_malformed) = decoder.decode_to_string(byte.as_slice(), &mut line, byte.is_none());
            if is_malformed || line.ends_with('\0') {
                return Err(invalid("the input is not text: pass it as UTF-8".to_owned()));
            }

            if byte.is_none() {
                return Ok(line);
            }
            if line.ends_with(ends) {
                self.decoder = Some(decoder);
                return Ok(line);
            }
        }
    }
}

impl fmt::Debug for LineReader {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("LineReader").finish_non_exhaustive()
    }
}

fn read_limited(file: &mut dyn Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)? as u64 > max_bytes {
        return Err(invalid(format!("it is longer than {max_bytes} bytes")));
    }
    Ok(bytes)
}

/// Returns the text, and whether some bytes were replaced by U+FFFD.
fn decode(bytes: &[u8]) -> (String, bool) {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // A tool that takes the mark for text saves it behind a second one.
    (text.trim_start_matches('\u{feff}').to_owned(), is_malformed)
}

fn with_unix_lines(text: &str) -> String {
    // Where LF ends the lines, a single CR is meant, as in a Dockerfile's `sed 's/^M$//'`.
    let line_end = if text.contains('\n') { "\r\n" } else { "\r" };
    // `cat cert.pem key.pem` leaves the second file's mark at the start of a line.
    text.replace(line_end, "\n").replace("\n\u{feff}", "\n")
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100;

    /// The text in each encoding that editors and shells write.
    fn encodings(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        [
            text.into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.into(),
        ]
    }

    #[test]
    fn a_file_reads_alike_however_it_was_saved() {
        for (saved, expected) in [
            ("", ""),
            ("A=ü\nB=🔑\n", "A=ü\nB=🔑\n"),
            ("A=1\r\nB=2", "A=1\nB=2"),
            ("A=1\r\nB=2\n", "A=1\nB=2\n"),
            ("A=1\rB=2\r", "A=1\nB=2\n"),
            ("sed 's/\r$//'\n", "sed 's/\r$//'\n"),
            ("\u{feff}A=1\r\n\u{feff}B=2\r\n", "A=1\nB=2\n"),
            ("A=\u{feff}\u{fffd}", "A=\u{feff}\u{fffd}"),
        ] {
            for bytes in encodings(saved) {
                assert_eq!(read(&*bytes, LIMIT).unwrap(), expected, "{bytes:?}");
                assert_eq!(decode_lossy(&bytes), expected, "{bytes:?}");
            }
        }
    }

    #[test]
    fn a_password_keeps_its_line_ends() {
        for password in ["one\r\ntwo\r\n", "one\rtwo", "one\n\u{feff}two"] {
            for bytes in encodings(password) {
                assert_eq!(read_password(&*bytes, LIMIT).unwrap(), password, "{bytes:?}");
            }
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_refused_with_their_line() {
        for (bytes, expected) in [
            (&b"A=1\nB=gr\xfcn\n"[..], "line 2 is not text: save the file as UTF-8"),
            (b"A\0=\0", "line 1 is not text: save the file as UTF-8"),
            (b"\xff\xfeA\0\n\0B", "line 2 is not text: save the file as UTF-8"),
            (b"\xff\xfe\0\0A\0\0\0", "line 1 is not text: save the file as UTF-8"),
            (&[b'x'; 101], "it is longer than 100 bytes"),
        ] {
            assert_eq!(read(bytes, LIMIT).unwrap_err().to_string(), expected, "{bytes:?}");
        }

        assert!(read(&[b'x'; 100][..], LIMIT).is_ok());
        assert_eq!(decode_lossy(b"# gr\xfcn"), "# gr\u{fffd}n");
    }

    #[test]
    fn a_stream_is_utf_8() {
        for bytes in encodings("ü\nb\n") {
            let input = stream(Box::new(Cursor::new(bytes))).unwrap();
            assert_eq!(io::read_to_string(input).unwrap(), "ü\nb\n");
        }
    }

    #[test]
    fn replies_are_read_one_by_one() {
        for bytes in encodings("grün\r\n\nlast") {
            let (mut reader, mut input) = (LineReader::new(), bytes.as_slice());
            let replies = [(); 4].map(|()| reader.read_until(&mut input, &['\n']).unwrap());
            assert_eq!(replies, ["grün\r\n", "\n", "last", ""], "{bytes:?}");
        }

        let mut input = &b"password\n\xff value"[..];
        LineReader::new().read_until(&mut input, &['\n']).unwrap();
        assert_eq!(input, b"\xff value");
        assert!(LineReader::new().read_until(input, &['\n']).is_err());
    }
}
