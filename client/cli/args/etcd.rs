//! The command line and the environment of `etcd`, read as Go reads them.

mod flags;

pub(crate) use flags::{CLIENTS, PEERS, described};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use flags::{FLAGS, Kind};

/// The words cannot be read.
pub(crate) const UNREADABLE: u8 = 2;

/// The words can be read, but not carried out.
pub(crate) const CONTRADICTORY: u8 = 1;

/// What is in front of the name of each variable.
const PREFIX: &str = "ETCD_";

/// Why nothing is started: the exit code and the reason.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) code: u8,
    pub(crate) text: String,
}

/// A refusal of what can be read.
pub(crate) fn refuse(text: impl Into<String>) -> Refused {
    Refused {
        code: CONTRADICTORY,
        text: text.into(),
    }
}

fn unreadable(text: String) -> Refused {
    Refused {
        code: UNREADABLE,
        text,
    }
}

/// A setting of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The flag's name.
    pub(crate) name: String,
    /// Its value as a flag would have it.
    pub(crate) value: String,
    /// File, line and key, for people.
    pub(crate) place: String,
}

/// What a command line asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Serve(Line),
    Version,
    Help,
}

/// Flags with their values, of the command line or of the environment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    given: BTreeMap<&'static str, String>,
    /// What was given and has no effect.
    pub(crate) warnings: Vec<String>,
}

impl Line {
    /// The value of a flag that was given.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.given.get(name).map(String::as_str)
    }
}

/// Reads a command line without the program's name, and the environment.
///
/// The file that they name is read by `load`.
pub(crate) fn read(
    words: &[OsString],
    environment: &[(String, String)],
    load: &dyn Fn(&Path) -> Result<Vec<Setting>, String>,
) -> Result<Request, Refused> {
    let mut line = Line::default();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let text = text_of(word)?;
        if let Some((_, why)) = flags::COMMANDS.iter().find(|(command, _)| *command == text) {
            return Err(refuse(format!("'etcd {text}' is not supported: {why}")));
        }
        let bare = text
            .strip_prefix("--")
            .or_else(|| text.strip_prefix('-'))
            .filter(|bare| !bare.is_empty());
        let Some(bare) = bare else {
            return Err(unreadable(format!("'{text}' is not a valid flag")));
        };
        if bare.starts_with(['-', '=']) {
            return Err(unreadable(format!("bad flag syntax: {text}")));
        }
        let (name, value) = match bare.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (bare, None),
        };
        if matches!(name, "help" | "h") {
            return Ok(Request::Help);
        }
        let Some((name, kind, _)) = FLAGS.iter().find(|(known, _, _)| known == name) else {
            return Err(unreadable(format!("flag provided but not defined: -{name}")));
        };
        let value = match value {
            Some(value) => value,
            None if kind.is_bool(name) => "true",
            None => match words.next() {
                Some(word) => text_of(word)?,
                None => return Err(unreadable(format!("flag needs an argument: -{name}"))),
            },
        };
        line.take(name, *kind, value)
            .map_err(|why| unreadable(format!("{why} for -{name}: parse error")))?;
    }
    if line.get("version") == Some("true") {
        return Ok(Request::Version);
    }
    line.take_environment(environment)?;
    let file = line.get("config-file").filter(|file| !file.is_empty());
    if let Some(file) = file.map(PathBuf::from) {
        line.take_file(load(&file).map_err(refuse)?)?;
    }
    line.check()?;
    Ok(Request::Serve(line))
}

fn text_of(word: &OsString) -> Result<&str, Refused> {
    let word = word.to_str();
    word.ok_or_else(|| unreadable("a word of the command line is not UTF-8".to_owned()))
}

impl Line {
    /// The last value of a flag counts.
    fn take(&mut self, name: &'static str, kind: Kind, value: &str) -> Result<(), String> {
        let value = match value {
            _ if !kind.is_bool(name) => value,
            "1" | "t" | "T" | "TRUE" | "true" | "True" => "true",
            "0" | "f" | "F" | "FALSE" | "false" | "False" => "false",
            _ => return Err(format!("invalid boolean value {value:?}")),
        };
        self.given.insert(name, value.to_owned());
        Ok(())
    }

