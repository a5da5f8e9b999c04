//! Checks that `docs/REFERENCE.md` lists every server flag with its default.

use std::path::Path;

use crate::berth;

/// A flag and its default, parsed from `--help`.
struct Setting<'a> {
    flag: &'a str,
    default: Option<&'a str>,
}

#[test]
fn the_reference_has_every_setting() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/REFERENCE.md");
    let page = std::fs::read_to_string(page).unwrap();
    let mut missing = Vec::new();
    let mut seen = 0;
    for command in ["store", "engine", "proxy", "ambassador"] {
        let help = berth().run(&[command, "--help"]);
        // Ignore the help text from "Connections:" on: it lists global flags, which are not server settings.
        let own = help.ok().split("\nConnections:").next().unwrap();
        for setting in parse_settings(own) {
            seen += 1;
            let is_documented = page.lines().any(|row| {
                let name = row.strip_prefix("| `").and_then(|row| row.split(['`', ' ']).next());
                name == Some(setting.flag)
                    && setting
                        .default
                        .is_none_or(|value| row.contains(&format!("| `{value}` |")))
            });
            if !is_documented {
                missing.push(format!("{command} {} {:?}", setting.flag, setting.default));
            }
        }
    }
    assert!(seen > 60, "only {seen} settings were read from the help");
    assert!(missing.is_empty(), "not in docs/REFERENCE.md: {missing:#?}");
}

fn parse_settings(help: &str) -> Vec<Setting<'_>> {
    let mut found: Vec<Setting<'_>> = Vec::new();
    for line in help.lines() {
        let text = line.trim_start();
        let name = text.split_once(", ").map_or(text, |(_, long)| long);
        // A flag's description is indented further than the flag.
        if [2, 6].contains(&(line.len() - text.len()))
            && name.starts_with("--")
            && let Some(flag) = name.split(' ').next()
        {
            found.push(Setting { flag, default: None });
        } else if let Some(value) = text.strip_prefix("[default: ").and_then(|rest| rest.strip_suffix(']'))
            && let Some(setting) = found.last_mut()
        {
            setting.default = Some(value).filter(|value| *value != "\"\"");
        }
    }
    found.retain(|setting| setting.flag != "--help");
    found
}
