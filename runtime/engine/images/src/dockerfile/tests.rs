//! Dockerfile parser tests.

use super::*;

/// Formats each instruction as `line KEYWORD [flags] arguments {heredocs}`.
fn parse_and_format(text: &str) -> Vec<String> {
    let parsed = Dockerfile::parse(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
    let instructions = parsed.instructions.iter().map(|instruction| {
        let documents = instruction.heredocs.iter().map(|document| {
            let HereDocument {
                name, content, expand, ..
            } = document;
            format!(" {{{name} {expand} {content:?}}}")
        });
        format!("{} {instruction}{}", instruction.line, documents.collect::<String>())
    });
    instructions.collect()
}

#[test]
fn parses_instructions_with_line_numbers() {
    let text = "# syntax=docker/dockerfile:1\r\n# a comment\r\nfrom --platform=linux/amd64 a:1 as x\r\n\r\n  \
                RUN echo a \\\r\n  # in the middle\r\n\r\n  && echo b\r\nCMD\r\n";
    assert_eq!(
        parse_and_format(text),
        [
            "3 FROM --platform=linux/amd64 a:1 as x",
            "5 RUN echo a   && echo b",
            "9 CMD "
        ]
    );
    let text = "# escape=`\nFROM a\nRUN a`\n b\nCOPY a\\b /c\\";
    assert_eq!(parse_and_format(text), ["2 FROM a", "3 RUN a b", "5 COPY a\\b /c\\"]);
    assert_eq!(
        parse_and_format("FROM a\nRUN x \\\\\nRUN y"),
        ["1 FROM a", "2 RUN x \\\\", "3 RUN y"]
    );
}

#[test]
fn only_leading_flags_are_parsed() {
    let text = "FROM a\nCOPY --chown=1:2 --link --from=x a --b c\nRUN --mount=type=bind,source='a b' -- --x\nENV --a=b";
    let parsed = Dockerfile::parse(text).expect("a Dockerfile");
    let copy = &parsed.instructions[1];
    assert_eq!(
        [copy.flag("chown"), copy.flag("link"), copy.flag("b")],
        [Some("1:2"), Some(""), None]
    );
    assert_eq!(copy.arguments, "a --b c");
    let run = &parsed.instructions[2];
    assert_eq!(
        (run.flag("mount"), run.arguments.as_str()),
        (Some("type=bind,source=a b"), "--x")
    );
    assert_eq!(parsed.instructions[3].arguments, "--a=b");
}

#[test]
fn json_arrays_ignore_trailing_text() {
    let text = "FROM a\nCMD [\"x\", \"y\"] # why\nRUN [ -f /x ] && y\nCMD []";
    let parsed = Dockerfile::parse(text).expect("a Dockerfile");
    let lists: Vec<Option<Vec<String>>> = parsed.instructions.iter().map(Instruction::json_arguments).collect();
    let list = vec!["x".to_owned(), "y".to_owned()];
    assert_eq!(lists, [None, Some(list), None, Some(Vec::new())]);
}

#[test]
fn parses_heredocs() {
    let text = "FROM a\nRUN <<EOF\n  # no comment\nEOF\nRUN python3 <<-'A B' > /x && cat <<\"C\"\n\tone\n\tA B\ntwo\nC\nCOPY <<a <<b /d/\n1\na\nb\n\
                RUN cat <<<EOF; echo '<<X' \"<<Y\" $((1 << 2))\nONBUILD RUN <<E\nx\nE\nRUN cat <<\\EOF > /x\n$y\nEOF\n";
    assert_eq!(
        parse_and_format(text),
        [
            "1 FROM a",
            "2 RUN <<EOF {EOF true \"  # no comment\\n\"}",
            "5 RUN python3 <<-'A B' > /x && cat <<\"C\" {A B false \"one\\n\"} {C false \"two\\n\"}",
            "10 COPY <<a <<b /d/ {a true \"1\\n\"} {b true \"\"}",
            "14 RUN cat <<<EOF; echo '<<X' \"<<Y\" $((1 << 2))",
            "15 ONBUILD RUN <<E {E true \"x\\n\"}",
            "18 RUN cat <<\\EOF > /x {EOF true \"$y\\n\"}",
        ]
    );
}

#[test]
fn errors_include_the_line_number() {
    for (text, error) in [
        ("", "on line 1: file with no instructions"),
        ("# only\n", "on line 1: file with no instructions"),
        ("FROM a\n\nBOGUS x", "on line 3: unknown instruction: BOGUS"),
        ("FROM a\nRUN", "on line 2: RUN requires at least one argument"),
        (
            "FROM a\nRUN <<EOF\nx",
            "on line 2: unterminated heredoc: there is no line \"EOF\"",
        ),
        (
            "FROM a\nCMD [\"x\", 1]",
            "on line 2: CMD: when using JSON array syntax, arrays must be comprised of strings only",
        ),
        ("FROM a\nARG A = 1", "on line 2: ARG: names can not be blank"),
        (
            "FROM a\nCOPY --chown a b",
            "on line 2: COPY: missing a value on flag: chown",
        ),
        (
            "FROM a\nCOPY --chown=1 --chown=2 a b",
            "on line 2: COPY: duplicate flag specified: chown",
        ),
        (
            "# escape=x\nFROM a",
            "on line 1: invalid escape token \"x\": it is either ` or \\",
        ),
        (
            "# syntax=a\n# syntax=b\nFROM a",
            "on line 2: only one syntax parser directive can be used",
        ),
    ] {
        let found = Dockerfile::parse(text).expect_err(text).to_string();
        assert_eq!(found, format!("dockerfile parse error {error}"));
    }
}
