//! Key globs with Go's `path.Match` syntax: `*` and `?` never match a slash, and `[a-z]` matches one character.

/// Whether a key matches the glob. A malformed pattern matches nothing.
pub(super) fn matches(pattern: &str, key: &str) -> bool {
    let parts = pattern.split('/').count();
    parts == key.split('/').count()
        && pattern.split('/').zip(key.split('/')).all(|(pattern, name)| {
            let (pattern, name): (Vec<char>, Vec<char>) = (pattern.chars().collect(), name.chars().collect());
            matches_segment(&pattern, &name)
        })
}

/// Matches one path segment. Backtracks only to the last `*`, so it runs in O(pattern length × name length).
fn matches_segment(pattern: &[char], name: &[char]) -> bool {
    let (mut at, mut read) = (0, 0);
    let mut star = None;
    while read < name.len() {
        if pattern.get(at) == Some(&'*') {
            at += 1;
            star = Some((at, read));
        } else if let Some(next) = pattern.get(at..).and_then(|rest| match_char(rest, name[read])) {
            at += next;
            read += 1;
        } else if let Some((after, from)) = star {
            star = Some((after, from + 1));
            (at, read) = (after, from + 1);
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|rest| *rest == '*')
}

/// Matches `letter` against the first element of a glob pattern. Returns that element's length, or `None` on
/// a mismatch.
fn match_char(pattern: &[char], letter: char) -> Option<usize> {
    match pattern {
        ['?', ..] => Some(1),
        ['\\', wanted, ..] => (*wanted == letter).then_some(2),
        ['[', class @ ..] => {
            let end = class.iter().skip(1).position(|end| *end == ']')? + 1;
            let (is_negated, class) = match &class[..end] {
                ['^', rest @ ..] => (true, rest),
                class => (false, class),
            };
            (class_contains(class, letter) != is_negated).then_some(end + 2)
        }
        [wanted, ..] => (*wanted == letter).then_some(1),
        [] => None,
    }
}

fn class_contains(class: &[char], letter: char) -> bool {
    match class {
        [first, '-', last, rest @ ..] => (*first..=*last).contains(&letter) || class_contains(rest, letter),
        [one, rest @ ..] => *one == letter || class_contains(rest, letter),
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn globs_match_like_go() {
        for (pattern, key, expected) in [
            ("/a/*", "/a/b", true),
            ("/a/*", "/a/b/c", false),
            ("/a/*", "/a", false),
            ("/*/port", "/web/port", true),
            ("/a/w*b?", "/a/wweb1", true),
            ("/a/w*b?", "/a/web", false),
            ("/a/*b*c*", "/a/xbxbc", true),
            ("/a/[a-c]x", "/a/bx", true),
            ("/a/[^a-c]x", "/a/bx", false),
            ("/a/[^a-c]x", "/a/dx", true),
            ("/a/[a", "/a/a", false),
            (r"/a/\*", "/a/*", true),
            (r"/a/\*", "/a/b", false),
            ("/a/größe", "/a/größe", true),
        ] {
            assert_eq!(matches(pattern, key), expected, "{pattern} {key}");
        }
        let long = "a".repeat(3000);
        assert!(!matches(&"*a".repeat(1000), &format!("{long}b")));
    }
}
