//! A busy machine breaks any upper bound on a time, so only tests that run alone may assert one.

use std::path::Path;

use crate::sources::{is_test_file, non_test_lines, rust_files};
use crate::{assert_no_violations, read_repository_file};

/// The usual ways to write a measured time.
const MEASURED_TIMES: [&str; 5] = ["elapsed()", "elapsed().as_secs()", "elapsed", "took", "latency"];

/// Whether a condition says that a time is less than a limit. A `TIMEOUT` is the deadline of a wait instead.
fn is_upper_bound(condition: &str) -> bool {
    let condition = condition.replace(" <= ", " < ");
    let Some((value, limit)) = condition.split_once(" < ") else {
        return false;
    };
    if limit.contains("TIMEOUT") {
        return false;
    }

    limit.contains("Duration::") || MEASURED_TIMES.iter().any(|time| value.ends_with(time))
}

/// The line numbers and functions of the assertions that bound a time, after the first `skipped` lines.
fn upper_bounds(text: &str, skipped: usize) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    let (mut function, mut previous) = ("", "");
    for (index, line) in text.lines().map(str::trim).enumerate().skip(skipped) {
        if let Some((_, signature)) = line.split_once("fn ") {
            function = signature.split('(').next().unwrap_or_default();
        }

        let is_assertion = line.starts_with("assert!(") || previous == "assert!(";
        let is_deadline_of_a_loop = previous.starts_with("while ");
        if is_assertion && !is_deadline_of_a_loop && is_upper_bound(line) {
            found.push((index + 1, function));
        }
        previous = line;
    }
    found
}

#[test]
fn upper_bounds_are_recognized() {
    for (text, expected) in [
        ("assert!(started.elapsed() < MAX_STOP_TIME);", 1),
        ("assert!(\n    lived <= Duration::from_secs(3),", 1),
        ("assert!(started.elapsed() >= Duration::from_secs(3));", 0),
        ("assert!(started.elapsed() < START_TIMEOUT);", 0),
        ("while started.elapsed() < time {", 0),
    ] {
        assert_eq!(upper_bounds(text, 0).len(), expected, "{text}");
    }
}

#[test]
fn only_tests_that_run_alone_bound_a_time_from_above() {
    let schedule = read_repository_file(Path::new("tests/schedule.txt"));
    let (_, rest) = schedule.split_once("\n[alone]\n").unwrap();
    let (alone, _) = rest.split_once("\n[").unwrap();

    let mut violations = Vec::new();
    for path in rust_files() {
        if path.starts_with("tests/bench") || path.starts_with("tests/tidy") {
            continue;
        }

        let text = read_repository_file(&path);
        let skipped = if is_test_file(&path) { 0 } else { non_test_lines(&text) };
        for (number, function) in upper_bounds(&text, skipped) {
            if !alone.lines().any(|test| test.ends_with(&format!("::{function}"))) {
                violations.push(format!("{}:{number}: {function}", path.display()));
            }
        }
    }
    assert_no_violations(
        "wait for a signal, measure in a benchmark, or name the test under [alone] in tests/schedule.txt",
        &violations,
    );
}
