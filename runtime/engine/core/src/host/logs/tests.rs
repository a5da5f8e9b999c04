//! Tests of log reading and rotation.

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;

use berth_wire::docker::FrameDecoder;

use super::*;

fn unfiltered_log_options() -> LogOptions {
    LogOptions {
        stdout: true,
        stderr: true,
        since: None,
        until: None,
        tail: None,
        timestamps: false,
        details: None,
        follow: false,
        raw: false,
    }
}

fn json_log_line(text: &str, stream: &str, second: u32) -> String {
    let log = serde_json::to_string(text).expect("a string");
    format!("{{\"log\":{log},\"stream\":\"{stream}\",\"time\":\"2026-01-01T00:00:{second:02}Z\"}}\n")
}

fn sample_log() -> String {
    json_log_line("one\n", "stdout", 1)
        + &json_log_line("two\n", "stderr", 2)
        + "{\"log\":\"cut"
        + "\n"
        + &json_log_line("three\n", "stdout", 3)
}

fn open(path: &Path, options: LogOptions) -> LogReader {
    let opened = LogReader::open(path, options.start_position(), options).expect("opened");
    opened.expect("there")
}

fn render_log(content: &str, options: LogOptions) -> String {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(content.as_bytes()).expect("written");
    let mut reader = open(file.path(), options);
    let mut decoder = FrameDecoder::new();
    let mut text = String::new();
    while let Some(batch) = reader.next_batch().expect("a batch") {
        decoder.push(&batch.frames);
        while let Some(frame) = decoder.next_frame().expect("a frame") {
            text += &format!("{}:{}", frame.stream.code(), String::from_utf8_lossy(&frame.payload));
        }
    }
    text
}

#[test]
fn records_become_frames() {
    assert_eq!(
        render_log(&sample_log(), unfiltered_log_options()),
        "1:one\n2:two\n1:three\n"
    );
    assert_eq!(
        render_log(
            &sample_log(),
            LogOptions {
                stderr: false,
                ..unfiltered_log_options()
            }
        ),
        "1:one\n1:three\n"
    );
    assert_eq!(render_log("", unfiltered_log_options()), "");
}

#[test]
fn tail_returns_last_lines() {
    for (tail, expected) in [
        (0, ""),
        (1, "1:three\n"),
        (3, "2:two\n1:three\n"),
        (99, "1:one\n2:two\n1:three\n"),
    ] {
        assert_eq!(
            render_log(
                &sample_log(),
                LogOptions {
                    tail: Some(tail),
                    ..unfiltered_log_options()
                }
            ),
            expected,
            "tail {tail}"
        );
    }
}

#[test]
fn tail_of_a_long_file_crosses_blocks() {
    let content: String = (0..5000)
        .map(|number| json_log_line(&format!("{number:040}\n"), "stdout", 1))
        .collect();
    let text = render_log(
        &content,
        LogOptions {
            tail: Some(3000),
            ..unfiltered_log_options()
        },
    );
    assert_eq!(text.lines().count(), 3000);
    assert!(text.starts_with(&format!("1:{:040}", 2000)));
}

#[test]
fn since_seeks_past_older_lines() {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    for second in 0..50 {
        let text = json_log_line(&format!("{second:040}\n"), "stdout", second).repeat(200);
        file.write_all(text.as_bytes()).expect("written");
    }
    let length = file.as_file().metadata().expect("its length").len();
    for (since, lines) in [(48, 400), (10, 8000), (0, 10_000), (50, 0)] {
        let since = clock::parse_rfc3339(&format!("2026-01-01T00:00:{since:02}Z"));
        let options = || LogOptions {
            since,
            ..unfiltered_log_options()
        };
        let start = open(file.path(), options()).files.log_position(0).expect("a position");
        let read = length - start.offset;
        assert!(
            read <= 3 * length * lines / 10_000 + 200_000,
            "{read} bytes for {lines} lines"
        );
        let content = std::fs::read_to_string(file.path()).expect("the log");
        assert_eq!(render_log(&content, options()).lines().count() as u64, lines);
    }
}

