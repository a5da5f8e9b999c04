//! The documents of `GET /berth/logs`, which searches all logs of all hosts.

use std::borrow::Cow;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// The route of [`FoundLines`]. It takes the fields of a [`LogSearch`].
pub const LOG_SEARCH_PATH: &str = "/berth/logs";
/// A result has the newest matches that fit into this, which are some 25,000 usual lines.
pub const MAX_FOUND_BYTES: usize = 8 << 20;
/// What a line costs beside its text.
const LINE_OVERHEAD_BYTES: usize = 200;

/// Which lines to find. Times are Unix nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSearch {
    /// Leaves out earlier lines.
    pub since: i64,
    /// Leaves out later lines.
    pub until: Option<i64>,
    /// A text that the lines contain.
    pub grep: String,
    /// Whether upper and lower case are the same.
    pub ignore_case: bool,
    /// Only this many of the newest matches.
    pub tail: Option<usize>,
    /// Unless it is empty, the only [projects](crate::grants::Projects) to search.
    pub projects: String,
}

impl LogSearch {
    /// The query of a request.
    #[must_use]
    pub fn to_query(&self) -> String {
        let Self { since, ignore_case, .. } = self;
        let grep = utf8_percent_encode(&self.grep, NON_ALPHANUMERIC);
        let until = self.until.map(|time| format!("&until={time}")).unwrap_or_default();
        let tail = self.tail.map(|lines| format!("&tail={lines}")).unwrap_or_default();
        let projects = utf8_percent_encode(&self.projects, NON_ALPHANUMERIC);
        format!("since={since}&grep={grep}&ignore_case={ignore_case}&projects={projects}{until}{tail}")
    }
}

/// One match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundLine {
    /// When it was written, in Unix nanoseconds.
    pub time: i64,
    /// The name of its host.
    pub host: String,
    /// The name of its container.
    pub container: String,
    /// Whether it went to standard error.
    pub is_stderr: bool,
    /// The line, without its line break.
    pub text: String,
}

/// The result of a search.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FoundLines {
    /// Oldest first.
    pub lines: Vec<FoundLine>,
    /// Set if matches up to this time were left out for [`MAX_FOUND_BYTES`], in Unix nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub truncated_until: Option<i64>,
    /// What could not be searched, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// Collects the newest matches of a search from logs in any order, in bounded memory.
#[derive(Debug)]
pub struct Matches {
    search: LogSearch,
    found: FoundLines,
    /// The cost of the lines that were added since the last trim.
    added_bytes: usize,
}

impl Matches {
    /// Begins without lines.
    #[must_use]
    pub fn new(mut search: LogSearch) -> Self {
        if search.ignore_case {
            search.grep = fold_case(&search.grep);
        }
        Self {
            search,
            found: FoundLines::default(),
            added_bytes: 0,
        }
    }

    /// What is searched for.
    #[must_use]
    pub fn search(&self) -> &LogSearch {
        &self.search
    }

    /// Takes a line of this host, if it matches. `time` is called only for a line that has the text.
    pub fn offer(&mut self, container: &str, is_stderr: bool, text: &str, time: impl FnOnce() -> i64) {
        let LogSearch { since, until, grep, .. } = &self.search;
        let visible = without_colors(text);
        let has_text = if self.search.ignore_case {
            fold_case(&visible).contains(grep)
        } else {
            visible.contains(grep)
        };
        if !has_text {
            return;
        }

        let time = time();
        if time >= *since && until.is_none_or(|until| time <= until) {
            self.add(FoundLine {
                time,
                host: String::new(),
                container: container.to_owned(),
                is_stderr,
                text: text.trim_end_matches(['\r', '\n']).to_owned(),
            });
        }
    }

    /// Says what could not be searched.
    pub fn add_notice(&mut self, text: String) {
        self.found.notices.push(text);
    }

    /// Takes the result of the host with this name.
    pub fn merge(&mut self, host: &str, part: FoundLines) {
        self.found.truncated_until = self.found.truncated_until.max(part.truncated_until);
        let notices = part.notices.iter().map(|notice| format!("host {host}: {notice}"));
        self.found.notices.extend(notices);
        for line in part.lines {
            let host = host.to_owned();
            self.add(FoundLine { host, ..line });
        }
    }

    /// The result.
    #[must_use]
    pub fn finish(mut self) -> FoundLines {
        self.trim();
        self.found.notices.sort();
        if self.search.tail == Some(self.found.lines.len()) {
            self.found.truncated_until = None;
        }
        self.found
    }

    fn add(&mut self, line: FoundLine) {
        self.added_bytes += cost(&line);
        self.found.lines.push(line);
        if self.added_bytes > MAX_FOUND_BYTES {
            self.trim();
        }
    }

