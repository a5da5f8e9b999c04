//! Formats errors as strings for responses, stored records and logs.

use std::error::Error;
use std::io;
use std::sync::OnceLock;

use crate::message::{Message, MessageError};

/// Hook that explains a disk-full error when the disk still has free space, such as running out of inodes.
static DISK_FULL_HOOK: OnceLock<fn() -> Option<String>> = OnceLock::new();

/// Substrings of the kernel's and Berth's disk-full messages.
const DISK_FULL_MESSAGES: [&str; 3] = ["o space left on device", "not enough disk space", "the disk is full"];

/// How a message begins if an image would take the space that is reserved for containers.
#[doc(hidden)]
pub const IMAGE_DISK_FULL: &str = "less than 1 GiB is free on the image disk";

/// Hook that returns the name under which this process has joined a cluster.
static HOST_NAME_HOOK: OnceLock<fn() -> String> = OnceLock::new();

/// Installs the hook that [`with_full_host`] calls, unless there is one.
#[doc(hidden)]
pub fn name_full_hosts(hook: fn() -> String) {
    HOST_NAME_HOOK.get_or_init(|| hook);
}

/// Begins an engine's own disk-full error with its host's name, since a client of the cluster socket does not know which
/// host has served it. Any other text stays as it is, and so does that of a host without a name.
#[doc(hidden)]
#[must_use]
pub fn with_full_host(text: String) -> String {
    if !is_disk_full(&text) && !text.contains(IMAGE_DISK_FULL) {
        return text;
    }
    let Some(name) = HOST_NAME_HOOK.get().map(|hook| hook()) else {
        return text;
    };

    // A build's error has the name already if it comes from the copy of its base image.
    let host = format!("host {name:?}: ");
    if text.contains(&host) { text } else { host + &text }
}

fn is_disk_full(text: &str) -> bool {
    DISK_FULL_MESSAGES.iter().any(|message| text.contains(message))
}

/// Installs the hook that [`explained`] calls for disk-full errors.
pub fn explain_full_disks(hook: fn() -> Option<String>) {
    // Ignore the error: if a hook is already installed, keep that one.
    let _ = DISK_FULL_HOOK.set(hook);
}

/// Appends the actual cause to a disk-full error message if it is something other than free space.
#[must_use]
pub fn explained(text: String) -> String {
    match DISK_FULL_HOOK
        .get()
        .filter(|_| is_disk_full(&text))
        .and_then(|explanation| explanation())
    {
        Some(explanation) if !text.contains(&explanation) => format!("{text}: {explanation}"),
        Some(_) | None => text,
    }
}

/// Formats an error and all its sources on one line. OS errors are lowercased and lose their errno, to match
/// other messages.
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

/// Like [`chain`], with the cause and the remedies of each [`MessageError`] among the errors.
///
/// A chain that may hold the error of a request needs `berth_sdk::error_message`, which knows those too.
#[must_use]
pub fn message(error: &(dyn Error + 'static)) -> Message {
    let mut message = Message::default();
    for error in std::iter::successors(Some(error), |error| (*error).source()) {
        // The sources of an `io::Error` begin after the error that it wraps.
        let wrapped = error.downcast_ref().and_then(io::Error::get_ref);
        if let Some(MessageError(inner)) = wrapped.map_or(error.downcast_ref(), |wrapped| wrapped.downcast_ref()) {
            message.adopt(inner);
        }
    }
    message.with_text(chain(error))
}

fn os_error_message(error: &io::Error) -> String {
    let text = error.to_string();
    let Some(number) = error.raw_os_error() else {
        return text;
    };
    let plain = text.strip_suffix(&format!(" (os error {number})")).unwrap_or(&text);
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
    struct WrappedIoError(io::Error);

    impl fmt::Display for WrappedIoError {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("the log cannot grow")
        }
    }

    impl Error for WrappedIoError {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn error_chain_normalizes_os_errors() {
        let full = || io::Error::from_raw_os_error(28);
        assert_eq!(chain(&full()), "no space left on device");
        assert_eq!(
            chain(&WrappedIoError(full())),
            "the log cannot grow: no space left on device"
        );
        let own = io::Error::other("Berth's own");
        assert_eq!(chain(&WrappedIoError(own)), "the log cannot grow: Berth's own");
        // The explanation for a disk-full error is appended only once.
        explain_full_disks(|| Some("no free inodes".to_owned()));
        let message = chain(&full());
        assert_eq!(message, "no space left on device: no free inodes");
        assert_eq!(explained(message.clone()), message);
        assert_eq!(explained("no such file".to_owned()), "no such file");
    }
}