#[test]
fn since_and_until_filter_lines() {
    let time_at = |second: u32| clock::parse_rfc3339(&format!("2026-01-01T00:00:{second:02}Z"));
    assert_eq!(
        render_log(
            &sample_log(),
            LogOptions {
                since: time_at(2),
                ..unfiltered_log_options()
            }
        ),
        "2:two\n1:three\n"
    );
    assert_eq!(
        render_log(
            &sample_log(),
            LogOptions {
                until: time_at(2),
                ..unfiltered_log_options()
            }
        ),
        "1:one\n2:two\n"
    );
}

#[test]
fn timestamp_is_part_of_frame_payload() {
    let options = LogOptions {
        timestamps: true,
        tail: Some(1),
        ..unfiltered_log_options()
    };
    assert_eq!(
        render_log(&sample_log(), options),
        "1:2026-01-01T00:00:03.000000000Z three\n"
    );
}

#[tokio::test]
async fn follow_stops_when_container_exits() {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(json_log_line("one\n", "stdout", 1).as_bytes())
        .expect("written");
    let (state, run) = watch::channel(RunState {
        running: true,
        ..RunState::default()
    });
    let options = LogOptions {
        follow: true,
        raw: true,
        ..unfiltered_log_options()
    };
    let mut output = stream_log(file.path().to_owned(), options, run);
    assert_eq!(output.recv().await.expect("a batch").expect("read"), "one\n");
    file.write_all(json_log_line("two\n", "stdout", 2).as_bytes())
        .expect("written");
    assert_eq!(output.recv().await.expect("a batch").expect("read"), "two\n");
    file.write_all(json_log_line("three\n", "stdout", 3).as_bytes())
        .expect("written");
    state.send_modify(|state| state.running = false);
    let mut rest = Vec::new();
    while let Some(batch) = output.recv().await {
        rest.extend_from_slice(&batch.expect("read"));
    }
    assert_eq!(rest, b"three\n");
}

#[tokio::test]
async fn a_container_that_never_ran_has_no_log() {
    let directory = tempfile::tempdir().expect("a directory");
    let (_state, run) = watch::channel(RunState::default());
    let mut output = stream_log(directory.path().join("none"), unfiltered_log_options(), run);
    assert!(output.recv().await.is_none());
}

/// A rotated log on disk, with methods that write and rotate it as the keeper does.
struct RotatedLog {
    temp_dir: tempfile::TempDir,
}

impl RotatedLog {
    fn new(contents: &[&str]) -> Self {
        let files = Self {
            temp_dir: tempfile::tempdir().expect("a directory"),
        };
        for (number, content) in contents.iter().enumerate() {
            files.write(number, content);
        }
        files
    }

    fn path(&self, number: usize) -> PathBuf {
        let name = if number == 0 {
            "log".to_owned()
        } else {
            format!("log.{number}")
        };
        self.temp_dir.path().join(name)
    }

    fn write(&self, number: usize, messages: &str) {
        let mut file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(self.path(number))
            .expect("a file");
        for message in messages.split_whitespace() {
            file.write_all(json_log_line(&format!("{message} "), "stdout", 1).as_bytes())
                .expect("written");
        }
    }

    fn rotate(&self, kept: usize) {
        for number in (0..kept).rev() {
            let _ = std::fs::rename(self.path(number), self.path(number + 1));
        }
        let _ = std::fs::remove_file(self.path(kept + 1));
    }

    fn reader(&self, tail: Option<u64>) -> LogReader {
        let options = LogOptions {
            tail,
            raw: true,
            follow: true,
            ..unfiltered_log_options()
        };
        open(&self.path(0), options)
    }

    /// Sets the xattr in which the log writer records how many lines precede a log file.
    fn set_lines_before(&self, number: usize, lines: u64) {
        let lines = lines.to_string();
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(self.path(number), "user.berth.lines", lines.as_bytes(), flags)
            .expect("a file system with attributes");
    }
}

fn read_remaining(reader: &mut LogReader) -> String {
    let mut text = String::new();
    while let Some(batch) = reader.next_batch().expect("a batch") {
        text.push_str(std::str::from_utf8(&batch.frames).expect("text"));
    }
    text.trim_end().to_owned()
}

