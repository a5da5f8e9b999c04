//! Parses etcd's YAML config file: keys are flag names, with the TLS flags in two nested groups.

use std::path::Path;

use berth_compose::{YamlNode, YamlValue, parse_yaml};

use crate::args::etcd::ConfigFileSetting;
use crate::config_file;

/// The nested TLS sections of etcd's config file, each with the prefix that turns its keys into flag names.
const TLS_SECTIONS: [(&str, &str); 2] = [("client-transport-security", ""), ("peer-transport-security", "peer-")];

/// Replaces the leading colon in values such as `:80`. The Unicode private-use character makes libyaml read
/// the colon as part of a string.
const ESCAPED_COLON: &str = "\u{e000}:";

/// Loads the settings from a YAML config file. Errors include the file, line and key.
pub fn load(file: &Path) -> Result<Vec<ConfigFileSetting>, String> {
    parse_settings(file, &config_file::read(file)?)
}

fn parse_settings(file: &Path, text: &str) -> Result<Vec<ConfigFileSetting>, String> {
    let mut settings = Vec::new();
    let Some(document) = parse_document(file, text)? else {
        return Ok(settings);
    };

    for (key, node) in entries(&document, "expected a mapping of settings (NAME: VALUE)")? {
        if !matches!(node.value, YamlValue::Map(_)) {
            add_setting(&mut settings, key.to_owned(), key, node)?;
            continue;
        }

        let unknown = format!("{key}: unknown settings group");
        let section = TLS_SECTIONS.into_iter().find(|(name, _)| *name == key);
        let (section, prefix) = section.ok_or_else(|| error_at(node, &unknown))?;
        for (key, node) in entries(node, &unknown)? {
            add_setting(
                &mut settings,
                format!("{prefix}{key}"),
                &format!("{section}: {key}"),
                node,
            )?;
        }
    }
    Ok(settings)
}

/// Adds the value of the flag `name`, unless it is null. Messages call it `label`.
fn add_setting(
    settings: &mut Vec<ConfigFileSetting>,
    name: String,
    label: &str,
    node: &YamlNode,
) -> Result<(), String> {
    let Some(value) = flag_value(label, node)? else {
        return Ok(());
    };
    // A TLS flag can stand both in its section and outside of it.
    if settings.iter().any(|setting| setting.name == name) {
        return Err(error_at(node, &format!("{label}: it is given twice")));
    }

    let location = format!("{}: {label}", node.location);
    settings.push(ConfigFileSetting { name, value, location });
    Ok(())
}

/// Parses the only document of a file with settings; `None` if the file is empty.
pub(crate) fn parse_document(file: &Path, text: &str) -> Result<Option<YamlNode>, String> {
    let text = escape_leading_colons(&strip_stray_tabs(text));
    let documents = parse_yaml(&file.display().to_string(), &text).map_err(|error| error.to_string())?;

    let mut documents = documents
        .into_iter()
        .filter(|document| document.value != YamlValue::Null);
    let first = documents.next();
    match documents.next() {
        Some(second) => Err(error_at(&second, "unexpected second document")),
        None => Ok(first),
    }
}

/// The entries of a mapping, in the order of their lines. Any other value fails with the message `expected`.
pub(crate) fn entries<'a>(node: &'a YamlNode, expected: &str) -> Result<Vec<(&'a str, &'a YamlNode)>, String> {
    let YamlValue::Map(map) = &node.value else {
        return Err(error_at(node, expected));
    };
    let mut entries = Vec::from_iter(map.iter().map(|(key, node)| (key.as_str(), node)));
    entries.sort_by_key(|(_, node)| node.location.line);
    Ok(entries)
}

/// A setting's value in command-line syntax, where commas join a list. Null leaves the flag unset.
pub(crate) fn flag_value(label: &str, node: &YamlNode) -> Result<Option<String>, String> {
    let items = match &node.value {
        YamlValue::Null => return Ok(None),
        YamlValue::Text { .. } => std::slice::from_ref(node),
        YamlValue::List(items) => items.as_slice(),
        YamlValue::Map(_) => {
            return Err(error_at(
                node,
                &format!("{label}: expected a string, a number or a list"),
            ));
        }
    };

    let mut texts = Vec::new();
    for item in items {
        match &item.value {
            YamlValue::Null => {}
            YamlValue::Text { text, .. } => texts.push(text.replace(ESCAPED_COLON, ":")),
            YamlValue::List(_) | YamlValue::Map(_) => {
                return Err(error_at(item, &format!("{label}: expected a list of strings")));
            }
        }
    }
    Ok(Some(texts.join(",")))
}

fn error_at(node: &YamlNode, message: &str) -> String {
    format!("{}: {message}", node.location)
}

