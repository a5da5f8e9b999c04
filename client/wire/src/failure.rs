//! A failure as text: answers, records and logs keep no more of it.

use std::error::Error;
use std::io;
use std::sync::OnceLock;

/// Says what is missing on a disk that is full though it has space.
static LACKING: OnceLock<fn() -> Option<String>> = OnceLock::new();

/// Words of the kernel, and of ours, for a full disk.
const FULL: [&str; 3] = [
    "o space left on device",
    "no room on the disk",
    "the disk is full",
];

/// From now on [`explained`] asks this function.
pub fn explain_full_disks(lacking: fn() -> Option<String>) {
    // Who asked first is asked.
    let _ = LACKING.set(lacking);
}

/// The text of a failure for people. One that tells of a full disk also says what is missing there, if that is not space.
#[must_use]
pub fn explained(text: String) -> String {
    let is_full = FULL.iter().any(|words| text.contains(words));
    match LACKING.get().filter(|_| is_full).and_then(|lacking| lacking()) {
        Some(lacking) if !text.contains(&lacking) => format!("{text}: {lacking}"),
        Some(_) | None => text,
    }
}

/// An error with all its causes in one line. The kernel's are in small letters and without their numbers, as the others are.
#[must_use]
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut texts = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        let kernel = error.downcast_ref().map(kernel_words);
        texts.push(kernel.unwrap_or_else(|| error.to_string()));
        next = error.source();
    }
    explained(texts.join(": "))
}

fn kernel_words(error: &io::Error) -> String {
    let text = error.to_string();
    let Some(number) = error.raw_os_error() else {
        return text;
    };
    let plain = text
        .strip_suffix(&format!(" (os error {number})"))
        .unwrap_or(&text);
    let mut letters = plain.chars();
    let first = letters.next().map(|letter| letter.to_ascii_lowercase());
    first.into_iter().chain(letters).collect()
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
    fn causes_follow_in_the_words_of_the_house() {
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
        let said = chain(&full());
        assert_eq!(said, "no space left on device: no free inodes");
        assert_eq!(explained(said.clone()), said);
        assert_eq!(explained("no such file".to_owned()), "no such file");
    }
}
