//! Reads the commands out of a message, so that a test runs what Berth prints.

/// The subcommands and fixed values that advice uses.
const KEYWORDS: &str = "abandon access backup cluster compose create down drain grant hosts init join leave off \
                        promote rebalance restore-quorum rm rotate-ca scale service set stack token up update volume";

/// Whether a token continues a command: a keyword, a flag, or the name of a host or of something in the project.
fn is_argument(token: &str) -> bool {
    let has_prefix = ["-", "/", "host0", "host1", "host2", "shop", "db"].map(|prefix| token.starts_with(prefix));
    has_prefix.contains(&true) || KEYWORDS.split(' ').any(|keyword| keyword == token)
}

/// The commands in a message, in their order. Each ends at punctuation, at the end of its line, or where prose resumes.
pub(super) fn commands_in(message: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for clause in message.replace(". ", "\n").split(['\n', ',', ';', ':', '(', ')', '"']) {
        let mut tokens = clause.split_whitespace().peekable();
        while let Some(program) = tokens.find(|token| ["berth", "docker", "compose"].contains(token)) {
            let arguments: Vec<&str> = std::iter::from_fn(|| tokens.next_if(|token| is_argument(token))).collect();
            if !arguments.is_empty() {
                commands.push(format!("{program} {}", arguments.join(" ")));
            }
        }
    }
    commands
}

/// The first command in a message that begins with `start`.
#[track_caller]
pub(super) fn command_in(message: &str, start: &str) -> String {
    let found = commands_in(message).into_iter().find(|line| line.starts_with(start));
    assert!(found.is_some(), "no {start:?} is advised in:\n{message}");
    found.unwrap()
}

#[test]
fn commands_end_where_the_prose_resumes() {
    let message = "berth is locked out. Run berth hosts rm host1 here; then berth leave --force and berth join. host2 \
                   waits (berth volume promote shop_data.moved-1)";
    let expected = [
        "berth hosts rm host1",
        "berth leave --force",
        "berth join",
        "berth volume promote shop_data.moved-1",
    ];
    assert_eq!(commands_in(message), expected);
}
