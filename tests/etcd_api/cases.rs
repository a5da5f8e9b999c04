//! Case files: each runs line by line against a fresh member. In expectations, `…` matches any text.
//!
//! ```text
//! > METHOD TARGET [FORM]      sends a request; each such line is a case
//! + Name: value               a header of the request above; a form without a Content-Type of its own gets curl's,
//!                             `(none)` leaves it out
//! < STATUS BODY               the expected response
//! < Name: value               an expected response header; `(missing)` if it must be absent
//! w NAME TARGET               opens a watch; `<` lines check its status and headers; each such line is a case
//! e NAME EVENT                the watch's next event; `(end)` for the end of the response
//! x NAME                      closes the watch
//! ```
//!
//! `<berth` and `<etcd` lines apply to that server only; docs/reference/compatibility.md lists those deviations.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use berth_harness::{Response, StreamingResponse, request};

use crate::wire::RawConnection;
use crate::{Member, is_etcd_only_run, print_summary};

/// Minimum number of cases, so that the suite fails if case files go missing.
const MIN_CASES: usize = 800;

/// The action that one line of a case file performs.
#[derive(Debug)]
enum CaseAction {
    Send {
        request: Vec<String>,
        headers: Vec<(String, String)>,
    },
    Watch {
        name: String,
        target: String,
    },
    Event {
        name: String,
        pattern: String,
    },
    CloseWatch {
        name: String,
    },
}

#[derive(Debug)]
struct Step {
    line: usize,
    action: CaseAction,
    expected: Vec<String>,
}

impl Step {
    fn is_case(&self) -> bool {
        matches!(self.action, CaseAction::Send { .. } | CaseAction::Watch { .. })
    }
}

fn parse(text: &str, program: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let split_pair = |rest: &str| {
        let (first, second) = rest.split_once(' ').unwrap_or((rest, ""));
        (first.to_owned(), second.to_owned())
    };
    for (number, line) in text.lines().enumerate() {
        let (mark, rest) = line.split_once(' ').unwrap_or((line, ""));
        let action = match mark {
            ">" => CaseAction::Send {
                request: rest.splitn(3, ' ').map(str::to_owned).collect(),
                headers: Vec::new(),
            },
            "w" => {
                let (name, target) = split_pair(rest);
                CaseAction::Watch { name, target }
            }
            "e" => {
                let (name, pattern) = split_pair(rest);
                CaseAction::Event { name, pattern }
            }
            "x" => CaseAction::CloseWatch { name: rest.to_owned() },
            "+" => {
                let (name, value) = rest.split_once(": ").unwrap();
                let Some(CaseAction::Send { headers, .. }) = steps.last_mut().map(|step| &mut step.action) else {
                    panic!("line {}: a header without a request", number + 1);
                };
                headers.push((name.to_owned(), value.to_owned()));
                continue;
            }
            "<" => {
                steps.last_mut().unwrap().expected.push(rest.to_owned());
                continue;
            }
            "<berth" | "<etcd" => {
                if mark[1..] == *program {
                    steps.last_mut().unwrap().expected.push(rest.to_owned());
                }
                continue;
            }
            "" | "#" => continue,
            _ => panic!("line {}: not a case line: {line}", number + 1),
        };
        steps.push(Step {
            line: number + 1,
            action,
            expected: Vec::new(),
        });
    }
    steps
}

/// Whether `text` matches `pattern`, in which `…` is a wildcard.
pub(crate) fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('…');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let mut open_end = false;
    for part in parts {
        open_end = part.is_empty();
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    open_end || rest.is_empty()
}

/// Parses an expected-response line of a case file as an HTTP header, `Name: value`. Returns `None` if the
/// line gives the status and body instead.
fn parse_header(expected: &str) -> Option<(&str, &str)> {
    expected.split_once(": ").filter(|(name, _)| !name.contains([' ', '{']))
}

/// Returns the mismatches between the expected lines and the response.
fn response_mismatches(expected: &[String], response: &Response) -> Vec<String> {
    let whole = format!("{} {}", response.status, response.text().trim_end_matches('\n'));
    let mut mismatches = Vec::new();
    for expected in expected {
        let (actual, good) = match parse_header(expected) {
            Some((name, value)) => {
                let actual = response
                    .header(&name.to_ascii_lowercase())
                    .unwrap_or("(missing)")
                    .to_owned();
                let good = matches_pattern(value, &actual);
                (format!("{name}: {actual}"), good)
            }
            None => (whole.clone(), matches_pattern(expected.trim_end(), whole.trim_end())),
        };
        if !good {
            mismatches.push(format!("  expected {expected}\n  got      {actual}"));
        }
    }
    mismatches
}

/// Whether each request uses its own connection with `Connection: close`, or all share one keep-alive
/// connection. Servers may use different code paths for the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionMode {
    PerRequest,
    KeepAlive,
}

/// Client state for running one case file.
struct CaseClient<'a> {
    member: &'a Member,
    connection: Option<RawConnection>,
    watches: BTreeMap<String, StreamingResponse>,
}

