//! Case file format: `=== TITLE`, optional `flags:` for the command line, then sections. `--- NAME` is a file
//! in the build context, optionally followed by `crlf`, `bom` or `open` (no trailing newline). `--- $` is a
//! shell script run in the context, for setup that plain text cannot express. `+++ dockerd` is the result of
//! dockerd's legacy builder, `+++ berth: WHY` is Berth's result if it differs, and `+++ buildkit: WHY` is
//! BuildKit's if it differs from Berth's. `SERVER` expands to the test server's address.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::run;

use super::{BUILD_TIMEOUT, scratch_file};

/// Placeholder written to a case file when Berth or BuildKit builds a case differently than expected. A
/// developer must replace it with the reason for the difference.
pub(super) const MISSING_REASON_PLACEHOLDER: &str = "not explained";

/// Errors that need no Dockerfile line number, because the Dockerfile is missing or the problem is outside it.
const ERRORS_WITHOUT_LINE: [&str; 5] = [
    "# syntax=",
    ".dockerignore",
    "build target",
    "is a directory",
    // The Docker CLI reports this error itself, before it uploads the build context.
    "context: ",
];

/// An image builder implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Builder {
    /// dockerd's legacy builder.
    Dockerd,
    Berth,
    /// dockerd's BuildKit builder.
    Buildkit,
}

/// A Dockerfile, its build context and the expected results.
#[derive(Debug, Clone, Default)]
pub(super) struct Case {
    /// Comment lines preceding the case.
    comments: String,
    pub(super) title: String,
    flags: String,
    /// The test case's `--- NAME` sections (build context files and setup scripts), as (header, content) pairs.
    parts: Vec<(String, String)>,
    dockerd: String,
    berth: Option<(String, String)>,
    buildkit: Option<(String, String)>,
}

pub(super) fn parse(text: &str) -> Vec<Case> {
    let mut cases: Vec<Case> = Vec::new();
    let mut comments = String::new();
    let mut is_before = true;
    for line in text.split_inclusive('\n') {
        if let Some(title) = line.strip_prefix("=== ") {
            cases.push(Case {
                comments: std::mem::take(&mut comments),
                title: title.trim_end().to_owned(),
                ..Case::default()
            });
            is_before = false;
            continue;
        }
        if line == "===\n" {
            is_before = true;
            continue;
        }
        if is_before {
            comments.push_str(line);
            continue;
        }
        let case = cases.last_mut().expect("a case begins with its title");
        if let Some(header) = line.strip_prefix("--- ") {
            case.parts.push((header.trim_end().to_owned(), String::new()));
        } else if let Some(who) = line.strip_prefix("+++ ") {
            let (who, why) = who.trim_end().split_once(": ").unwrap_or((who.trim_end(), ""));
            let result = Some((why.to_owned(), String::new()));
            match who {
                "dockerd" => {}
                "berth" => case.berth = result,
                "buildkit" => case.buildkit = result,
                other => panic!("{}: unknown builder {other}", case.title),
            }
            case.parts.push((format!("+++ {who}"), String::new()));
        } else if let Some(flags) = line.strip_prefix("flags: ").filter(|_| case.parts.is_empty()) {
            flags.trim_end().clone_into(&mut case.flags);
        } else {
            let part = case.parts.last_mut().expect("a line belongs to a part");
            part.1.push_str(line);
        }
    }
    for case in &mut cases {
        for (header, text) in std::mem::take(&mut case.parts) {
            let other = match header.as_str() {
                "+++ dockerd" => &mut case.dockerd,
                "+++ berth" => &mut case.berth.as_mut().unwrap().1,
                "+++ buildkit" => &mut case.buildkit.as_mut().unwrap().1,
                _ => {
                    case.parts.push((header, text));
                    continue;
                }
            };
            *other = text;
        }
    }
    cases
}

pub(super) fn format_case_file(cases: &[Case]) -> String {
    let mut text = String::new();
    for case in cases {
        if !case.comments.is_empty() {
            write!(text, "{}{}", if text.is_empty() { "" } else { "===\n" }, case.comments).unwrap();
        }
        writeln!(text, "=== {}", case.title).unwrap();
        if !case.flags.is_empty() {
            writeln!(text, "flags: {}", case.flags).unwrap();
        }
        for (header, part) in &case.parts {
            write!(text, "--- {header}\n{part}").unwrap();
        }
        write!(text, "+++ dockerd\n{}", case.dockerd).unwrap();
        for (who, result) in [("berth", &case.berth), ("buildkit", &case.buildkit)] {
            if let Some((why, result)) = result {
                write!(text, "+++ {who}: {why}\n{result}").unwrap();
            }
        }
    }
    text
}

