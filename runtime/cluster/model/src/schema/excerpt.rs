//! Bounds the explanations in documents. They quote users' texts, and a write that the store refuses would be repeated
//! for ever.

use berth_wire::message::Message;

/// What an explanation quotes of one constraint, path or error. The middle of a longer one is left out.
pub(crate) const MAX_QUOTE_BYTES: usize = 1 << 10;
/// The same for a whole explanation.
pub(crate) const MAX_REASON_BYTES: usize = 4 << 10;
/// What the tasks or explanations of one transaction may take. Escaped once more, that fits the store's 1.5 MiB.
pub(crate) const MAX_BATCH_BYTES: usize = 512 << 10;

const ELLIPSIS: char = '…';

/// At least the character's size in a JSON string.
fn json_bytes(one: char) -> usize {
    match one {
        '"' | '\\' => 2,
        _ if one < ' ' => 6,
        _ => one.len_utf8(),
    }
}

/// At least the text's size in a document.
pub(crate) fn stored_bytes(text: &str) -> usize {
    text.chars().map(json_bytes).sum()
}

/// The length of the first characters that a document holds in `limit` bytes.
fn fitting_len(characters: impl Iterator<Item = char>, limit: usize) -> usize {
    let mut used = 0;
    let fitting = characters.take_while(|one| {
        used += json_bytes(*one);
        used <= limit
    });
    fitting.map(char::len_utf8).sum()
}

/// The text, without its middle if it would take more than `limit` bytes of a document. Its ends stay, since programs
/// match them and the advice comes last.
pub(crate) fn excerpt(text: String, limit: usize) -> String {
    if stored_bytes(&text) <= limit {
        return text;
    }
    let half = limit.saturating_sub(ELLIPSIS.len_utf8()) / 2;
    let head = fitting_len(text.chars(), half);
    let tail = fitting_len(text.chars().rev(), half);
    format!("{}{ELLIPSIS}{}", &text[..head], &text[text.len() - tail..])
}

/// Like [`excerpt`], with those of the message's remedies that the text still advises.
pub(crate) fn excerpt_message(message: Message, limit: usize) -> Message {
    let remedies = message.remedies().to_vec();
    let mut shortened = Message::from(excerpt(message.into_text(), limit));
    shortened.add_remedies(&remedies);
    shortened
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_fits_whatever_the_text_holds() {
        assert_eq!(excerpt("123456789".to_owned(), 9), "123456789");
        assert_eq!(excerpt("0123456789".to_owned(), 9), "012…789");
        for one in ["a", "ü", "\"", "\\", "\u{1}", "\n", "😀"] {
            let short = excerpt(one.repeat(1000), 100);
            assert!(serde_json::to_string(&short).unwrap().len() <= 102, "{one:?}");
            assert_eq!(excerpt(short.clone(), 100), short);
        }
    }
}
