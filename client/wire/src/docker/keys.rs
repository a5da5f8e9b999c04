//! Detach key sequences, which leave an attached terminal without stopping its process. Both client and
//! engine scan for them.

/// The default sequence: ctrl-p, ctrl-q.
const DEFAULT_DETACH_KEYS: [u8; 2] = [16, 17];

/// Maximum number of keys in a detach sequence.
const MAX_KEYS: usize = 64;

/// An invalid detach key specification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachKeysError(String);

impl std::fmt::Display for DetachKeysError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Invalid detach keys ({}) provided", self.0)
    }
}

impl std::error::Error for DetachKeysError {}

/// Detects the detach sequence in a client's input.
#[derive(Debug, Clone)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// How many keys of the detach sequence have been typed so far. They are forwarded to the container only
    /// if the rest of the sequence does not follow.
    typed: usize,
}

impl DetachKeys {
    /// Parses a list such as `ctrl-p,ctrl-q` or `a,b`. An empty string selects the default.
    ///
    /// # Errors
    /// If the string is not a valid key list.
    pub fn parse(text: &str) -> Result<Self, DetachKeysError> {
        let invalid = || DetachKeysError(text.to_owned());
        let keys = match text {
            "" => DEFAULT_DETACH_KEYS.to_vec(),
            list => list
                .split(',')
                .map(parse_key)
                .collect::<Option<Vec<u8>>>()
                .ok_or_else(invalid)?,
        };
        if keys.len() > MAX_KEYS {
            return Err(invalid());
        }
        Ok(Self { keys, typed: 0 })
    }

    /// Scans input and appends the bytes to forward to `out`. Returns true once the detach sequence is
    /// complete, ignoring any later input.
    pub fn take(&mut self, input: &[u8], out: &mut Vec<u8>) -> bool {
        for byte in input {
            if *byte != self.keys[self.typed] {
                out.extend_from_slice(&self.keys[..self.typed]);
                self.typed = 0;
            }
            if *byte == self.keys[self.typed] {
                self.typed += 1;
                if self.typed == self.keys.len() {
                    return true;
                }
            } else {
                out.push(*byte);
            }
        }
        false
    }
}

/// Parses one detach key into its byte: a single character, or `ctrl-` with a letter or one of `@[\]^_`.
fn parse_key(text: &str) -> Option<u8> {
    match (text.strip_prefix("ctrl-"), text.as_bytes()) {
        (Some(rest), _) => match rest.as_bytes() {
            [letter @ (b'a'..=b'z')] => Some(letter - b'a' + 1),
            [b'@'] => Some(0),
            [sign @ b'['..=b'_'] => Some(sign - b'@'),
            _ => None,
        },
        (None, [byte]) => Some(*byte),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan_input(keys: &str, input: &[&str]) -> (String, bool) {
        let mut keys = DetachKeys::parse(keys).expect("keys");
        let mut out = Vec::new();
        let found = input.iter().any(|chunk| keys.take(chunk.as_bytes(), &mut out));
        (String::from_utf8(out).expect("text"), found)
    }

    #[test]
    fn detects_sequence_and_forwards_other_input() {
        for (keys, input, out, found) in [
            ("", vec!["a\x10\x11b"], "a", true),
            ("", vec!["a\x10", "\x11"], "a", true),
            ("", vec!["\x10\x10\x11"], "\x10", true),
            ("", vec!["\x10x\x11"], "\x10x\x11", false),
            ("", vec!["\x11\x10"], "\x11", false),
            ("ctrl-a", vec!["x\x01"], "x", true),
            ("a,b", vec!["aab"], "a", true),
            ("ctrl-@,ctrl-_", vec!["\0\x1f"], "", true),
        ] {
            assert_eq!(scan_input(keys, &input), (out.to_owned(), found), "{keys:?} {input:?}");
        }
    }

    #[test]
    fn invalid_keys_are_rejected() {
        for text in ["ctrl-", "ctrl-A", "ctrl-aa", "ab", ",", "a,,b"] {
            let error = DetachKeys::parse(text).expect_err(text);
            assert!(error.to_string().contains("detach keys"), "{error}");
        }
        DetachKeys::parse(&["a"; MAX_KEYS + 1].join(",")).expect_err("too many");
    }
}