    /// Variables count where no flag was given; an empty one counts as none.
    fn take_environment(&mut self, environment: &[(String, String)]) -> Result<(), Refused> {
        for (variable, value) in environment {
            let Some(name) = variable.strip_prefix(PREFIX) else {
                continue;
            };
            let name = name.to_ascii_lowercase().replace('_', "-");
            // Images set this one to say what they hold.
            if value.is_empty() || name == "version" {
                continue;
            }
            match FLAGS.iter().find(|(known, _, _)| *known == name) {
                None => self
                    .warnings
                    .push(format!("unrecognized environment variable {variable}")),
                Some((name, _, _)) if self.given.contains_key(name.as_str()) => {}
                Some((name, kind, _)) => self
                    .take(name, *kind, value)
                    .map_err(|why| unreadable(format!("{why} for {variable}: parse error")))?,
            }
        }
        Ok(())
    }

    /// A file counts alone, as in etcd.
    fn take_file(&mut self, settings: Vec<Setting>) -> Result<(), Refused> {
        let ignored: Vec<String> = self
            .given
            .keys()
            .filter(|name| **name != "config-file")
            .map(|name| format!("--{name}"))
            .collect();
        if !ignored.is_empty() {
            let ignored = ignored.join(", ");
            self.warnings.push(format!(
                "--config-file: the file counts alone, {ignored} is ignored"
            ));
        }
        self.given.clear();
        for setting in settings {
            let Setting { name, value, place } = setting;
            let known = FLAGS
                .iter()
                .find(|(known, kind, _)| *known == name && !matches!(kind, Kind::Gone(_)));
            let known = known.filter(|(known, _, _)| !matches!(known.as_str(), "config-file" | "version"));
            let Some((name, kind, _)) = known else {
                return Err(refuse(format!("{place}: there is no such setting")));
            };
            self.take(name, *kind, &value)
                .map_err(|why| refuse(format!("{place}: {why}")))?;
        }
        Ok(())
    }