/// Removes tab indentation from blank lines and comments. YAML 1.2 allows it, but libyaml does not.
fn strip_stray_tabs(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let rest = line.trim_start_matches([' ', '\t']);
        let is_blank = line.contains('\t') && rest.trim_end().is_empty();
        // Unindent a `#` line only if it starts with a tab. If it starts with spaces, it may be part of a
        // YAML block scalar.
        let is_comment = line.starts_with('\t') && rest.starts_with('#');
        out.push_str(if is_blank || is_comment { rest } else { line });
    }
    out
}

/// Escapes the leading colon of addresses such as `:80`. YAML 1.2 allows `[:80]` unquoted, but libyaml does not.
fn escape_leading_colons(text: &str) -> String {
    let mut parts = text.split(':');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let starts_value = out.ends_with([' ', '\t', '\n', '[', ',']);
        let follows_quoted_key = out.trim_end().ends_with(['"', '\'']);
        let is_port = starts_value && !follows_quoted_key && part.starts_with(|c: char| c.is_ascii_digit());
        out.push_str(if is_port { ESCAPED_COLON } else { ":" });
        out.push_str(part);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_string(text: &str) -> String {
        match parse_settings(Path::new("f"), text) {
            Err(error) => error,
            Ok(settings) => {
                let pair = |setting: &ConfigFileSetting| format!("{}={}", setting.name, setting.value);
                settings.iter().map(pair).collect::<Vec<_>>().join(" ")
            }
        }
    }

    #[test]
    fn parses_etcd_sample_config() {
        let text = "# This is the configuration file for the etcd server.\n\n# Human-readable name for this member.\n\
                    name: 'default'\ndata-dir:\nsnapshot-count: 10000\n\
                    listen-client-urls: http://localhost:2379\ncors:\nenable-v2: true\n\
                    client-transport-security:\n  # Path to the client server TLS cert file.\n  cert-file:\n  \
                    client-cert-auth: false\npeer-transport-security:\n  key-file: /k\n  client-cert-auth: true\n\
                    log-outputs: [stderr]\ninitial-cluster: \"a=http://h:1,b=http://h:2\"\n";
        assert_eq!(
            parse_to_string(text),
            "name=default snapshot-count=10000 listen-client-urls=http://localhost:2379 enable-v2=true \
             client-cert-auth=false peer-key-file=/k peer-client-cert-auth=true log-outputs=stderr \
             initial-cluster=a=http://h:1,b=http://h:2"
        );
        assert_eq!(
            (parse_to_string(""), parse_to_string("---\n...\n")),
            (String::new(), String::new())
        );
        assert_eq!(parse_to_string("wal-dir: ''"), "wal-dir=");
        assert_eq!(parse_to_string("a: &x 1\nb: *x"), "a=1 b=1");
    }

    #[test]
    fn errors_name_the_key_and_line() {
        for (text, expected) in [
            ("name: a\nname: b", "f line 2: name: already defined on line 1"),
            (
                "key-file: a\nclient-transport-security:\n  key-file: b",
                "f line 3: client-transport-security: key-file: it is given twice",
            ),
            ("- a", "f line 1: expected a mapping of settings (NAME: VALUE)"),
            ("just text", "f line 1: expected a mapping of settings (NAME: VALUE)"),
            ("x:\n  y: 1", "f line 1: x: unknown settings group"),
            ("name: [[a]]", "f line 1: name: expected a list of strings"),
            ("name: a\n---\nname: b", "f line 3: unexpected second document"),
            ("[a]: b", "f line 1: expected a name followed by a colon"),
        ] {
            assert_eq!(parse_to_string(text), expected, "{text}");
        }
        assert!(parse_to_string("name: \"a\n").starts_with("f line "));
    }

    #[test]
    fn syntax_errors_name_the_line() {
        for text in ["a: 1\nb: \"x\nc: 2\n", "a: 1\nb: \u{0}\n", "a: 1\nb: c: d\n"] {
            assert!(
                parse_to_string(text).starts_with("f line 2: "),
                "{text}: {}",
                parse_to_string(text)
            );
        }
    }

    #[test]
    fn accepts_valid_yaml_that_libyaml_rejects() {
        for (text, expected) in [
            ("a: [:80, :53/udp,:1, h:2, ':3']", "a=:80,:53/udp,:1,h:2,:3"),
            ("{a: :80, \"b\" :2, c: 'x :1'}", "a=:80 b=2 c=x :1"),
            ("a: 1\n\t\n\t# comment\nb: 2", "a=1 b=2"),
            ("a: [!t, x]\nb: hi!, there", "a=x b=hi!, there"),
        ] {
            assert_eq!(parse_to_string(text), expected, "{text}");
        }
    }

    #[test]
    fn malformed_input_never_panics() {
        let sample = "name: 'a'\nlist: [x, \"y\", {z: 1}]\nclient-transport-security:\n  - a\n? b\n: &c !t |\n  d\n";
        for start in 0..sample.len() {
            for end in start..=sample.len() {
                drop(parse_to_string(&sample[start..end]));
            }
        }
        let deep = "[".repeat(20_000);
        drop(parse_to_string(&format!("name: {deep}")));
    }
}
