//! Compares and checks messages for people, whose layout depends on the length of names and paths.

/// The longest line of a message, unless it has an address, a path or a word that fits no line.
const MAX_LINE_CHARS: usize = 120;

/// A longer word may leave no place to break its line.
const MAX_WORD_CHARS: usize = 70;

/// The text on one line, without backticks, and without the flags with which a client completes an advised command.
#[must_use]
pub fn without_targets(text: &str) -> String {
    let text = text.replace('`', "");
    let (mut words, mut kept) = (text.split_whitespace(), Vec::<&str>::new());
    while let Some(word) = words.next() {
        match (kept.last().copied(), word) {
            (Some("berth"), "-H" | "--context")
            | (Some("compose"), "-p" | "-f" | "--env-file" | "--profile" | "--project-directory") => {
                words.next();
            }
            _ => kept.push(word),
        }
    }
    kept.join(" ")
}

/// Whether `text` has `fragment`, as it is or with the layout undone. A fragment may omit the flags of a command.
#[must_use]
pub fn mentions(text: &str, fragment: &str) -> bool {
    let folded = || Vec::from_iter(text.split_whitespace()).join(" ").replace('`', "");
    text.contains(fragment) || folded().contains(fragment) || without_targets(text).contains(fragment)
}

/// Asserts that the `berth: ` messages in `stderr` are laid out.
pub(crate) fn assert_laid_out(stderr: &str) {
    let mut is_message = false;
    for line in stderr.lines() {
        is_message = line.starts_with("berth: ") || is_message && line.starts_with("  ");
        let is_unbreakable = |word: &str| {
            let has_port = word
                .rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            word.contains('/') || has_port || word.chars().count() > MAX_WORD_CHARS
        };
        assert!(
            !is_message || line.chars().count() <= MAX_LINE_CHARS || line.split(' ').any(is_unbreakable),
            "this line of a message is too long: {line}"
        );
    }
}
