//! A failure as text: answers, records and logs keep no more of it.

use std::error::Error;
use std::io;
use std::sync::OnceLock;

/// Says what is missing on a disk that is full though it has space.
static DISK_FULL_HOOK: OnceLock<fn() -> Option<String>> = OnceLock::new();

/// Words of the kernel, and of ours, for a full disk.
const DISK_FULL_MESSAGES: [&str; 3] = [
    "o space left on device",
    "no room on the disk",
    "the disk is full",
];

/// From now on [`explained`] asks this function.
pub fn explain_full_disks(hook: fn() -> Option<String>) {
    // Who asked first is asked.
    let _ = DISK_FULL_HOOK.set(hook);
}

/// The text of a failure for people. One that tells of a full disk also says what is missing there, if that is not space.
#[must_use]
pub fn explained(text: String) -> String {
    let is_full = DISK_FULL_MESSAGES.iter().any(|message| text.contains(message));
    match DISK_FULL_HOOK
        .get()
        .filter(|_| is_full)
        .and_then(|explanation| explanation())
    {
        Some(explanation) if !text.contains(&explanation) => format!("{text}: {explanation}"),
        Some(_) | None => text,
    }
}

/// An error with all its causes in one line. The kernel's are in small letters and without their numbers, as the others are.
#[must_use]
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut texts = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        let kernel = error.downcast_ref().map(os_error_message);
        texts.push(kernel.unwrap_or_else(|| error.to_string()));
        next = error.source();
    }
    explained(texts.join(": "))
}

fn os_error_message(error: &io::Error) -> String {
    let text = error.to_string();
    let Some(number) = error.raw_os_error() else {
        return text;
    };
    let plain = text
        .strip_suffix(&format!(" (os error {number})"))
        .unwrap_or(&text);
    let mut chars = plain.chars();
    let first = chars.next().map(|c| c.to_ascii_lowercase());
    first.into_iter().chain(chars).collect()
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::{fmt, io};

    use super::{chain, explain_full_disks, explained};

    #[derive(Debug)]
    struct Outer(io::Error);

    impl fmt::Display for Outer {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("the log cannot grow")
        }
    }

    impl Error for Outer {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn error_chain_normalizes_os_errors() {
        let full = || io::Error::from_raw_os_error(28);
        assert_eq!(chain(&full()), "no space left on device");
        assert_eq!(
            chain(&Outer(full())),
            "the log cannot grow: no space left on device"
        );
        let own = io::Error::other("Berth's own");
        assert_eq!(chain(&Outer(own)), "the log cannot grow: Berth's own");
        // Of a disk that has space people hear what it lacks, once.
        explain_full_disks(|| Some("no free inodes".to_owned()));
        let message = chain(&full());
        assert_eq!(message, "no space left on device: no free inodes");
        assert_eq!(explained(message.clone()), message);
        assert_eq!(explained("no such file".to_owned()), "no such file");
    }
}
