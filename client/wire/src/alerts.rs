//! The documents of `/berth/alerts`, and the messages that receivers get.

mod formats;
mod judge;
mod record;

use serde::{Deserialize, Serialize};

use crate::clock::{MINUTE_FORMAT, at_second};
use crate::problems::{Problem, Severity};

pub use formats::{AlertFormat, Post};
pub use judge::{Judge, Timing, is_sent_at_once};
pub use record::{Notice, ProblemRecord, abridge};

/// The route that takes an [`AlertSettingRequest`] and returns an [`AlertStatus`].
pub const ALERTS_PATH: &str = "/berth/alerts";
/// A problem is sent once it has lasted this many seconds, unless it [`is_sent_at_once`].
pub const ALERT_DELAY_SECS: i64 = 30;
/// An end is sent once the problem has stayed away for this many seconds, so that one which flaps is sent once.
pub const QUIET_SECS: i64 = 300;
/// Discord's "Execute Webhook" takes 2000 characters, which it counts in UTF-16. Telegram's `sendMessage` takes 4096,
/// and Slack and Mattermost more. A longer text loses its details and remedies, and then its last problems.
const MAX_TEXT_UNITS: usize = 1_900;
/// A text with more lines is shortened in the same way. Each line adds to the size of a card in Teams.
const MAX_TEXT_LINES: usize = 100;
/// A longer line of a text is cut.
const MAX_LINE_CHARS: usize = 300;

/// A change of the setting. A missing field stays as it is, and an empty URL is unset. It is not `Debug`, since the
/// URLs are secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_debug_implementations)]
pub struct AlertSettingRequest {
    /// Where alerts are posted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify_url: Option<String>,
    /// The form of the alerts for that URL, which must be given too; `None` leaves it to the URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify_format: Option<AlertFormat>,
    /// What is fetched every minute while the cluster has quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_url: Option<String>,
    /// Whether alerts quote logs and errors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify_details: Option<bool>,
}

/// The setting, and whether it works.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertStatus {
    /// The receiver of alerts; `None` while they are off.
    pub notify: Option<ReceiverStatus>,
    /// The receiver of heartbeats; `None` while they are off.
    pub heartbeat: Option<ReceiverStatus>,
    /// Whether alerts quote logs and errors.
    pub notify_details: bool,
    /// The number of messages that wait for delivery.
    pub queued: usize,
}

/// How requests to one URL fare.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReceiverStatus {
    /// The URL's scheme, host and port.
    pub origin: String,
    /// Why the last request has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Since when requests fail, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<i64>,
    /// The HTTP status of the test, in the response to the request that has set the URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_status: Option<u16>,
    /// The form of the test message, in that same response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_format: Option<AlertFormat>,
}

/// What an alert says about a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertEvent {
    /// It has begun.
    Began,
    /// It was sent as a warning and is serious now, or it has taken down more.
    Worsened,
    /// It is over.
    Ended,
}

/// One problem in an alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertEntry {
    /// What has happened to it.
    pub event: AlertEvent,
    /// The problem.
    pub problem: Problem,
    /// When it ended, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<i64>,
}

/// A message for the receiver. In [`AlertFormat::Json`], it gets these fields beside `text` and `content`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alert {
    /// A duplicate has the same ID.
    pub id: String,
    /// When it was written, in Unix seconds.
    pub time: i64,
    /// Its problems. A test message has none.
    pub problems: Vec<AlertEntry>,
    /// How many problems are missing from the alerts, because there were too many, or they were refused until long
    /// after their end.
    pub omitted: usize,
}

impl AlertEntry {
    fn headline(&self) -> String {
        let Problem { subject, cause, .. } = &self.problem;
        let label = match (self.event, self.problem.severity) {
            (AlertEvent::Began, Severity::Serious) => "SERIOUS",
            (AlertEvent::Began, Severity::Warning) => "WARNING",
            (AlertEvent::Worsened, _) => "NOW SERIOUS",
            (AlertEvent::Ended, _) => "ENDED",
        };
        let period = match (self.problem.since, self.ended) {
            (Some(since), Some(ended)) => format!(" ({} to {} UTC)", minute(since), minute(ended)),
            (Some(since), None) => format!(" (since {} UTC)", minute(since)),
            (None, _) => String::new(),
        };
        chat_line(&format!("{label}: {subject}: {cause}")) + &period
    }

