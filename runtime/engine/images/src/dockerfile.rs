//! Dockerfile parser: instructions with their line numbers, flags and heredocs. It does no I/O and leaves
//! interpretation to the builder.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod here_document;
mod lines;

use std::fmt;
use std::str::FromStr;

use berth_wire::text::decode_lossy;

use crate::changes::shell_split;

pub use here_document::HereDocument;
use here_document::read_heredocs;
use lines::{Lines, parse_directives};

/// A Dockerfile parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("dockerfile parse error on line {line}: {reason}")]
pub struct DockerfileError {
    /// The 1-based line number.
    pub line: usize,
    /// The error message.
    pub reason: String,
}

/// A parsed Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dockerfile {
    /// The value of the `# syntax=` directive.
    pub syntax: Option<String>,
    /// The escape and line continuation character.
    pub escape: char,
    /// The instructions, in order. Never empty.
    pub instructions: Vec<Instruction>,
}

/// A Dockerfile instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instruction {
    /// The 1-based number of the instruction's first line.
    pub line: usize,
    /// The keyword, such as `RUN`.
    pub keyword: Keyword,
    /// Leading `--name=value` flags. The value is `None` for a bare `--name`.
    pub flags: Vec<(String, Option<String>)>,
    /// The text after the flags, with continuation lines joined.
    pub arguments: String,
    /// The heredocs introduced by `<<NAME`.
    pub heredocs: Vec<HereDocument>,
}

macro_rules! keywords {
    ($($name:ident = $text:literal,)*) => {
        /// Dockerfile instruction keywords.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs, reason = "they are those of the Dockerfile reference")]
        pub enum Keyword { $($name,)* }

        impl Keyword {
            /// The keyword in upper case.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }

        impl FromStr for Keyword {
            type Err = ();

            fn from_str(text: &str) -> Result<Self, ()> {
                $(if text.eq_ignore_ascii_case($text) { return Ok(Self::$name); })*
                Err(())
            }
        }
    };
}

keywords! {
    Add = "ADD",
    Arg = "ARG",
    Cmd = "CMD",
    Copy = "COPY",
    Entrypoint = "ENTRYPOINT",
    Env = "ENV",
    Expose = "EXPOSE",
    From = "FROM",
    Healthcheck = "HEALTHCHECK",
    Label = "LABEL",
    Maintainer = "MAINTAINER",
    OnBuild = "ONBUILD",
    Run = "RUN",
    Shell = "SHELL",
    StopSignal = "STOPSIGNAL",
    User = "USER",
    Volume = "VOLUME",
    Workdir = "WORKDIR",
}

impl fmt::Display for Keyword {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl Keyword {
    /// Whether the instruction accepts flags.
    fn takes_flags(self) -> bool {
        matches!(
            self,
            Self::Add | Self::Copy | Self::From | Self::Healthcheck | Self::Run
        )
    }

    /// Whether the instruction accepts heredocs.
    fn accepts_heredocs(self) -> bool {
        matches!(self, Self::Add | Self::Copy | Self::Run)
    }
}

impl fmt::Display for Instruction {
    /// Formats the instruction in Dockerfile syntax, on one line.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.keyword.fmt(formatter)?;
        for (name, value) in &self.flags {
            write!(formatter, " --{name}")?;
            if let Some(value) = value {
                write!(formatter, "={value}")?;
            }
        }
        write!(formatter, " {}", self.arguments)
    }
}

impl Instruction {
    /// The arguments, if they are a JSON array.
    #[must_use]
    pub fn json_arguments(&self) -> Option<Vec<String>> {
        parse_json_string_array(&self.arguments)
    }

    /// The value of the instruction's `--name` flag: empty if the flag has no value, `None` if it is absent.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<&str> {
        let mut flags = self.flags.iter();
        let (_, value) = flags.find(|(flag, _)| flag == name)?;
        Some(value.as_deref().unwrap_or_default())
    }
}

