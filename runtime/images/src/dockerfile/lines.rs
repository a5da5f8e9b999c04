//! Lines of a Dockerfile: those that are continued become one, comments and empty ones go.

use super::DockerfileError;

/// What the first lines say about the rest.
pub(super) struct Directives {
    pub(super) syntax: Option<String>,
    pub(super) escape: char,
}

/// Comments of the form `# name=value` in front of everything else.
pub(super) fn parse_directives(text: &str) -> Result<Directives, DockerfileError> {
    let mut parsed = Directives {
        syntax: None,
        escape: '\\',
    };
    let mut seen = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let Some((name, value)) = line
            .trim()
            .strip_prefix('#')
            .and_then(|text| text.split_once('='))
        else {
            break;
        };
        let failed = |reason: String| DockerfileError {
            line: index + 1,
            reason,
        };
        let (name, value) = (name.trim().to_ascii_lowercase(), value.trim());
        if seen.contains(&name) {
            return Err(failed(format!("only one {name} parser directive can be used")));
        }
        match name.as_str() {
            "syntax" => parsed.syntax = Some(value.to_owned()),
            "escape" => {
                parsed.escape = match value {
                    "\\" => '\\',
                    "`" => '`',
                    _ => {
                        return Err(failed(format!(
                            "invalid escape token {value:?}: it is either ` or \\"
                        )));
                    }
                }
            }
            "check" => {}
            _ => break,
        }
        seen.push(name);
    }
    Ok(parsed)
}

/// The lines that are still to be read.
pub(super) struct Lines<'a> {
    rest: std::str::Lines<'a>,
    /// How many have been.
    line_number: usize,
    escape: char,
}

impl<'a> Lines<'a> {
    pub(super) fn new(text: &'a str, escape: char) -> Self {
        Self {
            rest: text.lines(),
            line_number: 0,
            escape,
        }
    }

    /// The next line as it stands.
    pub(super) fn next_raw_line(&mut self) -> Option<&'a str> {
        self.line_number += 1;
        self.rest.next()
    }

    /// The next instruction in one line, with the number of its first one.
    pub(super) fn next_logical_line(&mut self) -> Option<(usize, String)> {
        let (mut logical_line, mut first) = (String::new(), 0);
        while let Some(line) = self.next_raw_line() {
            let trimmed = line.trim_start();
            // Both are also left out in the middle of an instruction.
            if trimmed.is_empty() || trimmed.starts_with('#') {
                continue;
            }
            let line = if logical_line.is_empty() {
                first = self.line_number;
                trimmed
            } else {
                line
            };
            match self.strip_continuation(line) {
                Some(part) => logical_line.push_str(part),
                None => {
                    logical_line.push_str(line);
                    break;
                }
            }
        }
        let logical_line = logical_line.trim_end();
        (!logical_line.is_empty()).then(|| (first, logical_line.to_owned()))
    }

    /// A line without what says that it goes on; none when it ends here. Two such letters are one that is meant.
    fn strip_continuation<'b>(&self, line: &'b str) -> Option<&'b str> {
        let before = line.trim_end_matches([' ', '\t']).strip_suffix(self.escape)?;
        (!before.ends_with(self.escape)).then_some(before)
    }
}
