//! Tests for log line splitting and timestamps.

use super::*;

/// Feeds the chunks to the line splitter and returns each record's `log` field.
fn logged_lines(chunks: &[&[u8]]) -> Vec<String> {
    let (mut lines, mut out) = (LineSplitter::new(Stream::Stdout), Vec::new());
    for chunk in chunks {
        lines.push(chunk, "T", &mut out);
    }
    lines.finish("T", &mut out);
    let record = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!((&value["stream"], &value["time"]), (&"stdout".into(), &"T".into()));
        value["log"].as_str().unwrap().to_owned()
    };
    String::from_utf8(out).unwrap().lines().map(record).collect()
}

#[test]
fn record_matches_docker_format() {
    let (mut lines, mut out) = (LineSplitter::new(Stream::Stderr), Vec::new());
    lines.push(b"say \"hi\"\n", "2026-01-02T03:04:05Z", &mut out);
    let wanted = r#"{"log":"say \"hi\"\n","stream":"stderr","time":"2026-01-02T03:04:05Z"}"#;
    assert_eq!(String::from_utf8(out).unwrap(), format!("{wanted}\n"));
}

#[test]
fn lines_are_reassembled_across_chunks() {
    assert_eq!(logged_lines(&[b"a\nb", b"c\n\nd"]), ["a\n", "bc\n", "\n", "d"]);
    assert!(logged_lines(&[b""]).is_empty());
    assert_eq!(logged_lines(&[b"\xff\n"]), ["\u{fffd}\n"]);
}

#[test]
fn long_lines_are_split() {
    let long = "x".repeat(MAX_LINE_BYTES * 2 + 1) + "\n";
    let found = logged_lines(&[long.as_bytes()]);
    let lengths: Vec<_> = found.iter().map(String::len).collect();
    assert_eq!(lengths, [MAX_LINE_BYTES, MAX_LINE_BYTES, 2]);
    // A line of exactly the maximum length, including its newline, is not split.
    let exact = "x".repeat(MAX_LINE_BYTES - 1) + "\n";
    assert_eq!(logged_lines(&[exact.as_bytes()]), [exact]);
}

#[test]
fn split_respects_utf8_boundaries() {
    for before in 0..4 {
        let long = "x".repeat(before) + &"🦀ä€".repeat(4000) + "\n";
        for size in [1000, 4097] {
            let chunks: Vec<_> = long.as_bytes().chunks(size).collect();
            let found = logged_lines(&chunks);
            assert!(found.len() > 2 && found.concat() == long, "{before} {size}");
        }
    }
    // Invalid UTF-8 is not buffered forever.
    let garbage = vec![0x80; MAX_LINE_BYTES * 3];
    assert_eq!(logged_lines(&[&garbage]).len(), 3);
    let garbage = vec![0xf0; MAX_LINE_BYTES * 3];
    assert!(logged_lines(&[&garbage]).len() >= 3);
}

#[test]
fn formats_rfc3339_timestamps() {
    for (nanos, text) in [
        (0, "1970-01-01T00:00:00Z"),
        (951_826_154_000_000_000, "2000-02-29T12:09:14Z"),
        (1_709_164_800_120_000_000, "2024-02-29T00:00:00.12Z"),
        (1_735_689_599_999_999_999, "2024-12-31T23:59:59.999999999Z"),
        (4_107_542_400_000_000_001, "2100-03-01T00:00:00.000000001Z"),
    ] {
        assert_eq!(format_rfc3339(time_from_unix_nanos(nanos)), text);
        assert_eq!(super::to_unix_nanos(time_from_unix_nanos(nanos)), nanos);
    }
}

#[test]
fn frame_header_encodes_stream_and_length() {
    assert_eq!(frame_header(Stream::Stderr, 258), [2, 0, 0, 0, 0, 0, 1, 2]);
}
