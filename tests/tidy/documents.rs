//! Lint checks for the Markdown documentation.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::{assert_no_violations, read_repository_file, repository_files, repository_root};

/// Maximum Markdown line length in characters. Tables, code blocks and lines without spaces are exempt.
const MAX_LINE_LENGTH: usize = 100;

/// The folders whose pages each serve one task.
const TASK_FOLDERS: [&str; 3] = ["docs/start", "docs/guides", "docs/operate"];
/// Words on one task page, counted as by `wc -w`. Special cases belong in the reference.
const MAX_PAGE_WORDS: usize = 900;
/// Words before a task page's first block of commands.
const MAX_OPENING_WORDS: usize = 100;
/// Words in a table cell. More than that reads better as a paragraph.
const MAX_CELL_WORDS: usize = 40;

fn markdown_files() -> Vec<PathBuf> {
    repository_files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

#[test]
fn markdown_lines_are_short() {
    let mut violations = Vec::new();
    for path in markdown_files() {
        let mut in_code_block = false;
        for (number, line) in read_repository_file(&path).lines().enumerate() {
            if line.trim_start().starts_with("```") {
                in_code_block = !in_code_block;
            }
            let may_be_long = in_code_block || line.starts_with('|') || !line.trim().contains(' ');
            if !may_be_long && line.chars().count() > MAX_LINE_LENGTH {
                violations.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert_no_violations("lines of more than 100 characters", &violations);
}

#[test]
fn markdown_links_resolve() {
    let mut violations = Vec::new();
    let mut links = 0;
    for path in markdown_files() {
        for target in read_repository_file(&path)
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
            if !repository_root().join(&page).exists() || (!heading.is_empty() && !has_heading(&page, heading)) {
                violations.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(links > 20, "only {links} links were found");
    assert_no_violations("broken links", &violations);
}

/// Whether a page has a heading with this anchor (lower case, dashes for spaces, punctuation removed).
fn has_heading(page: &Path, anchor: &str) -> bool {
    read_repository_file(page)
        .lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| {
            let heading = line.trim_start_matches('#').trim().to_lowercase();
            let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect::<String>() == anchor
        })
}

#[test]
fn task_pages_are_short_and_open_with_a_command() {
    let mut violations = Vec::new();
    for folder in TASK_FOLDERS {
        let mut pages = markdown_files();
        pages.retain(|path| path.starts_with(folder));
        assert!(!pages.is_empty(), "{folder} has no pages");
        for path in pages {
            let text = read_repository_file(&path);
            let words = text.split_whitespace().count();
            if words > MAX_PAGE_WORDS {
                violations.push(format!("{}: {words} words", path.display()));
            }
            let mut opening = text.split_whitespace().take(MAX_OPENING_WORDS);
            if !opening.any(|word| ["```sh", "```console"].contains(&word)) {
                violations.push(format!("{}: no command in {MAX_OPENING_WORDS} words", path.display()));
            }
        }
    }
    assert_no_violations("task pages that are too long", &violations);
}

#[test]
fn the_performance_page_is_of_one_commit() {
    let text = read_repository_file(Path::new("docs/reference/performance.md"));
    let binaries: Vec<&str> = text.lines().filter(|line| line.starts_with("- Binary: ")).collect();
    assert_eq!(binaries.len(), 1, "the page must name one binary");
    // Dots stay inside a word, since a peer's version may end in a date.
    let others: Vec<String> = text
        .split(|c: char| !c.is_alphanumeric() && c != '.')
        .map(|word| word.trim_end_matches('.').to_owned())
        .filter(|word| word.len() >= 7 && word.chars().all(|c| c.is_ascii_hexdigit()))
        .filter(|commit| !binaries[0].contains(commit.as_str()))
        .collect();
    assert_no_violations("commits other than the binary's", &others);
}

#[test]
fn the_readmes_measurements_are_rows_of_the_performance_page() {
    let page = read_repository_file(Path::new("docs/reference/performance.md"));
    let readme = read_repository_file(Path::new("README.md"));
    let table = readme.lines().skip_while(|line| *line != "| work | Berth | peer |");
    let rows: Vec<&str> = table.skip(2).take_while(|line| line.starts_with('|')).collect();
    assert!((3..=4).contains(&rows.len()), "the README has {} rows", rows.len());
    let violations: Vec<String> = rows
        .into_iter()
        .filter(|row| !page.lines().any(|line| line.starts_with(*row)))
        .map(str::to_owned)
        .collect();
    assert_no_violations("rows of README.md that the performance page lacks", &violations);
}

#[test]
fn table_cells_are_short() {
    let mut violations = Vec::new();
    for path in markdown_files() {
        let text = read_repository_file(&path).replace("\\|", "/");
        for (number, line) in text.lines().enumerate() {
            let is_too_long = |cell: &str| cell.split_whitespace().count() > MAX_CELL_WORDS;
            if line.trim_start().starts_with('|') && line.split('|').any(is_too_long) {
                violations.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert_no_violations("table cells that should be paragraphs", &violations);
}

#[test]
fn only_the_upgrade_page_and_changelog_mention_older_versions() {
    // Pages for contributors explain how compatibility is designed and tested. The command reference repeats
    // `--help`, which must warn of a command that prevents a downgrade.
    let exempt = [
        "docs/reference/commands.md",
        "CHANGELOG.md",
        "docs/operate/upgrade.md",
        "docs/internals",
        "docs/adr",
    ];
    let mut violations = Vec::new();
    for path in markdown_files() {
        if exempt.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        let text = read_repository_file(&path).to_lowercase();
        let words: Vec<&str> = text
            .split(|c: char| !c.is_alphanumeric())
            .filter(|word| !word.is_empty())
            .collect();
        for pair in words.windows(2) {
            if matches!(
                (pair[0], pair[1].trim_end_matches('s')),
                (
                    "older" | "earlier",
                    "version" | "build" | "release" | "host" | "member" | "engine" | "berth"
                ) | ("are" | "be" | "an", "upgraded" | "downgraded")
                    | ("berth", "dev" | "up")
            ) {
                violations.push(format!("{}: {}", path.display(), pair.join(" ")));
            }
        }
    }
    assert_no_violations("notes that belong in docs/operate/upgrade.md", &violations);
}

#[test]
fn the_index_lists_every_page() {
    let index = read_repository_file(Path::new("docs/README.md"));
    let mut violations = Vec::new();
    for path in markdown_files() {
        let Ok(page) = path.strip_prefix("docs") else { continue };
        // The index links to the decision records and the examples as a whole.
        let target = match page.to_str().unwrap() {
            "README.md" => continue,
            _ if page.starts_with("adr") => "adr",
            _ if page.starts_with("examples") => "examples/README.md",
            name => name,
        };
        if !index.contains(&format!("]({target})")) {
            violations.push(path.display().to_string());
        }
    }
    assert_no_violations("pages that docs/README.md does not list", &violations);
}

/// Covers comments, messages, alert rules, units and packaging.
#[test]
fn pages_named_in_any_file_exist() {
    let mut violations = Vec::new();
    let mut mentions = 0;
    for path in repository_files() {
        let text = read_repository_file(&path);
        for word in text.split(|c: char| !c.is_alphanumeric() && !"/._-#:".contains(c)) {
            let Some(start) = word.find("docs/").filter(|_| !word.contains("://")) else {
                continue;
            };
            let target = word[start..].trim_end_matches(['.', ':']);
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let page = Path::new(file);
            if page.extension().is_none() {
                continue;
            }
            mentions += 1;
            if !repository_root().join(page).exists() || (!heading.is_empty() && !has_heading(page, heading)) {
                violations.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(mentions > 20, "only {mentions} paths were found");
    assert_no_violations("paths of pages that do not exist", &violations);
}

/// Each example follows the path of its file, which is the last text in backticks before it.
#[test]
fn the_examples_of_style_are_in_the_code() {
    let without_layout = |code: &str| code.split_whitespace().collect::<String>();
    let page = read_repository_file(Path::new("docs/internals/style.md"));
    let sections = Vec::from_iter(page.split("```rust"));
    assert_eq!(sections.len() - 1, 3, "the page has three examples");

    for pair in sections.windows(2) {
        let path = pair[0].rsplit('`').nth(1).expect("a path");
        let (example, _) = pair[1].split_once("```").expect("the end of the example");
        let code = without_layout(&read_repository_file(Path::new(path)));
        assert!(
            code.contains(&without_layout(example)),
            "{path} no longer has:{example}"
        );
    }
}

#[test]
fn paths_in_architecture_doc_exist() {
    let text = read_repository_file(Path::new("docs/internals/architecture.md"));
    let mut path_count = 0;
    let mut violations = Vec::new();
    for word in text.split(|c: char| c == '`' || c.is_whitespace()) {
        let word = word.trim_end_matches(['.', ',', ';', ':', ')']);
        let looks_like_path =
            word.contains('/') && (word.ends_with(".rs") || word.ends_with(".md") || word.ends_with('/'));
        // Skip Markdown links, which the test `markdown_links_resolve` checks.
        if looks_like_path && !word.contains("](") && !word.contains("://") && !word.starts_with('/') {
            path_count += 1;
            if !repository_root().join(word).exists() {
                violations.push(word.to_owned());
            }
        }
    }
    assert!(
        path_count > 20,
        "docs/internals/architecture.md names only {path_count} files"
    );
    assert_no_violations(
        "docs/internals/architecture.md names files that do not exist",
        &violations,
    );
}

/// The names of all test functions.
fn test_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in repository_files()
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
    {
        let text = read_repository_file(path);
        // These suites have their own `main`, so their cases have no attribute.
        if path.ends_with("runtime/engine/exec/tests/tunnel.rs")
            || path.ends_with("runtime/engine/exec/tests/https_process.rs")
        {
            let cases = text.split("\nfn ").skip(1);
            names.extend(cases.filter_map(|rest| Some(rest.split_once('(')?.0.to_owned())));
        }
        for attribute in ["#[test]", "#[tokio::test"] {
            let tests = text.split(attribute).skip(1);
            names.extend(tests.filter_map(|rest| Some(rest.split_once("fn ")?.1.split_once('(')?.0.to_owned())));
        }
    }
    names
}

#[test]
fn security_model_claims_reference_existing_tests() {
    let page = read_repository_file(Path::new("docs/reference/security-model.md")).replace('\n', " ");
    let table = read_repository_file(Path::new("tests/tidy/security-model.txt"));
    assert!(table.lines().count() > 50, "the table is missing or truncated");
    let existing_tests = test_names();
    let mut violations = Vec::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let (quotation, tests) = line.split_once(" | ").unwrap_or_else(|| panic!("{line}"));
        if !page.contains(quotation) {
            violations.push(format!("the page does not say {quotation:?}"));
        }
        if !tests.starts_with("untested: ") {
            let missing = tests.split(' ').filter(|name| !existing_tests.contains(*name));
            violations.extend(missing.map(|name| format!("there is no test {name:?}")));
        }
    }
    assert_no_violations("tests/tidy/security-model.txt is out of date", &violations);
}
