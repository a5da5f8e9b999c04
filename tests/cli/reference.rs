//! Checks that `docs/reference/commands.md` is what the binary generates, and that it agrees with `--help`.

use std::fs;

use berth_harness::Scratch;

use crate::berth;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/commands.md");

fn generate() -> String {
    let scratch = Scratch::new();
    berth().run(&["__manual", scratch.path().to_str().unwrap()]).ok();
    fs::read_to_string(scratch.join("usr/share/doc/berth/commands.md")).unwrap()
}

#[test]
fn the_command_reference_is_current() {
    let generated = generate();
    if std::env::var_os("RECORD").is_some() {
        fs::write(PAGE, &generated).unwrap();
    }
    let page = fs::read_to_string(PAGE).unwrap();
    assert!(
        page == generated,
        "docs/reference/commands.md is stale. To regenerate it: RECORD=1 cargo xtask test cli::reference\n\
         first difference: {:?}",
        page.lines().zip(generated.lines()).find(|(old, new)| old != new)
    );
}

#[test]
fn the_help_says_what_each_removal_deletes() {
    let help = |group: &str, action: &str| {
        let output = berth().run(&[group, action, "--help"]);
        Vec::from_iter(output.ok().split_whitespace()).join(" ")
    };

    assert!(help("volume", "rm").contains("loses its data"));
    assert!(help("volume", "prune").contains("--all Also delete unused named volumes"));
    for group in ["image", "system"] {
        assert!(
            help(group, "prune").contains("--all Also remove tagged images"),
            "{group}"
        );
    }
    for group in ["container", "network"] {
        assert!(!help(group, "prune").contains("--all"), "{group}");
    }
}

#[test]
fn the_reference_has_every_setting() {
    let page = generate();
    let section = |command: &str| {
        let (_, rest) = page.split_once(&format!("\n### berth {command}\n")).unwrap();
        rest.split("\n#").next().unwrap().replace("\n  ", " ")
    };
    let mut seen = 0;
    for command in ["serve", "store", "engine", "proxy", "ambassador", "register"] {
        let help = berth().run(&[command, "--help"]);
        // The flags of all commands follow that heading.
        let own = help.ok().split("\nConnections:").next().unwrap();
        let text = section(command);
        for setting in own.split("\n      --").skip(1) {
            seen += 1;
            let setting = setting.split("\n  -").next().unwrap();
            let flag = format!("- `--{}`:", setting.lines().next().unwrap());
            let name = format!("`--{}`", setting.split_whitespace().next().unwrap());
            let is_shared = text
                .lines()
                .any(|line| line.starts_with("- As for") && line.contains(&name));
            let source = if is_shared { section("serve") } else { text.clone() };
            let item = source.lines().find(|line| line.starts_with(&flag));
            let item = item.unwrap_or_else(|| panic!("berth {command} lacks {flag}"));
            for (marker, label) in [("[default: ", "Default"), ("[env: ", "Variable")] {
                let value = setting
                    .split_once(marker)
                    .and_then(|(_, rest)| rest.split([']', '=']).next());
                if let Some(value) = value.filter(|value| *value != "\"\"") {
                    assert!(
                        item.contains(&format!("{label}: `{value}`.")),
                        "{value} is not in {item}"
                    );
                }
            }
        }
    }
    assert!(seen > 150, "only {seen} settings were read from the help");
}