pub(super) fn case_file_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/docker_api/cases/builds")
        .join(format!("{name}.txt"))
}

/// Writes a case's build context.
pub(super) fn write_context(case: &Case, dir: &Path, server: &str) {
    std::fs::create_dir_all(dir).unwrap();
    for (header, text) in &case.parts {
        let text = text.replace("SERVER", server);
        if header == "$" {
            let mut shell = Command::new("sh");
            let done = run(shell.args(["-euc", &text]).current_dir(dir), BUILD_TIMEOUT);
            assert_eq!(done.code, 0, "{}: {}{}", case.title, done.stdout, done.stderr);
            continue;
        }
        let mut tokens = header.split(' ');
        let path = scratch_file(dir, tokens.next().unwrap());
        let mut text = text;
        for option in tokens {
            text = match option {
                "crlf" => text.replace('\n', "\r\n"),
                "bom" => format!("\u{feff}{text}"),
                "open" => text.trim_end_matches(['\r', '\n']).to_owned(),
                other => panic!("{}: unknown file option {other}", case.title),
            };
        }
        std::fs::write(path, text).unwrap();
    }
}

impl Case {
    /// The title as a slug for file and image names.
    pub(super) fn name(&self) -> String {
        let letter = |letter: char| {
            if letter.is_ascii_alphanumeric() {
                letter.to_ascii_lowercase()
            } else {
                '-'
            }
        };
        let name: String = self.title.chars().map(letter).collect();
        let parts: Vec<&str> = name.split('-').filter(|part| !part.is_empty()).collect();
        parts.join("-")
    }

    /// Command-line arguments, split on whitespace with no quoting.
    pub(super) fn flags(&self, server: &str) -> Vec<String> {
        self.flags
            .split_whitespace()
            .map(|word| word.replace("SERVER", server))
            .collect()
    }

    /// The result expected when `builder` builds this case.
    pub(super) fn expected(&self, builder: Builder) -> &str {
        let berth = self.berth.as_ref().map_or(self.dockerd.as_str(), |(_, result)| result);
        match builder {
            Builder::Dockerd => &self.dockerd,
            Builder::Berth => berth,
            Builder::Buildkit => self.buildkit.as_ref().map_or(berth, |(_, result)| result),
        }
    }

    /// Whether Berth's error message, if any, includes the Dockerfile line number.
    pub(super) fn error_has_line_number(&self) -> bool {
        let output = self.expected(Builder::Berth);
        let is_number = |text: &str| text.starts_with(|letter: char| letter.is_ascii_digit());
        let mut after = output.split("Dockerfile:").chain(output.split("on line ")).skip(1);
        !output.starts_with("= ")
            || ERRORS_WITHOUT_LINE.iter().any(|elsewhere| output.contains(elsewhere))
            || after.any(is_number)
    }

    /// Stores `result` as this case's expected result for `builder`.
    pub(super) fn record(&mut self, builder: Builder, result: String) {
        let slot = match builder {
            Builder::Dockerd => {
                self.dockerd = result;
                return;
            }
            Builder::Berth => &mut self.berth,
            Builder::Buildkit => &mut self.buildkit,
        };
        let why = slot
            .take()
            .map_or(MISSING_REASON_PLACEHOLDER.to_owned(), |(why, _)| why);
        *slot = Some((why, result));
    }

    /// Removes the recorded Berth result if it equals dockerd's, and the recorded BuildKit result if it equals Berth's.
    pub(super) fn remove_redundant_results(&mut self) {
        let dockerd = self.dockerd.clone();
        self.berth = self.berth.take().filter(|(_, result)| *result != dockerd);
        let berth = self.expected(Builder::Berth).to_owned();
        self.buildkit = self.buildkit.take().filter(|(_, result)| *result != berth);
    }

    pub(super) fn has_unexplained_difference(&self) -> bool {
        let mut results = [&self.berth, &self.buildkit].into_iter().flatten();
        results.any(|(why, _)| why == MISSING_REASON_PLACEHOLDER)
    }
}
