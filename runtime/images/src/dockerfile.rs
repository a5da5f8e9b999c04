//! A Dockerfile as it is written: its instructions with their lines, flags and here-documents. What they mean is decided by
//! whoever carries them out. Pure.

mod here_document;
mod lines;

use std::fmt;
use std::str::FromStr;

use crate::changes::shell_split;
use crate::text::decode;

pub use here_document::HereDocument;
use here_document::read_heredocs;
use lines::{Lines, parse_directives};

/// The longest text that is read, in bytes.
pub const MAX_DOCKERFILE_BYTES: usize = 4 << 20;

/// A text that is no Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("dockerfile parse error on line {line}: {reason}")]
pub struct DockerfileError {
    /// The line, counted from one.
    pub line: usize,
    /// What is wrong there.
    pub reason: String,
}

/// All instructions, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dockerfile {
    /// What `# syntax=` names.
    pub syntax: Option<String>,
    /// What continues a line, and takes the meaning from a letter.
    pub escape: char,
    /// There is at least one.
    pub instructions: Vec<Instruction>,
}

/// One instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instruction {
    /// Where it begins, counted from one.
    pub line: usize,
    /// Which one it is.
    pub keyword: Keyword,
    /// `--name=value`, which stand in front of all else; those without a value have none.
    pub flags: Vec<(String, Option<String>)>,
    /// All that follows, in one line.
    pub arguments: String,
    /// The texts that follow `<<NAME`.
    pub heredocs: Vec<HereDocument>,
}