    /// Keeps the newest lines that fit. None is older than one that was left out, so that the result has no holes.
    fn trim(&mut self) {
        let (lines, truncated_until) = (&mut self.found.lines, &mut self.found.truncated_until);
        lines.retain(|line| Some(line.time) >= *truncated_until);
        lines.sort_by_key(|line| line.time);
        lines.drain(..lines.len().saturating_sub(self.search.tail.unwrap_or(usize::MAX)));

        let mut bytes = 0;
        let newest_surplus = lines.iter().rposition(|line| {
            bytes += cost(line);
            bytes > MAX_FOUND_BYTES
        });
        if let Some(index) = newest_surplus {
            *truncated_until = Some(lines[index].time);
            lines.drain(..=index);
        }
        self.added_bytes = 0;
    }
}

/// Letter by letter, so that the result for a text is part of that for a line with it.
fn fold_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let lower = text.chars().flat_map(char::to_lowercase);
    lower.map(|letter| if letter == 'ς' { 'σ' } else { letter }).collect()
}

/// A line as a terminal shows it, without the sequences that set colors.
#[must_use]
pub fn without_colors(text: &str) -> Cow<'_, str> {
    let Some((before, rest)) = text.split_once('\u{1b}') else {
        return text.into();
    };

    let mut visible = before.to_owned();
    for sequence in rest.split('\u{1b}') {
        let is_parameter = |letter: char| letter.is_ascii_digit() || matches!(letter, ';' | ':');
        let after_parameters = sequence
            .strip_prefix('[')
            .map(|rest| rest.trim_start_matches(is_parameter));
        // With a color, grep and GCC also erase the rest of the line, and `tput` resets the character set.
        let after_style = after_parameters.and_then(|rest| rest.strip_prefix(['m', 'K']));
        match after_style.or_else(|| sequence.strip_prefix("(B")) {
            Some(after_color) => visible += after_color,
            None => visible.extend(["\u{1b}", sequence]),
        }
    }
    visible.into()
}

fn cost(line: &FoundLine) -> usize {
    line.text.len() + LINE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(found: &FoundLines) -> Vec<i64> {
        found.lines.iter().map(|line| line.time).collect()
    }

    #[test]
    fn a_search_finds_a_text_within_a_time() {
        for (grep, ignore_case, tail, expected) in [
            ("", false, None, &[2, 3, 4][..]),
            ("Ärger", false, None, &[2]),
            ("äRGER", true, None, &[2, 4]),
            ("a.b", false, None, &[3]),
            ("", false, Some(2), &[3, 4]),
        ] {
            let mut matches = Matches::new(LogSearch {
                since: 2,
                until: Some(4),
                grep: grep.to_owned(),
                ignore_case,
                tail,
                projects: String::new(),
            });
            for (time, text) in [(4, "ÄRGER aab"), (1, "Ärger"), (3, "a.b"), (2, "Ärger\n"), (5, "Ärger")] {
                matches.offer("web", false, text, || time);
            }

            let found = matches.finish();
            assert_eq!((&times(&found)[..], found.truncated_until), (expected, None), "{grep}");
        }
    }

    #[test]
    fn what_a_terminal_shows_is_found() {
        for (line, grep, ignore_case, is_found) in [
            ("\u{1b}[36;1mstatus=\u{1b}[m500", "status=500", false, true),
            ("\u{1b}[36mstatus", "36m", false, false),
            ("a\u{1b}[2Jb", "ab", false, false),
            ("\u{1b}[01;31m\u{1b}[Ka\u{1b}(B\u{1b}[mb", "ab", false, true),
            ("ΟΔΟΣ", "οδος", true, true),
            ("ΟΔΟΣΤΡΩΜΑ", "ΟΔΟΣ", true, true),
        ] {
            let mut matches = Matches::new(LogSearch {
                grep: grep.to_owned(),
                ignore_case,
                ..LogSearch::default()
            });
            matches.offer("web", false, line, || 1);
            assert_eq!(matches.finish().lines.len(), usize::from(is_found), "{line:?}");
        }
    }

    #[test]
    fn too_many_matches_leave_the_newest_without_holes() {
        let mut noisy = Matches::new(LogSearch::default());
        let text = "x".repeat((1 << 20) - LINE_OVERHEAD_BYTES);
        (1..=30).for_each(|time| noisy.offer("web", false, &text, || time));
        let noisy = noisy.finish();
        assert_eq!(times(&noisy), Vec::from_iter(23..=30));

        let mut quiet = Matches::new(LogSearch::default());
        quiet.offer("db", false, "early", || 5);
        let mut all = Matches::new(LogSearch::default());
        all.merge("a", quiet.finish());
        all.merge("b", noisy);

        let all = all.finish();
        assert_eq!((times(&all), all.truncated_until), (Vec::from_iter(23..=30), Some(22)));
    }
}
