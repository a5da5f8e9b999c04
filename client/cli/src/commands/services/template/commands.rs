//! Expands placeholders in the `--check` and `--reload` commands: `{{.src}}` is the newly rendered file and
//! `{{.dest}}` its final path.

use std::path::Path;

/// Replaces `{{.src}}` and `{{.dest}}` in a shell command. Other `{{…}}` expressions are left unchanged,
/// since `docker --format` uses them too.
pub(super) fn expand_placeholders(command: &str, src: &Path, dest: &Path) -> Result<String, String> {
    let (mut line, mut rest) = (String::new(), command);
    while let Some((before, after)) = rest.split_once("{{") {
        line.push_str(before);
        let end = after.split_once("}}");
        let placeholder = end.and_then(|(inside, _)| {
            let inside = inside.strip_prefix('-').unwrap_or(inside);
            inside.strip_suffix('-').unwrap_or(inside).trim().strip_prefix('.')
        });
        let path = match placeholder {
            Some("src") => src,
            Some("dest") => dest,
            Some(other) if !other.is_empty() && other.bytes().all(|letter| letter.is_ascii_lowercase()) => {
                return Err(format!(
                    "{command}: there is no {{{{.{other}}}}}, only {{{{.src}}}} and {{{{.dest}}}}"
                ));
            }
            Some(_) | None => {
                line.push_str("{{");
                rest = after;
                continue;
            }
        };
        line.push_str(&shell_quote_if_needed(path));
        rest = end.map_or("", |(_, after)| after);
    }
    line.push_str(rest);
    Ok(line)
}

/// Shell-quotes a path only if it has special characters, because the user's command may already have quotes
/// around `{{.src}}`.
fn shell_quote_if_needed(path: &Path) -> String {
    let path = path.display().to_string();
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+".contains(letter);
    if path.chars().all(is_plain) {
        path
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitutes_paths_into_commands() {
        let odd = |command| expand_placeholders(command, Path::new("/a b/.x'y.berth"), Path::new("/x"));
        for (command, expected) in [
            ("haproxy -c -f {{ .src }}", r"haproxy -c -f '/a b/.x'\''y.berth'"),
            ("cp {{.src}} {{- .dest -}}.old", r"cp '/a b/.x'\''y.berth' /x.old"),
            (
                "docker ps --format '{{.Names}} {{json .}}'",
                "docker ps --format '{{.Names}} {{json .}}'",
            ),
            ("echo {{ }} {{", "echo {{ }} {{"),
        ] {
            assert_eq!(odd(command), Ok(expected.to_owned()), "{command}");
        }
        let plain = expand_placeholders("nginx -t -c \"{{.src}}\"", Path::new("/etc/.x.berth"), Path::new("/x"));
        assert_eq!(plain, Ok("nginx -t -c \"/etc/.x.berth\"".to_owned()));
        assert!(odd("{{.scr}}").is_err_and(|why| why.contains("there is no {{.scr}}")));
    }
}