#[test]
fn freed_lines_are_skipped_with_one_notice() {
    const NOTICE: &str = "berth: lines are missing here: the log removed them because the disk was nearly full";
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("log");
    for (name, second) in [("log.2", 1), ("log.1", 2), ("log", 3)] {
        let lines = (0..20_000).map(|number| json_log_line(&format!("{number}\n"), "stdout", second));
        std::fs::write(scratch.path().join(name), lines.collect::<String>()).unwrap();
    }
    let time = |second: u32| clock::parse_rfc3339(&format!("2026-01-01T00:00:0{second}Z"));
    let options = |tail, since| LogOptions {
        tail,
        since,
        raw: true,
        ..unfiltered_log_options()
    };
    let read = |mut reader: LogReader| {
        let batches = std::iter::from_fn(|| reader.next_batch().unwrap());
        String::from_utf8(batches.flat_map(|batch| batch.frames).collect()).unwrap()
    };
    let mut overtaken = open(&path, options(None, None));
    overtaken.next_batch().unwrap();

    berth_exec::free_old_lines(&berth_exec::OldLines::of_log(&path), u64::MAX).unwrap();

    let all = read(open(&path, options(None, None)));
    let (notice, rest) = all.split_once('\n').unwrap();
    let first = 20_000 - rest.lines().count();
    assert_eq!(notice, NOTICE);
    assert!((10_000..17_000).contains(&first), "{first}");
    assert!(rest.lines().eq((first..20_000).map(|number| number.to_string())));

    assert_eq!(read(overtaken), all);
    assert_eq!(read(open(&path, options(Some(50_000), None))), all);
    assert_eq!(read(open(&path, options(None, time(2)))), all);
    assert_eq!(read(open(&path, options(Some(1), None))), "19999\n");
    assert_eq!(read(open(&path, options(None, time(4)))), "");
    assert_eq!(rotated_until(&path).unwrap(), time(3));
}

#[test]
fn rotated_files_are_read_as_one_log() {
    let files = RotatedLog::new(&["e f", "c d", "a b"]);
    assert_eq!(read_remaining(&mut files.reader(None)), "a b c d e f");
    for (tail, expected) in [
        (0, ""),
        (1, "f"),
        (2, "e f"),
        (3, "d e f"),
        (5, "b c d e f"),
        (9, "a b c d e f"),
    ] {
        assert_eq!(read_remaining(&mut files.reader(Some(tail))), expected, "{tail}");
    }
}

#[test]
fn older_files_are_not_opened_without_rotation() {
    let files = RotatedLog::new(&["b", "a"]);
    let mut reader = files.reader(None);
    assert_eq!(read_remaining(&mut reader), "a b");
    // Replace the older log file with a symlink loop, so that the test fails if the reader opens it.
    std::fs::remove_file(files.path(1)).expect("removed");
    std::os::unix::fs::symlink(files.path(1), files.path(1)).expect("linked");
    files.write(0, "c");
    assert_eq!(read_remaining(&mut reader), "c");
    assert_eq!(read_remaining(&mut reader), "");
}

#[test]
fn follow_survives_rotation_and_truncation() {
    let files = RotatedLog::new(&["c", "b", "a"]);
    let mut reader = files.reader(None);
    assert_eq!(read_remaining(&mut reader), "a b c");
    files.write(0, "d");
    files.rotate(3);
    files.write(0, "e");
    files.rotate(3);
    files.write(0, "f");
    assert_eq!(read_remaining(&mut reader), "d e f");
    files.rotate(3);
    // Read in the middle of a rotation: the log file has been renamed, but the new one does not exist yet.
    assert_eq!(read_remaining(&mut reader), "");
    files.write(0, "g");
    assert_eq!(read_remaining(&mut reader), "g");
    let alone = RotatedLog::new(&["a b c"]);
    let mut reader = alone.reader(None);
    assert_eq!(read_remaining(&mut reader), "a b c");
    std::fs::File::options()
        .write(true)
        .open(alone.path(0))
        .expect("a file")
        .set_len(0)
        .expect("emptied");
    alone.write(0, "d");
    assert_eq!(read_remaining(&mut reader), "d");
}

#[test]
fn reader_without_follow_ignores_new_files() {
    let files = RotatedLog::new(&["b", "a"]);
    let options = LogOptions {
        raw: true,
        ..unfiltered_log_options()
    };
    let mut reader = open(&files.path(0), options);
    files.rotate(2);
    files.write(0, "c");
    assert_eq!(read_remaining(&mut reader), "a b");
}