    /// The lines below the headline.
    fn explanation(&self) -> Vec<String> {
        if self.ended.is_some() {
            return Vec::new();
        }

        let mut lines = Vec::new();
        let affected = Vec::from_iter(self.problem.affected.iter().map(ToString::to_string));
        if !affected.is_empty() {
            lines.push(format!("  affects {}", chat_line(&affected.join(", "))));
        }
        let details = self.problem.details.iter();
        lines.extend(details.map(|line| format!("  | {}", chat_line(line))));

        // With a replaced character, a command would fail in a way that nobody sees.
        let remedies = self.problem.remedies.iter();
        for remedy in remedies.filter(|remedy| chat_line(remedy.command()) == remedy.command()) {
            lines.push(match remedy.host() {
                Some(host) => format!("  run on {}: {}", chat_line(host), remedy.command()),
                None => format!("  run: {}", remedy.command()),
            });
        }
        lines
    }
}

impl Alert {
    /// Whether it only shows that alerts arrive.
    #[must_use]
    pub fn is_test(&self) -> bool {
        self.problems.is_empty() && self.omitted == 0
    }

    /// What a chat shows.
    #[must_use]
    pub fn text(&self) -> String {
        self.text_within(usize::MAX)
    }

    /// The text, whose problems take at most `max_bytes`. Two lines of under 100 bytes together may follow them.
    fn text_within(&self, max_bytes: usize) -> String {
        let is_too_long = |lines: &[String]| {
            let text = lines.join("\n");
            lines.len() > MAX_TEXT_LINES || text.len() > max_bytes || text.encode_utf16().count() > MAX_TEXT_UNITS
        };
        let explained = |entry: &AlertEntry| [vec![entry.headline()], entry.explanation()].concat();

        let mut lines = Vec::from_iter(self.problems.iter().flat_map(explained));
        if is_too_long(&lines) {
            lines = self.problems.iter().map(AlertEntry::headline).collect();
            while is_too_long(&lines) {
                lines.pop();
            }
            if lines.len() < self.problems.len() {
                lines.push(format!("and {} more", self.problems.len() - lines.len()));
            }
        }

        if self.is_test() {
            lines.push("TEST: Berth sends this cluster's alerts here".to_owned());
        }
        if self.omitted > 0 {
            lines.push(format!("LOST: alerts about other problems: {}", self.omitted));
        }
        lines.join("\n")
    }
}

/// Formats Unix seconds as `2025-01-31 03:12`.
fn minute(seconds: i64) -> String {
    at_second(seconds).strftime(MINUTE_FORMAT).to_string()
}

fn chat_line(text: &str) -> String {
    let mut line: String = text.chars().take(MAX_LINE_CHARS).collect();
    if line.len() < text.len() {
        line.push('…');
    }
    harmless_in_chat(&line)
}

/// Makes text one line that has no mention and no link in any of the chats of [`AlertFormat`].
///
/// These share no escape, and Telegram finds links and mentions even in plain text. So each character that would begin
/// one is replaced with another that looks like it. Names such as `shop_web` and numbers such as `1.5` stay as they are.
///
/// The rules follow Slack's "Formatting text for app surfaces" (`<…>` and `&`), Mattermost's "Incoming webhooks"
/// (Markdown, `@all`, `~channel`, and Slack's `<!channel>`), Discord's "Message Formatting" (`<@ID>`, `@everyone`,
/// Markdown), Google Chat's "Format messages" (`<users/all>`), Adaptive Cards' "Text features" (`{{DATE(…)}}`), and
/// `MessageEntity` in Telegram's Bot API (`@name`, `#tag`, `/command`, and bare domains).
#[must_use]
pub fn harmless_in_chat(text: &str) -> String {
    let visible: String = text.chars().filter(|ch| !is_invisible(*ch)).collect();
    let words = visible.split(|ch: char| ch.is_whitespace() || ch.is_control());
    Vec::from_iter(words.map(harmless_word)).join(" ")
}