impl CaseClient<'_> {
    fn send(&mut self, fields: &[String], headers: &[(String, String)]) -> Response {
        let field = |at: usize| fields.get(at).map(String::as_str).unwrap_or_default();
        let (method, target, form) = (field(0), field(1), field(2));
        let has_content_type = headers.iter().any(|(name, _)| name == "Content-Type");
        let mut sent: Vec<(&str, &str)> = headers
            .iter()
            .filter(|(_, value)| value != "(none)")
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        if !has_content_type && !form.is_empty() {
            sent.push(("Content-Type", "application/x-www-form-urlencoded"));
        }
        let Some(wire) = &mut self.connection else {
            return request_with_retry(self.member, method, target, &sent, form.as_bytes());
        };
        let mut text = format!("{method} {target} HTTP/1.1\r\nHost: test\r\n");
        for (name, value) in sent {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        if !form.is_empty() {
            text.push_str(&format!("Content-Length: {}\r\n", form.len()));
        }
        wire.send(text + "\r\n" + form);
        let response = wire
            .read_response(method)
            .unwrap_or_else(|| panic!("{method} {target}: no response"));
        if response.header("connection") == Some("close") {
            *wire = RawConnection::open(self.member);
        }
        response
    }
}

/// etcd closes the connection after a malformed request, and with unread bytes the TCP reset may arrive
/// before the response. The request had no effect, so it is safe to retry.
fn request_with_retry(member: &Member, method: &str, target: &str, headers: &[(&str, &str)], form: &[u8]) -> Response {
    let mut tries = 0;
    loop {
        tries += 1;
        match request(member.address(), method, target, headers, form) {
            Ok(response) => return response,
            Err(error) if error.kind() == ErrorKind::ConnectionReset && member.name() == "etcd" && tries < 10 => {}
            Err(error) => panic!("{method} {target}: {error}"),
        }
    }
}

fn run_step(step: &Step, client: &mut CaseClient<'_>) -> Vec<String> {
    match &step.action {
        CaseAction::Send { request, headers } => response_mismatches(&step.expected, &client.send(request, headers)),
        CaseAction::Watch { name, target } => {
            let stream = StreamingResponse::open(client.member.address(), target);
            let mismatches = response_mismatches(&step.expected, &stream.head);
            client.watches.insert(name.clone(), stream);
            mismatches
        }
        CaseAction::Event { name, pattern } => {
            let actual = client.watches.get_mut(name).unwrap().next_chunk();
            let actual = actual.map_or("(end)".to_owned(), |event| event.trim_end().to_owned());
            match matches_pattern(pattern, &actual) {
                true => Vec::new(),
                false => vec![format!("  expected {pattern}\n  got      {actual}")],
            }
        }
        CaseAction::CloseWatch { name } => {
            client.watches.remove(name).unwrap();
            Vec::new()
        }
    }
}

/// Runs one case file. Returns the number of cases and the mismatches.
fn run_case_file(file: &Path, member: &Member, mode: ConnectionMode) -> (usize, Vec<String>) {
    let program = member.name();
    let steps = parse(&std::fs::read_to_string(file).unwrap(), program);
    let mut client = CaseClient {
        member,
        connection: (mode == ConnectionMode::KeepAlive).then(|| RawConnection::open(member)),
        watches: BTreeMap::new(),
    };
    let mut mismatches = Vec::new();
    for step in &steps {
        assert!(
            !step.is_case() || !step.expected.is_empty(),
            "{}:{} expects nothing",
            file.display(),
            step.line
        );
        for difference in run_step(step, &mut client) {
            mismatches.push(format!(
                "{}:{} {:?} on {program}, {mode:?}\n{difference}",
                file.display(),
                step.line,
                step.action
            ));
        }
    }
    (steps.iter().filter(|step| step.is_case()).count(), mismatches)
}

fn case_files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd_api/cases");
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    files
}

fn run_all_case_files(mode: ConnectionMode, fresh: impl Fn() -> Member) {
    let files = case_files();
    let mut count = 0;
    let mut program = "";
    let mut mismatches = Vec::new();
    for file in &files {
        let member = fresh();
        program = member.name();
        let (cases, differences) = run_case_file(file, &member, mode);
        assert!(cases > 0, "{} has no case", file.display());
        count += cases;
        mismatches.extend(differences);
    }
    print_summary(&format!(
        "{count} cases in {} files against {program}, {mode:?}, {} wrong",
        files.len(),
        mismatches.len()
    ));
    assert!(
        mismatches.is_empty(),
        "{} wrong responses\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
    assert!(count >= MIN_CASES, "only {count} cases: files are missing");
}

#[test]
fn berth_passes_every_case() {
    if !is_etcd_only_run() {
        run_all_case_files(ConnectionMode::PerRequest, Member::start_berth);
    }
}

#[test]
fn berth_passes_every_case_with_keep_alive() {
    if !is_etcd_only_run() {
        run_all_case_files(ConnectionMode::KeepAlive, Member::start_berth);
    }
}

#[test]
fn etcd_passes_every_case() {
    run_all_case_files(ConnectionMode::PerRequest, Member::start_etcd);
}

#[test]
fn pattern_matcher_rejects_mismatches() {
    assert!(
        matches_pattern("a…c", "abbbc")
            && matches_pattern("…", "")
            && matches_pattern("a…", "a")
            && matches_pattern("abc", "abc")
    );
    assert!(!matches_pattern("abc", "abcd") && !matches_pattern("a…c", "abd") && !matches_pattern("a…c", "xabc"));
}

#[test]
fn response_comparison_detects_mismatches() {
    let response = Response {
        status: 200,
        headers: vec![("x-etcd-index".to_owned(), "4".to_owned())],
        body: b"{}\n".to_vec(),
    };
    let count_mismatches = |lines: &[&str]| {
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        response_mismatches(&lines, &response).len()
    };
    assert_eq!(count_mismatches(&["200 {}", "X-Etcd-Index: 4", "Allow: (missing)"]), 0);
    assert_eq!(
        count_mismatches(&["200", "X-Etcd-Index: 5", "X-Etcd-Index: (missing)", "Allow: GET"]),
        4
    );
}