/// Parses a JSON string array (exec form). Trailing text is ignored, since comments are common there.
pub(crate) fn parse_json_string_array(text: &str) -> Option<Vec<String>> {
    parse_json_array(text)
}

fn parse_json_array<T: serde::de::DeserializeOwned>(text: &str) -> Option<Vec<T>> {
    let text = text.trim();
    if !text.starts_with('[') {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    values.next()?.ok()
}

/// Dockerfile instruction flags that require a value, as in `--chown=user`.
const FLAGS_REQUIRING_VALUE: [&str; 9] = [
    "checksum", "chmod", "chown", "exclude", "from", "mount", "network", "platform", "security",
];

/// Flags that may appear more than once on a Dockerfile instruction.
const REPEATABLE_FLAGS: [&str; 2] = ["exclude", "mount"];

/// Returns an error message if a flag lacks its value or is a duplicate.
fn flag_error(name: &str, value: Option<&str>, previous: &[(String, Option<String>)]) -> Option<String> {
    if value.is_none() && FLAGS_REQUIRING_VALUE.contains(&name) {
        return Some(format!("missing a value on flag: {name}"));
    }
    let is_duplicate = !REPEATABLE_FLAGS.contains(&name) && previous.iter().any(|(earlier, _)| earlier == name);
    is_duplicate.then(|| format!("duplicate flag specified: {name}"))
}

/// Returns an error message for a JSON array with non-string elements, or a blank `ARG` name.
fn arguments_error(keyword: Keyword, text: &str, escape: char) -> Option<&'static str> {
    let takes_lists = [Keyword::Add, Keyword::Copy, Keyword::Shell, Keyword::Volume].contains(&keyword)
        || [Keyword::Cmd, Keyword::Entrypoint, Keyword::Run].contains(&keyword);
    if takes_lists
        && parse_json_string_array(text).is_none()
        && parse_json_array::<serde::de::IgnoredAny>(text).is_some()
    {
        return Some("when using JSON array syntax, arrays must be comprised of strings only");
    }
    let has_no_name = || {
        let args = shell_split(text, &[], escape).unwrap_or_default();
        args.iter().any(|word| word.starts_with('='))
    };
    (keyword == Keyword::Arg && has_no_name()).then_some("names can not be blank")
}

impl Dockerfile {
    /// Parses a Dockerfile.
    ///
    /// # Errors
    /// On a syntax error, with its line number.
    pub fn parse(text: &str) -> Result<Self, DockerfileError> {
        let directives = parse_directives(text)?;
        let mut lines = Lines::new(text, directives.escape);
        let mut instructions = Vec::new();
        while let Some((line, logical_line)) = lines.next_logical_line() {
            instructions.push(parse_instruction(line, &logical_line, &mut lines, directives.escape)?);
        }
        if instructions.is_empty() {
            return Err(DockerfileError {
                line: 1,
                reason: "file with no instructions".to_owned(),
            });
        }
        Ok(Self {
            syntax: directives.syntax,
            escape: directives.escape,
            instructions,
        })
    }

    /// Decodes and parses a Dockerfile. Undecodable bytes are allowed only in comments and `MAINTAINER`.
    ///
    /// # Errors
    /// On a syntax or encoding error, with its line number.
    pub fn parse_bytes(bytes: &[u8]) -> Result<Self, DockerfileError> {
        let dockerfile = Self::parse(&decode_lossy(bytes))?;
        let undecodable = dockerfile.instructions.iter().find(|instruction| {
            let is_undecodable = |text: &str| text.contains(char::REPLACEMENT_CHARACTER);
            let mut heredocs = instruction.heredocs.iter();
            instruction.keyword != Keyword::Maintainer
                && (is_undecodable(&instruction.arguments) || heredocs.any(|heredoc| is_undecodable(&heredoc.content)))
        });
        match undecodable {
            Some(instruction) => Err(DockerfileError {
                line: instruction.line,
                reason: format!("{} contains invalid UTF-8: save the file as UTF-8", instruction.keyword),
            }),
            None => Ok(dockerfile),
        }
    }