#[test]
fn gap_in_file_numbers_is_tolerated() {
    let files = RotatedLog::new(&["d", "c", "b", "a"]);
    for number in [1, 0] {
        std::fs::rename(files.path(number), files.path(9)).expect("renamed");
        let expected = ["a b c", "a b d"][number];
        assert_eq!(read_remaining(&mut files.reader(None)), expected);
        std::fs::rename(files.path(9), files.path(number)).expect("renamed");
    }
}

#[tokio::test]
async fn rotated_files_stay_open_for_blocked_client() {
    /// Number of log files to write. Their contents exceed the output queue of a stalled client.
    const LOG_FILE_COUNT: usize = 20;
    let files = RotatedLog::new(&["first"]);
    let (_state, run) = watch::channel(RunState {
        running: true,
        ..RunState::default()
    });
    let options = LogOptions {
        follow: true,
        raw: true,
        ..unfiltered_log_options()
    };
    let mut output = stream_log(files.path(0), options, run);
    let mut expected = "first ".to_owned();
    let long = "x".repeat(READ_SIZE / 2);
    for number in 0..LOG_FILE_COUNT {
        let message = format!("{number}{long}");
        // Rotation keeps only two files, so each new log file is deleted two iterations later.
        files.rotate(1);
        files.write(0, &message);
        expected += &format!("{message} ");
        let inode = std::fs::metadata(files.path(0)).expect("a file").ino();
        // Wait until the reader has opened the new file.
        let open = || {
            let open = std::fs::read_dir("/proc/self/fd").expect("descriptors").flatten();
            open.filter_map(|fd| std::fs::metadata(fd.path()).ok())
                .any(|file| file.ino() == inode)
        };
        let seen = async {
            while !open() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        let seen = tokio::time::timeout(std::time::Duration::from_secs(30), seen).await;
        seen.expect("the follower opens the file");
    }
    let mut text = String::new();
    while text.len() < expected.len() {
        let batch = output.recv().await.expect("a batch").expect("read");
        text.push_str(std::str::from_utf8(&batch).expect("text"));
    }
    assert!(text == expected, "{} of {} bytes", text.len(), expected.len());
}

#[test]
fn reader_reports_lines_lost_to_rotation() {
    let files = RotatedLog::new(&["a b c"]);
    files.set_lines_before(0, 100);
    for tail in [None, Some(1)] {
        let mut reader = files.reader(tail);
        let read = ["a b c", "c"][usize::from(tail.is_some())];
        assert_eq!(read_remaining(&mut reader), read);
        files.write(0, "d");
        std::fs::remove_file(files.path(0)).expect("removed");
        files.write(0, "x");
        files.set_lines_before(0, 111);
        // The reader still has the first file open and finishes it. Seven lines were lost between that file
        // and the next.
        let expected = "d berth: 7 lines are missing here: the log removed them before they were read\nx";
        assert_eq!(read_remaining(&mut reader), expected);
        std::fs::remove_file(files.path(0)).expect("removed");
        files.write(0, "a b c");
        files.set_lines_before(0, 100);
    }
}

#[test]
fn files_retained_for_slow_readers_are_limited() {
    let max_files =
        usize::try_from(disk_budget::MAX_RETAINED_BYTES / disk_budget::MIN_BYTES_PER_FILE).expect("a number");
    let files = RotatedLog::new(&["first"]);
    let mut reader = files.reader(None);
    for number in 0..max_files + 10 {
        std::fs::remove_file(files.path(0)).expect("removed");
        files.write(0, &number.to_string());
        reader.files.retain_new_files().expect("held");
    }
    let text = read_remaining(&mut reader);
    let (first, after) = text.split_once(" berth: ").expect("lines are missing");
    let (missing, after) = after.split_once(" lines are missing here").expect("a number");
    let (missing, kept) = (
        missing.parse::<usize>().expect("a number"),
        after.lines().nth(1).expect("more"),
    );
    assert_eq!((first, missing + kept.split(' ').count()), ("first", max_files + 10));
    assert!(
        missing >= 10 && kept.ends_with(&(max_files + 9).to_string()),
        "{missing}"
    );
}