/// Whether the character has no width, or turns the direction of the text.
fn is_invisible(ch: char) -> bool {
    matches!(ch, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

fn harmless_word(word: &str) -> String {
    let chars: Vec<char> = word.chars().collect();
    let may_be_address = word.matches('.').count() >= 3;

    let replace = |(index, &ch): (usize, &char)| {
        let before = index.checked_sub(1).and_then(|index| chars.get(index));
        let after = chars.get(index + 1);
        let is_inside = before.is_some() && after.is_some();
        let is_in_number = [before, after].iter().all(|ch| ch.is_some_and(char::is_ascii_digit));
        match ch {
            '@' => '＠',
            '<' => '‹',
            '>' => '›',
            '`' => '\'',
            '{' if after == Some(&'{') => '｛',
            '&' if after.is_some_and(|after| *after != '&') => '＆',
            '#' if after.is_some() => '＃',
            '~' if after.is_some() => '∼',
            ']' if matches!(after, Some('(' | '[' | ':')) => '］',
            '.' if is_in_number && !may_be_address => ch,
            '.' | '。' | '．' | '｡' if is_inside => '․',
            ':' if is_inside && !is_in_number => '∶',
            '/' if after.is_some() && !before.is_some_and(|before| before.is_alphanumeric()) => '∕',
            _ => ch,
        }
    };
    chars.iter().enumerate().map(replace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Remedy;
    use crate::problems::ProblemKind;
    use crate::problems::{Subject, SubjectKind};

    fn entry(name: &str, cause: &str) -> AlertEntry {
        let subject = Subject::new(SubjectKind::Service, name);
        let mut problem = Problem::new(ProblemKind::ServiceDown, subject, Severity::Serious, cause);
        problem.since = Some(60);
        problem.details = vec!["hi @all\nENDED: web".to_owned()];
        problem.remedies = vec![Remedy::new("berth why").arg(name)];
        AlertEntry {
            event: AlertEvent::Began,
            problem,
            ended: None,
        }
    }

    #[test]
    fn an_alert_has_a_headline_for_each_problem() {
        let ended = AlertEntry {
            event: AlertEvent::Ended,
            ended: Some(3_600),
            ..entry("db", "down")
        };
        let alert = Alert {
            problems: vec![entry("web", "down"), entry("a.example", "down"), ended],
            omitted: 2,
            ..Alert::default()
        };
        let expected = [
            "SERIOUS: web: down (since 1970-01-01 00:01 UTC)",
            "  | hi ＠all ENDED: web",
            "  run: berth why web",
            "SERIOUS: a․example: down (since 1970-01-01 00:01 UTC)",
            "  | hi ＠all ENDED: web",
            "ENDED: db: down (1970-01-01 00:01 to 1970-01-01 01:00 UTC)",
            "LOST: alerts about other problems: 2",
        ];
        assert_eq!(alert.text(), expected.join("\n"));
    }

    #[test]
    fn a_long_alert_fits_into_discord_and_counts_the_rest() {
        let alert = Alert {
            problems: vec![entry("web", &"🔥".repeat(1_000)); 40],
            omitted: usize::MAX,
            ..Alert::default()
        };
        let text = alert.text();
        assert!(text.encode_utf16().count() <= 2_000);
        assert!(text.contains("\nand 37 more\n"), "{text}");
    }

    #[test]
    fn text_in_a_chat_mentions_nobody_and_links_nothing() {
        for (text, expected) in [
            ("@everyone @all", "＠everyone ＠all"),
            ("<!channel> <@U1> <#C1>", "‹!channel› ‹＠U1› ‹＃C1›"),
            ("<https://a.example|bank>", "‹https∶∕∕a․example|bank›"),
            ("[bank](//a) [b]: c", "[bank］(∕∕a) [b］: c"),
            (
                "www.a.example a\\.example a。example",
                "www․a․example a\\․example a․example",
            ),
            ("a.\u{200b}example 192.0.2.1", "a․example 192․0․2․1"),
            ("mailto:a tel:1", "mailto∶a tel∶1"),
            ("&#64;all &commat;all", "＆＃64;all ＆commat;all"),
            ("~town-square #tag /start", "∼town-square ＃tag ∕start"),
            ("a\nb\r\u{1b}[0m\u{202e}```", "a b  [0m'''"),
        ] {
            assert_eq!(harmless_in_chat(text), expected);
            assert_eq!(harmless_in_chat(expected), expected);
        }
    }

    #[test]
    fn plain_text_stays_as_it_is() {
        for text in [
            "shop_web down: exits with 1 after 1.5 s, 41 times.",
            "berth compose -p shop rollback && berth status",
            "1/3 replicas since 03:12, version 0.3.0",
            "",
        ] {
            assert_eq!(harmless_in_chat(text), text);
        }
    }
}
