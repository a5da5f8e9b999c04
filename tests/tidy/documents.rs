//! Rules for the pages that people read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::{expect_none, files, read, root};

/// Longest line of a page, in characters. Tables, code and what has no space to break at may be longer.
const LONGEST_LINE: usize = 100;

fn pages() -> Vec<PathBuf> {
    files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .collect()
}

#[test]
fn lines_of_pages_are_short() {
    let mut findings = Vec::new();
    for path in pages() {
        let mut code = false;
        for (number, line) in read(&path).lines().enumerate() {
            if line.trim_start().starts_with("```") {
                code = !code;
            }
            let may_be_long = code || line.starts_with('|') || !line.trim().contains(' ');
            if !may_be_long && line.chars().count() > LONGEST_LINE {
                findings.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    expect_none("lines of more than 100 characters", &findings);
}

#[test]
fn links_between_pages_lead_somewhere() {
    let mut findings = Vec::new();
    let mut links = 0;
    for path in pages() {
        for target in read(&path)
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            if target.contains("://") {
                continue;
            }
            links += 1;
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let page = if file.is_empty() {
                path.clone()
            } else {
                path.parent().unwrap().join(file)
            };
            if !root().join(&page).exists() || (!heading.is_empty() && !has_heading(&page, heading)) {
                findings.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(links > 20, "only {links} links were found");
    expect_none("links that lead nowhere", &findings);
}

/// Whether a page has a heading with this anchor: in lower case, with dashes for spaces and without other signs.
fn has_heading(page: &Path, anchor: &str) -> bool {
    read(page)
        .lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| {
            let heading = line.trim_start_matches('#').trim().to_lowercase();
            let kept = heading
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect::<String>() == anchor
        })
}

#[test]
fn the_architecture_names_files_that_exist() {
    let text = read(Path::new("docs/ARCHITECTURE.md"));
    let mut named = 0;
    let mut findings = Vec::new();
    for word in text.split(|c: char| c == '`' || c.is_whitespace()) {
        let word = word.trim_end_matches(['.', ',', ';', ':', ')']);
        let looks_like_path =
            word.contains('/') && (word.ends_with(".rs") || word.ends_with(".md") || word.ends_with('/'));
        if looks_like_path && !word.contains("://") && !word.starts_with('/') {
            named += 1;
            if !root().join(word).exists() {
                findings.push(word.to_owned());
            }
        }
    }
    assert!(named > 20, "docs/ARCHITECTURE.md names only {named} files");
    expect_none("docs/ARCHITECTURE.md names files that are not there", &findings);
}

/// The names of all test functions.
fn test_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in files()
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "rs"))
    {
        let text = read(path);
        for mark in ["#[test]", "#[tokio::test"] {
            let tests = text.split(mark).skip(1);
            names.extend(
                tests.filter_map(|rest| Some(rest.split_once("fn ")?.1.split_once('(')?.0.to_owned())),
            );
        }
    }
    names
}

#[test]
fn statements_of_the_security_model_name_their_tests() {
    let page = read(Path::new("docs/SECURITY-MODEL.md")).replace('\n', " ");
    let table = read(Path::new("tests/tidy/security-model.txt"));
    assert!(table.lines().count() > 50, "the table is missing or cut short");
    let known = test_names();
    let mut findings = Vec::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let (quotation, tests) = line.split_once(" | ").unwrap_or_else(|| panic!("{line}"));
        if !page.contains(quotation) {
            findings.push(format!("the page does not say {quotation:?}"));
        }
        if !tests.starts_with("untested: ") {
            let missing = tests.split(' ').filter(|name| !known.contains(*name));
            findings.extend(missing.map(|name| format!("there is no test {name:?}")));
        }
    }
    expect_none("tests/tidy/security-model.txt is out of date", &findings);
}