    /// Refuses what is not supported, and notes what has no effect.
    fn check(&mut self) -> Result<(), Refused> {
        for (name, kind, _) in FLAGS.iter() {
            let Some(value) = self.given.get(name.as_str()) else {
                continue;
            };
            match kind {
                Kind::Text | Kind::Bool => {}
                Kind::Only(values, _) if values.contains(&value.as_str()) => {}
                Kind::Only(values, why) => {
                    let known: Vec<&str> = values.iter().copied().filter(|known| !known.is_empty()).collect();
                    let known = known.join(", ");
                    return Err(refuse(format!(
                        "--{name} {value:?} is not supported: it can be {known}; {why}"
                    )));
                }
                Kind::Never(_) if value.is_empty() => {}
                Kind::Never(why) => {
                    return Err(refuse(format!("--{name} is not supported: {why}")));
                }
                Kind::Always(_) if value == "true" => {}
                Kind::Always(why) | Kind::Idle(why) | Kind::IdleBool(why) => {
                    self.warnings.push(format!("--{name} has no effect: {why}"));
                }
                Kind::Gone(hint) => {
                    return Err(refuse(format!("--{name} is not supported any more: {hint}")));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &str, environment: &[(&str, &str)]) -> Result<Request, Refused> {
        let words: Vec<OsString> = words.split_whitespace().map(OsString::from).collect();
        let environment: Vec<(String, String)> = environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        read(&words, &environment, &|file| {
            let setting = |name: &str, value: &str| Setting {
                name: name.to_owned(),
                value: value.to_owned(),
                place: format!("{} line 1: {name}", file.display()),
            };
            match file.to_str() {
                Some("sound") => Ok(vec![setting("name", "file"), setting("debug", "true")]),
                Some("odd") => Ok(vec![setting("nam", "file")]),
                Some("bad") => Ok(vec![setting("debug", "perhaps")]),
                _ => Err("gone: no such file".to_owned()),
            }
        })
    }

    fn served(words: &str, environment: &[(&str, &str)]) -> Line {
        match line(words, environment) {
            Ok(Request::Serve(line)) => line,
            other => panic!("{words}: {other:?}"),
        }
    }

    #[test]
    fn one_dash_or_two_and_an_equals_sign_or_a_blank() {
        for words in ["--name a", "-name a", "--name=a", "-name=a", "-name b -name a"] {
            assert_eq!(served(words, &[]).get("name"), Some("a"), "{words}");
        }
        let line = served("--debug --enable-v2=T --name --odd -snapshot=false", &[]);
        assert_eq!(
            (line.get("debug"), line.get("name")),
            (Some("true"), Some("--odd"))
        );
        assert_eq!(
            line.warnings,
            ["--snapshot has no effect: 2.x takes it from command lines of 0.4, and ignores it as well"]
        );
        for words in ["-version", "--version", "--version=1 --name x"] {
            assert_eq!(self::line(words, &[]), Ok(Request::Version), "{words}");
        }
        assert_eq!(self::line("--help --nonsense", &[]), Ok(Request::Help));
    }

    #[test]
    fn the_environment_counts_where_no_flag_is_given() {
        let environment = [
            ("ETCD_NAME", "env"),
            ("ETCD_SNAPSHOT_COUNT", "5"),
            ("ETCD_CORS", ""),
            ("ETCD_VERSION", "v3.4.23"),
            ("ETCD_NONSENSE", "1"),
            ("ETCDCTL_API", "2"),
        ];
        let line = served("--name flag", &environment);
        assert_eq!((line.get("name"), line.get("cors")), (Some("flag"), None));
        assert_eq!(line.get("snapshot-count"), Some("5"));
        assert_eq!(line.warnings, ["unrecognized environment variable ETCD_NONSENSE"]);
    }

    #[test]
    fn a_file_counts_alone() {
        let line = served("--name flag --config-file sound", &[("ETCD_CORS", "*")]);
        assert_eq!(
            (line.get("name"), line.get("debug"), line.get("cors")),
            (Some("file"), Some("true"), None)
        );
        assert_eq!(
            line.warnings,
            ["--config-file: the file counts alone, --cors, --name is ignored"]
        );
        let line = served("", &[("ETCD_CONFIG_FILE", "sound")]);
        assert_eq!((line.get("name"), line.warnings.len()), (Some("file"), 0));
    }

    #[test]
    fn what_is_not_there_is_refused_by_name() {
        for (words, code, text) in [
            ("--nonsense", 2, "flag provided but not defined: -nonsense"),
            ("start", 2, "'start' is not a valid flag"),
            ("--debug true", 2, "'true' is not a valid flag"),
            ("--", 2, "'--' is not a valid flag"),
            ("---name", 2, "bad flag syntax: ---name"),
            ("--=x", 2, "bad flag syntax: --=x"),
            ("--name", 2, "flag needs an argument: -name"),
            (
                "--debug=maybe",
                2,
                "invalid boolean value \"maybe\" for -debug: parse error",
            ),
            (
                "--wal-dir a",
                1,
                "--wal-dir is not supported: log and images are in --data-dir; mount the disk of your choice there",
            ),
            (
                "gateway start",
                1,
                "'etcd gateway' is not supported: 'berth proxy', or --proxy on, is a gateway to the members",
            ),
            (
                "grpc-proxy start",
                1,
                "'etcd grpc-proxy' is not supported: 'berth proxy', or --proxy on, passes gRPC on to the members",
            ),
            ("--config-file x", 1, "gone: no such file"),
            (
                "--config-file odd",
                1,
                "odd line 1: nam: there is no such setting",
            ),
            (
                "--config-file bad",
                1,
                "bad line 1: debug: invalid boolean value \"perhaps\"",
            ),
            (
                "--enable-v2=false",
                1,
                "--enable-v2 \"false\" is not supported: it can be true; the v2 API is always served",
            ),
            (
                "-peers a:7001",
                1,
                "--peers is not supported any more: name the members with --initial-cluster",
            ),
        ] {
            let refused = line(words, &[]).expect_err(words);
            assert_eq!((refused.code, refused.text.as_str()), (code, text));
        }
        served(
            "--proxy off --client-cert-auth=false --cert-file= --logger zap",
            &[],
        );
        let refused = line("", &[("ETCD_DEBUG", "x")]).expect_err("a bad variable");
        assert_eq!(
            refused.text,
            "invalid boolean value \"x\" for ETCD_DEBUG: parse error"
        );
    }
}
