//! Which tests a command runs. `tests/schedule.txt` lists the first tier, and all other tests are the second.

use anyhow::{bail, ensure};

use super::catalog::Test;
use super::schedule;

/// The sections of the schedule that make up the first tier.
const FIRST_TIER_SECTIONS: [&str; 2] = ["quick", "features"];

/// Which tests to run.
#[derive(Debug)]
pub(crate) enum TestSelection {
    /// The part of the first tier that `cargo xtask check` runs.
    Quick,
    FirstTier,
    SecondTier,
    All,
    /// The tests whose full name contains one of `wanted`, if there are any, and none of `excluded`.
    Named {
        wanted: Vec<String>,
        excluded: Vec<String>,
    },
}

impl TestSelection {
    /// Parses the arguments of `cargo xtask test`.
    pub(crate) fn parse(arguments: &[String]) -> anyhow::Result<Self> {
        match arguments {
            [] => return Ok(Self::FirstTier),
            [flag] if flag == "--rest" => return Ok(Self::SecondTier),
            [flag] if flag == "--all" => return Ok(Self::All),
            _ => {}
        }
        let mut groups = arguments.split(|argument| argument == "--except");
        let wanted = groups.next().unwrap_or_default().to_vec();
        let excluded: Vec<String> = groups.flatten().cloned().collect();
        if let Some(flag) = wanted.iter().chain(&excluded).find(|name| name.starts_with("--")) {
            bail!("unexpected {flag}: use cargo xtask test [--all | --rest | NAME.. [--except NAME..]]");
        }
        Ok(Self::Named { wanted, excluded })
    }

    /// Whether it needs the second tier's programs and packages.
    pub(crate) fn has_second_tier(&self) -> bool {
        !matches!(self, Self::Quick | Self::FirstTier)
    }

    /// Returns the required setup steps and the selected tests. Only the second tier has setup steps.
    pub(super) fn select(&self, all: Vec<Test>) -> anyhow::Result<(Vec<Test>, Vec<Test>)> {
        let (mut setup, mut tests): (Vec<Test>, Vec<Test>) = all.into_iter().partition(Test::is_setup);
        let is_first_tier = |test: &Test| {
            FIRST_TIER_SECTIONS
                .iter()
                .any(|name| schedule::is_in_section(name, test))
        };
        if matches!(self, Self::SecondTier | Self::All) {
            schedule::check_rules(&tests)?;
        }
        match self {
            Self::Quick => tests.retain(|test| schedule::is_in_section("quick", test)),
            Self::FirstTier => tests.retain(is_first_tier),
            Self::SecondTier => tests.retain(|test| !is_first_tier(test)),
            Self::All => {}
            Self::Named { wanted, excluded } => {
                let names: Vec<String> = tests.iter().map(Test::full_name).collect();
                for part in wanted.iter().chain(excluded) {
                    ensure!(
                        names.iter().any(|name| name.contains(part)),
                        "no test has {part:?} in its name"
                    );
                }
                tests.retain(|test| {
                    let name = test.full_name();
                    let has_any = |parts: &[String]| parts.iter().any(|part| name.contains(part));
                    (wanted.is_empty() || has_any(wanted)) && !has_any(excluded)
                });
            }
        }
        ensure!(!tests.is_empty(), "no test is selected");
        setup.retain(|step| {
            let needs_step = |test: &Test| test.program == step.program && !is_first_tier(test);
            tests.iter().any(needs_step)
        });
        Ok((setup, tests))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(line: &str) -> anyhow::Result<String> {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let all = ["berth-store", "cli", "clients", "cluster"].map(Test::example).into();
        let (_, tests) = TestSelection::parse(&arguments)?.select(all)?;
        Ok(Vec::from_iter(tests.iter().map(|test| &*test.program.name)).join(" "))
    }

    #[test]
    fn a_part_and_its_exception_cover_all_tests() -> anyhow::Result<()> {
        assert_eq!(select("cli")?, "cli clients");
        assert_eq!(select("--except cli")?, "berth-store cluster");
        assert_eq!(select("cli --except clients cluster")?, "cli");
        assert!(select("typo").is_err() && select("--except typo").is_err() && select("cli --all").is_err());
        Ok(())
    }

    #[test]
    fn the_first_tier_has_the_tests_of_all_crates() -> anyhow::Result<()> {
        assert_eq!(select("")?, "berth-store");
        Ok(())
    }
}
