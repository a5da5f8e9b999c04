//! The commands and flags of Docker Compose that Berth lacks, each with its reason.

const NO_BUILDX: &str = "Berth builds with its engine's own builder, and not with buildx";
const NO_ATTESTATIONS: &str = "Berth's builder makes no attestations";
const NO_WATCH: &str = "Berth does not watch files; bind the source for development, or repeat up";
const ONLY_RESOLVED: &str = "Berth prints only the checked and resolved project";
const NO_DIGESTS: &str = "Berth records images by their IDs at each deploy, and does not ask registries for digests";

/// The subcommand, which is empty for `compose` itself; the flag or subcommand; and the reason.
const UNSUPPORTED: [(&str, &str, &str); 23] = [
    ("", "--all-resources", "Berth creates only what a service uses"),
    ("", "bridge", "Berth does not convert projects for other platforms"),
    ("", "publish", "Berth does not store projects in registries"),
    ("", "watch", NO_WATCH),
    ("build", "--builder", NO_BUILDX),
    ("build", "--check", NO_BUILDX),
    ("build", "--print", NO_BUILDX),
    ("build", "--provenance", NO_ATTESTATIONS),
    ("build", "--sbom", NO_ATTESTATIONS),
    (
        "build",
        "--ssh",
        "Berth's builder cannot reach an ssh agent; use a build secret",
    ),
    ("config", "--environment", ONLY_RESOLVED),
    (
        "config",
        "--hash",
        "Berth detects changes in another way; see up --dry-run",
    ),
    ("config", "--lock-image-digests", NO_DIGESTS),
    ("config", "--models", "Berth runs no language models"),
    ("config", "--no-consistency", ONLY_RESOLVED),
    ("config", "--no-env-resolution", ONLY_RESOLVED),
    ("config", "--no-interpolate", ONLY_RESOLVED),
    ("config", "--no-normalize", ONLY_RESOLVED),
    ("config", "--no-path-resolution", ONLY_RESOLVED),
    ("config", "--resolve-image-digests", NO_DIGESTS),
    ("config", "--variables", ONLY_RESOLVED),
    ("up", "--watch", NO_WATCH),
    ("up", "-w", NO_WATCH),
];

/// `path` has the subcommands before the unknown `name`.
pub(super) fn explain(path: &[String], name: &str) -> Option<String> {
    let command = path.get(1).map_or("", String::as_str);
    path.first().filter(|first| *first == "compose")?;
    let (.., reason) = UNSUPPORTED.iter().find(|row| (row.0, row.1) == (command, name))?;
    Some(format!("{} {name} is not supported: {reason}", path.join(" ")))
}

#[cfg(test)]
mod tests {
    use clap::{Arg, CommandFactory as _};

    use super::super::usage_error_hint;
    use super::*;
    use crate::args::Cli;

    /// Each line has a command and its flags.
    const HELP: &str = include_str!("compose-5.5.1.txt");

    fn is_spelled(argument: &Arg, flag: &str) -> bool {
        let mut names = argument
            .get_long()
            .into_iter()
            .chain(argument.get_all_aliases().unwrap_or_default());
        names.any(|name| flag.strip_prefix("--") == Some(name))
            || argument.get_short().is_some_and(|letter| flag == format!("-{letter}"))
    }

    fn refusal(words: &[&str]) -> String {
        let line = Vec::from_iter(["berth", "compose"].iter().chain(words).map(std::ffi::OsString::from));
        let error = Cli::command().try_get_matches_from(&line).unwrap_err();
        usage_error_hint(&error, &line).unwrap_or_default()
    }

    #[test]
    fn everything_of_docker_compose_works_or_is_refused_with_a_reason() {
        let mut root = Cli::command();
        root.build();
        let (compose, mut refused) = (root.find_subcommand("compose").unwrap(), 0);
        for line in HELP.lines().filter(|line| !line.starts_with('#')) {
            let (name, flags) = line.split_once(':').unwrap();
            let Some(command) = compose.find_subcommand(name).or(name.is_empty().then_some(compose)) else {
                assert!(
                    refusal(&[name]).starts_with(&format!("compose {name} is not supported: ")),
                    "{name}"
                );
                refused += 1;
                continue;
            };
            for flag in flags.split_whitespace() {
                if !command.get_arguments().any(|argument| is_spelled(argument, flag)) {
                    let words = Vec::from_iter([name, flag].into_iter().filter(|word| !word.is_empty()));
                    let wanted = format!("compose {} is not supported: ", words.join(" "));
                    assert!(refusal(&words).starts_with(&wanted), "{words:?}");
                    refused += 1;
                }
            }
        }
        assert_eq!(refused, UNSUPPORTED.len());
    }

    #[test]
    fn spellings_from_fingers_and_scripts_are_accepted() {
        for line in [
            "exec -it web sh",
            "exec -ti web sh",
            "exec -iT web sh",
            "exec -Tu root web sh",
            "exec --interactive=false web sh",
            "run --rm -it --remove-orphans web",
            "run -Td web",
            "build --progress plain --parallel --force-rm",
            "--parallel -1 up -d --no-color --menu=false -y",
            "ps --orphans=false",
            "config -o out.yml web",
        ] {
            let words = ["berth", "compose"].into_iter().chain(line.split(' '));
            assert!(Cli::command().try_get_matches_from(words).is_ok(), "{line}");
        }
    }
}
