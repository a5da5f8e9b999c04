//! Docker CLI commands whose exit code, stdout and stderr must match the real dockerd's, as recorded in
//! `cases/`. `REFERENCE` checks the recordings against dockerd; `RECORD` rewrites them.
//!
//! A case is a shell command after `$ `, then `= CODE` unless it is 0, stdout lines after `> ` and stderr
//! lines after `! `. An intentional difference is marked `~ WHY`, followed by Berth's output.
//! `~ not supported yet` has no output: Berth must either report that or match dockerd.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{enter_new_netns, run};

use crate::TestBench;

/// Timeout per command.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Case {
    /// Comment lines preceding the case.
    comments: String,
    line: String,
    /// dockerd's recorded exit code and output.
    transcript: String,
    /// Set if Berth intentionally differs from dockerd in this case: the reason and Berth's expected output.
    deviation: Option<(String, String)>,
}

/// Suffixes of lines that the Docker CLI prints nondeterministically, because of its own races.
const RACY_CLIENT_MESSAGES: [&str; 2] = [
    "msg=\"error waiting for container: context canceled\"",
    // The Docker CLI prints this when it aborts `docker cp` while still writing the tar archive.
    "io: read/write on closed pipe\"",
];

/// Berth's error text for unimplemented features.
const NOT_SUPPORTED_MESSAGE: &str = "is not supported yet";

/// Placeholder recorded when Berth's output differs from dockerd's. A developer must replace it with the
/// reason for the difference.
const MISSING_REASON_PLACEHOLDER: &str = "not explained";

impl Case {
    /// Whether Berth may reject this case as unsupported. Otherwise it must match dockerd.
    fn may_be_unsupported(&self) -> bool {
        self.deviation
            .as_ref()
            .is_some_and(|(why, _)| why == "not supported yet")
    }
}

fn report_mismatch(mismatches: &mut String, line: &str, expected: &str, actual: &str) {
    write!(mismatches, "$ {line}\n--- expected\n{expected}--- actual\n{actual}\n").unwrap();
}

fn parse(text: &str) -> Vec<Case> {
    let mut cases: Vec<Case> = Vec::new();
    let mut comments = String::new();
    for line in text.lines() {
        if line.starts_with('#') || line.is_empty() {
            comments.push_str(line);
            comments.push('\n');
        } else if let Some(line) = line.strip_prefix("$ ") {
            cases.push(Case {
                comments: std::mem::take(&mut comments),
                line: line.to_owned(),
                ..Case::default()
            });
        } else {
            let case = cases.last_mut().expect("a case begins with its command line");
            if let Some(why) = line.strip_prefix("~ ") {
                case.deviation = Some((why.to_owned(), String::new()));
                continue;
            }
            let transcript = case
                .deviation
                .as_mut()
                .map_or(&mut case.transcript, |(_, transcript)| transcript);
            transcript.push_str(line);
            transcript.push('\n');
        }
    }
    cases
}

fn format_case_file(cases: &[Case]) -> String {
    let mut text = String::new();
    for case in cases {
        write!(text, "{}$ {}\n{}", case.comments, case.line, case.transcript).unwrap();
        if let Some((why, transcript)) = &case.deviation {
            write!(text, "~ {why}\n{transcript}").unwrap();
        }
    }
    text
}

/// Runs a shell command in the test directory, with `docker` pointing at the daemon under test.
fn run_case(bench: &TestBench, line: &str) -> String {
    let scratch = bench.scratch.path().to_string_lossy().into_owned();
    let mut command = Command::new("sh");
    command
        .args(["-c", line])
        .env("PATH", format!("{scratch}/bin:/usr/bin:/bin:/usr/sbin:/sbin"))
        .env("S", &scratch)
        .env("LC_ALL", "C")
        .current_dir(bench.scratch.path())
        .stdin(Stdio::null());
    let finished = run(&mut command, TIMEOUT);
    let mut text = String::new();
    if finished.code != 0 {
        writeln!(text, "= {}", finished.code).unwrap();
    }
    for (mark, output) in [('>', &finished.stdout), ('!', &finished.stderr)] {
        for line in mask_run_specific_output(&output.replace(&scratch, "SCRATCH")).lines() {
            writeln!(text, "{mark} {line}").unwrap();
        }
    }
    text
}