macro_rules! keywords {
    ($($name:ident = $text:literal,)*) => {
        /// The instructions that there are.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs, reason = "they are those of the Dockerfile reference")]
        pub enum Keyword { $($name,)* }

        impl Keyword {
            /// In capital letters.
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
    /// Whether flags may stand in front of its arguments.
    fn takes_flags(self) -> bool {
        matches!(
            self,
            Self::Add | Self::Copy | Self::From | Self::Healthcheck | Self::Run
        )
    }

    /// Whether `<<` begins a text of several lines.
    fn accepts_heredocs(self) -> bool {
        matches!(self, Self::Add | Self::Copy | Self::Run)
    }
}

impl fmt::Display for Instruction {
    /// As people wrote it, in one line.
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
    /// The arguments if they are a list in JSON.
    #[must_use]
    pub fn json_arguments(&self) -> Option<Vec<String>> {
        json_list(&self.arguments)
    }

    /// The value of a flag.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<&str> {
        let mut flags = self.flags.iter();
        let (_, value) = flags.find(|(own, _)| own == name)?;
        Some(value.as_deref().unwrap_or_default())
    }
}

/// A list of strings in JSON, as commands may be written. What follows it means nothing: many put a comment there.
pub(crate) fn json_list(text: &str) -> Option<Vec<String>> {
    json_list_of(text)
}

fn json_list_of<T: serde::de::DeserializeOwned>(text: &str) -> Option<Vec<T>> {
    let text = text.trim();
    if !text.starts_with('[') {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    values.next()?.ok()
}

/// Flags that say nothing without a value.
const FLAGS_REQUIRING_VALUE: [&str; 9] = [
    "checksum", "chmod", "chown", "exclude", "from", "mount", "network", "platform", "security",
];

/// Flags that count each time.
const REPEATABLE_FLAGS: [&str; 2] = ["exclude", "mount"];

/// What is wrong with a flag that follows others.
fn flag_error(name: &str, value: Option<&str>, previous: &[(String, Option<String>)]) -> Option<String> {
    if value.is_none() && FLAGS_REQUIRING_VALUE.contains(&name) {
        return Some(format!("missing a value on flag: {name}"));
    }
    let is_duplicate = !REPEATABLE_FLAGS.contains(&name) && previous.iter().any(|(other, _)| other == name);
    is_duplicate.then(|| format!("duplicate flag specified: {name}"))
}

/// What is wrong with arguments that only look right.
fn arguments_error(keyword: Keyword, text: &str, escape: char) -> Option<&'static str> {
    let takes_lists = [Keyword::Add, Keyword::Copy, Keyword::Shell, Keyword::Volume].contains(&keyword)
        || [Keyword::Cmd, Keyword::Entrypoint, Keyword::Run].contains(&keyword);
    if takes_lists && json_list(text).is_none() && json_list_of::<serde::de::IgnoredAny>(text).is_some() {
        return Some("when using JSON array syntax, arrays must be comprised of strings only");
    }
    let has_no_name = || {
        let args = shell_split(text, &[], escape).unwrap_or_default();
        args.iter().any(|word| word.starts_with('='))
    };
    (keyword == Keyword::Arg && has_no_name()).then_some("names can not be blank")
}

impl Dockerfile {
    /// Reads it; the text may have been saved by any editor.
    ///
    /// # Errors
    /// With the line that cannot be understood.
    pub fn parse(text: &str) -> Result<Self, DockerfileError> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let directives = parse_directives(text)?;
        let mut lines = Lines::new(text, directives.escape);
        let mut instructions = Vec::new();
        while let Some((line, logical_line)) = lines.next_logical_line() {
            instructions.push(parse_instruction(
                line,
                &logical_line,
                &mut lines,
                directives.escape,
            )?);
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

    /// Reads a file, whatever editor has saved it. Only who has made the image, and comments, may be in no encoding that is known.
    ///
    /// # Errors
    /// With the line that cannot be understood.
    pub fn read(bytes: &[u8]) -> Result<Self, DockerfileError> {
        let read = Self::parse(&decode(bytes))?;
        let unknown = read.instructions.iter().find(|instruction| {
            let is_unknown = |text: &str| text.contains(char::REPLACEMENT_CHARACTER);
            let mut documents = instruction.heredocs.iter();
            instruction.keyword != Keyword::Maintainer
                && (is_unknown(&instruction.arguments)
                    || documents.any(|document| is_unknown(&document.content)))
        });
        match unknown {
            Some(instruction) => Err(DockerfileError {
                line: instruction.line,
                reason: format!(
                    "{} has letters that are no UTF-8: save the file as UTF-8",
                    instruction.keyword
                ),
            }),
            None => Ok(read),
        }
    }

    /// Reads one instruction that stands alone with its here-documents, such as a trigger of `ONBUILD`.
    ///
    /// # Errors
    /// When it is none.
    pub fn parse_one(text: &str) -> Result<Instruction, DockerfileError> {
        let (first, documents) = text.trim().split_once('\n').unwrap_or((text.trim(), ""));
        parse_instruction(1, first, &mut Lines::new(documents, '\\'), '\\')
    }
}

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
    while let Some(flag) = rest.strip_prefix("--").filter(|_| keyword.takes_flags()) {
        let (flag, after) = split_flag(flag, escape);
        // `--` alone ends them.
        rest = after;
        if flag.is_empty() {
            break;
        }
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (flag, None),
        };
        if let Some(reason) = flag_error(&name, value.as_deref(), &flags) {
            return Err(failed(format!("{keyword}: {reason}")));
        }
        flags.push((name, value));
    }
    if rest.is_empty() && keyword != Keyword::Cmd {
        return Err(failed(format!("{keyword} requires at least one argument")));
    }
    if let Some(reason) = arguments_error(keyword, rest, escape) {
        return Err(failed(format!("{keyword}: {reason}")));
    }
    let nested = rest
        .split_whitespace()
        .next()
        .unwrap_or_default()
        .parse::<Keyword>();
    let trigger_accepts_heredocs = keyword == Keyword::OnBuild && nested.is_ok_and(Keyword::accepts_heredocs);
    let documents = if (keyword.accepts_heredocs() || trigger_accepts_heredocs) && json_list(rest).is_none() {
        read_heredocs(rest, lines, escape).map_err(failed)?
    } else {
        Vec::new()
    };
    Ok(Instruction {
        line,
        keyword,
        flags,
        arguments: rest.to_owned(),
        heredocs: documents,
    })
}

/// The text of a flag up to the first blank outside of quotes, without these, and what follows it.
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