    /// Parses a single instruction and its heredocs, such as an `ONBUILD` trigger.
    ///
    /// # Errors
    /// If the text is not a valid instruction.
    pub fn parse_single_instruction(text: &str) -> Result<Instruction, DockerfileError> {
        let (first, documents) = text.trim().split_once('\n').unwrap_or((text.trim(), ""));
        parse_instruction(1, first, &mut Lines::new(documents, '\\'), '\\')
    }
}

/// Parses the instruction that starts at `line`, and consumes its heredocs from `lines`.
fn parse_instruction(
    line: usize,
    logical_line: &str,
    lines: &mut Lines<'_>,
    escape: char,
) -> Result<Instruction, DockerfileError> {
    let failed = |reason: String| DockerfileError { line, reason };
    let (word, rest) = logical_line
        .split_once(char::is_whitespace)
        .unwrap_or((logical_line, ""));
    let keyword: Keyword = word
        .parse()
        .map_err(|()| failed(format!("unknown instruction: {}", word.to_uppercase())))?;

    let mut rest = rest.trim();
    let mut flags = Vec::new();
    if keyword.takes_flags() {
        flags = take_flags(&mut rest, escape).map_err(|reason| failed(format!("{keyword}: {reason}")))?;
    }

    if rest.is_empty() && keyword != Keyword::Cmd {
        return Err(failed(format!("{keyword} requires at least one argument")));
    }
    if let Some(reason) = arguments_error(keyword, rest, escape) {
        return Err(failed(format!("{keyword}: {reason}")));
    }

    let heredocs = if may_have_heredocs(keyword, rest) {
        read_heredocs(rest, lines, escape).map_err(failed)?
    } else {
        Vec::new()
    };
    Ok(Instruction {
        line,
        keyword,
        flags,
        arguments: rest.to_owned(),
        heredocs,
    })
}

/// Removes the leading `--name=value` flags from `text` and returns them. An error is the reason why one is invalid.
fn take_flags(text: &mut &str, escape: char) -> Result<Vec<(String, Option<String>)>, String> {
    let mut flags = Vec::new();
    while let Some(flag) = text.strip_prefix("--") {
        let (flag, after) = split_flag(flag, escape);
        *text = after;
        // A bare `--` ends the flags.
        if flag.is_empty() {
            break;
        }

        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (flag, None),
        };
        if let Some(reason) = flag_error(&name, value.as_deref(), &flags) {
            return Err(reason);
        }
        flags.push((name, value));
    }
    Ok(flags)
}

/// Whether `<<NAME` starts a heredoc in these arguments. For `ONBUILD`, the trigger decides. A JSON array has none.
fn may_have_heredocs(keyword: Keyword, arguments: &str) -> bool {
    let accepts_heredocs = if keyword == Keyword::OnBuild {
        let trigger = arguments.split_whitespace().next().unwrap_or_default();
        trigger.parse().is_ok_and(Keyword::accepts_heredocs)
    } else {
        keyword.accepts_heredocs()
    };
    accepts_heredocs && parse_json_string_array(arguments).is_none()
}

/// Splits off a flag at the first unquoted whitespace. Returns the unquoted flag and the remaining text.
fn split_flag(text: &str, escape: char) -> (String, &str) {
    let mut flag = String::new();
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((at, ch)) = chars.next() {
        match (ch, quote) {
            (ch, None) if ch.is_whitespace() => return (flag, text[at..].trim_start()),
            ('"' | '\'', None) => quote = Some(ch),
            (ch, Some(open)) if ch == open => quote = None,
            (ch, _) if ch == escape => flag.extend(chars.next().map(|(_, next)| next)),
            (ch, _) => flag.push(ch),
        }
    }
    (flag, "")
}

#[cfg(test)]
mod tests;