/// Normalizes output that varies between runs: IDs, timestamps, ages, addresses, ports and repeated spaces.
fn mask_run_specific_output(text: &str) -> String {
    let mut out = String::new();
    for line in text.lines() {
        let mut rest = line;
        let mut before = ' ';
        let mut plain = String::new();
        while let Some(first) = rest.chars().next() {
            let in_word = before.is_ascii_alphanumeric();
            let found = if in_word { None } else { match_run_specific_value(rest) };
            let (taken, shown) = found.unwrap_or((first.len_utf8(), ""));
            before = rest[..taken].chars().last().unwrap_or(' ');
            plain.push_str(if found.is_some() { shown } else { &rest[..taken] });
            rest = &rest[taken..];
        }
        if RACY_CLIENT_MESSAGES.iter().any(|fragments| plain.ends_with(fragments)) {
            continue;
        }
        let plain = strip_runc_error_wrappers(&plain);
        let fragments: Vec<&str> = plain
            .split("  ")
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .collect();
        writeln!(out, "{}", fragments.join("  ")).unwrap();
    }
    out
}

/// Strips the wrapper text that runc and the shim add to error messages.
fn strip_runc_error_wrappers(line: &str) -> String {
    let mut line = line.to_owned();
    for message in [
        "failed to create shim task: ",
        "OCI runtime create failed: ",
        "runc create failed: ",
        "OCI runtime exec failed: ",
        "exec failed: ",
        "unable to start container process: ",
        ": unknown",
    ] {
        line = line.replace(message, "");
    }
    line
}

/// If the text starts with a run-specific value, returns its length and placeholder.
fn match_run_specific_value(text: &str) -> Option<(usize, &'static str)> {
    for (phrase, placeholder) in [("Less than a second", "AGE"), ("About a minute", "AGE")] {
        if text.starts_with(phrase) {
            return Some((phrase.len(), placeholder));
        }
    }
    let hex = text
        .bytes()
        .take_while(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(byte))
        .count();
    let after = text[hex..].bytes().next().unwrap_or(b' ');
    if !after.is_ascii_alphanumeric() && (hex == 64 || hex == 12) {
        return Some((hex, if hex == 64 { "ID64" } else { "ID12" }));
    }
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 {
        return None;
    }
    for unit in [" seconds", " second", " minutes", " minute"] {
        if text[digits..].starts_with(unit) {
            return Some((digits + unit.len(), "AGE"));
        }
    }
    match_timestamp(text).or_else(|| match_address(text)).or_else(|| {
        let number: u32 = text[..digits].parse().ok()?;
        // Mask numbers in the ephemeral port range, because the daemon assigns different ports in each run.
        (digits == 5 && (32_768..=65_535).contains(&number) && !text[digits..].starts_with('.')).then_some((5, "PORT"))
    })
}

/// Matches a timestamp, including fractional seconds and time zone.
fn match_timestamp(text: &str) -> Option<(usize, &'static str)> {
    const TIMESTAMP_PATTERN: &[u8; 19] = b"dddd-dd-dd dd:dd:dd";
    let bytes = text.as_bytes();
    let fits = bytes.len() >= TIMESTAMP_PATTERN.len()
        && bytes.iter().zip(TIMESTAMP_PATTERN).all(|(byte, shape)| match shape {
            b'd' => byte.is_ascii_digit(),
            b' ' => matches!(byte, b' ' | b'T'),
            _ => byte == shape,
        });
    // Do not mask Go's zero time (`0001-01-01`), because it is the same in every run.
    if !fits || text.starts_with("0001-") {
        return None;
    }
    let mut length = TIMESTAMP_PATTERN.len();
    length += text[length..]
        .bytes()
        .take_while(|byte| byte.is_ascii_digit() || *byte == b'.')
        .count();
    length += usize::from(text[length..].starts_with('Z'));
    for zone in [" +0000 UTC", " +0000"] {
        if text[length..].starts_with(zone) {
            length += zone.len();
        }
    }
    Some((length, "TIME"))
}

/// Matches an IP address on the daemon's bridge, or a MAC address.
fn match_address(text: &str) -> Option<(usize, &'static str)> {
    if text.starts_with("02:42:") && text.len() >= 17 {
        return Some((17, "MAC"));
    }
    let length = text
        .bytes()
        .take_while(|byte| byte.is_ascii_digit() || *byte == b'.')
        .count();
    let parts = text[..length].split('.').filter(|part| !part.is_empty()).count();
    let own = text.starts_with("172.") || (213..=220).any(|second| text.starts_with(&format!("10.{second}.")));
    (own && parts == 4).then_some((length, "ADDRESS"))
}

fn case_file_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/docker_api/cases")
        .join(format!("{name}.txt"))
}

/// Writes a `docker` wrapper script that runs the client against the daemon under test.
fn write_docker_wrapper(bench: &TestBench) {
    let dir = bench.scratch.join("bin");
    std::fs::create_dir(&dir).unwrap();
    let client = bench.docker.command(&[]);
    let args: Vec<String> = std::iter::once(client.get_program())
        .chain(client.get_args())
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let config = bench.scratch.join("docker-config");
    let script = format!(
        "#!/bin/sh\nDOCKER_CONFIG={} exec {} \"$@\"\n",
        config.display(),
        args.join(" ")
    );
    let path = dir.join("docker");
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

fn check_case_file(name: &str) {
    // Use a private network namespace, so that the ports and subnets in the test cases cannot conflict with the host's.
    enter_new_netns();
    // Use Debian's Docker CLI (last in the list), because the expected outputs were recorded with it.
    let bench = TestBench::start(&[], |clients| clients.into_iter().next_back().unwrap());
    write_docker_wrapper(&bench);
    // Remove Berth's built-in image, which dockerd does not have, so that image listings match.
    bench.docker.run(&["rmi", "berth/hello"]);
    let path = case_file_path(name);
    let mut cases = parse(&std::fs::read_to_string(&path).unwrap());
    let (reference, record) = (bench.engine.is_reference(), std::env::var_os("RECORD").is_some());
    let mut mismatches = String::new();
    for case in &mut cases {
        let actual = run_case(&bench, &case.line);
        if reference {
            if record {
                case.transcript = actual;
            } else if actual != case.transcript {
                report_mismatch(&mut mismatches, &case.line, &case.transcript, &actual);
            }
            continue;
        }
        let expected = case
            .deviation
            .as_ref()
            .map_or(&case.transcript, |(_, transcript)| transcript);
        if actual == *expected
            || case.may_be_unsupported() && (actual == case.transcript || actual.contains(NOT_SUPPORTED_MESSAGE))
        {
            continue;
        }
        report_mismatch(&mut mismatches, &case.line, expected, &actual);
        if record {
            let why = case
                .deviation
                .take()
                .map_or(MISSING_REASON_PLACEHOLDER.to_owned(), |(why, _)| why);
            case.deviation = Some((why, actual)).filter(|(_, actual)| *actual != case.transcript);
        }
    }
    if record {
        for case in cases.iter_mut().filter(|case| !case.may_be_unsupported()) {
            case.deviation = case
                .deviation
                .take()
                .filter(|(_, transcript)| *transcript != case.transcript);
        }
        std::fs::write(&path, format_case_file(&cases)).unwrap();
    }
    for case in cases.iter().filter(|case| !case.may_be_unsupported()) {
        if let Some((why, transcript)) = &case.deviation {
            assert_ne!(why, MISSING_REASON_PLACEHOLDER, "{}", case.line);
            assert_ne!(
                *transcript, case.transcript,
                "{}: no difference any more: {why}",
                case.line
            );
        }
    }
    assert!(mismatches.is_empty() || record, "{name}:\n{mismatches}");
    bench.finish();
}

#[test]
fn create_and_run_errors_match_dockerd() {
    check_case_file("create");
}

#[test]
fn container_lifecycle_and_listing_match_dockerd() {
    check_case_file("state");
}

#[test]
fn container_inspect_output_matches_dockerd() {
    check_case_file("inspect");
}

#[test]
fn image_commands_match_dockerd() {
    check_case_file("images");
}

#[test]
fn volume_and_network_commands_match_dockerd() {
    check_case_file("volumes");
}

#[test]
fn exec_logs_files_and_events_match_dockerd() {
    check_case_file("exec");
}

#[test]
fn list_filters_and_formats_match_dockerd() {
    check_case_file("lists");
}

#[test]
fn fields_used_by_scripts_match_dockerd() {
    check_case_file("fields");
}

#[test]
fn logs_waits_and_exit_codes_match_dockerd() {
    check_case_file("streams");
}

#[test]
fn changes_prunes_and_events_match_dockerd() {
    check_case_file("changes");
}

#[test]
fn invalid_flag_errors_match_dockerd() {
    check_case_file("flags");
}

#[test]
fn case_files_round_trip() {
    for name in [
        "create", "state", "inspect", "images", "volumes", "exec", "lists", "fields", "streams", "changes", "flags",
    ] {
        let text = std::fs::read_to_string(case_file_path(name)).unwrap();
        assert_eq!(format_case_file(&parse(&text)), text, "{name}");
    }
    let id = "0123456789ab".repeat(6)[..64].to_owned();
    let line = format!(
        "sha256:{id}  {} 2026-01-02T03:04:05.6Z   up 5 seconds 172.17.0.2/16 a12 1.2.3.4",
        &id[..12]
    );
    assert_eq!(
        mask_run_specific_output(&line),
        "sha256:ID64  ID12 TIME  up AGE ADDRESS/16 a12 1.2.3.4\n"
    );
}
