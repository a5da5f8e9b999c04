//! What `ARG` defines, and who sees it.

use std::collections::BTreeMap;

use berth_images::{architecture, expand};

/// Arguments that need no `ARG` to be seen by commands, and that change no image.
const OF_PROXIES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];

/// What a client may give to every build: the time that files of an image are to have.
const TIME: &str = "SOURCE_DATE_EPOCH";

/// The values of arguments at one point of a Dockerfile.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    /// What the request gives.
    given: BTreeMap<String, Option<String>>,
    /// What was defined before the first stage.
    global: BTreeMap<String, String>,
    /// `NAME=VALUE`, the last one of a name first.
    own: Vec<String>,
}

impl Variables {
    /// In front of the first stage; `target` is the stage that the request names, if it names one.
    pub(crate) fn new(given: &BTreeMap<String, Option<String>>, target: &str) -> Self {
        let arch = architecture();
        let platform = format!("linux/{arch}");
        let known = [
            ("TARGETPLATFORM", platform.as_str()),
            ("TARGETOS", "linux"),
            ("TARGETARCH", arch),
            ("TARGETVARIANT", ""),
            ("TARGETSTAGE", if target.is_empty() { "default" } else { target }),
            ("BUILDPLATFORM", platform.as_str()),
            ("BUILDOS", "linux"),
            ("BUILDARCH", arch),
            ("BUILDVARIANT", ""),
        ];
        let known = known.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Self {
            given: given.clone(),
            global: known.into(),
            own: Vec::new(),
        }
    }

    /// At the beginning of a stage: it sees what it defines itself, and what the stage has that it begins with.
    pub(crate) fn of_stage(&self, inherited: &[String]) -> Self {
        Self {
            own: inherited.to_vec(),
            ..self.clone()
        }
    }

    /// Takes a word of an `ARG` in front of the first stage.
    pub(crate) fn define_global(&mut self, word: &str) {
        if let Some((name, value)) = self.value_of(word) {
            self.global.insert(name, value);
        }
    }

    /// Takes a word of an `ARG` in a stage.
    pub(crate) fn define(&mut self, word: &str) {
        if let Some((name, value)) = self.value_of(word) {
            self.own.retain(|entry| !is_of(entry, &name));
            self.own.insert(0, format!("{name}={value}"));
        }
    }

    /// Takes the words of an `ENV`: from there on the variable counts.
    pub(crate) fn give_way(&mut self, words: &[String]) {
        let has_pairs = words.first().is_some_and(|word| word.contains('='));
        let names = words.iter().take(if has_pairs { words.len() } else { 1 });
        for name in names.filter_map(|word| word.split('=').next()) {
            self.own.retain(|entry| !is_of(entry, name));
        }
    }

    /// `NAME=DEFAULT` or `NAME`: what the request says goes before the default, and that before what is known.
    fn value_of(&self, word: &str) -> Option<(String, String)> {
        let (name, default) = match word.split_once('=') {
            Some((name, default)) => (name, Some(default)),
            None => (word, None),
        };
        let given = self.given.get(name).cloned().flatten();
        let value = given
            .or_else(|| default.map(ToOwned::to_owned))
            .or_else(|| self.global.get(name).cloned())?;
        Some((name.to_owned(), value))
    }

    /// What texts may name in front of the first stage.
    pub(crate) fn expand_global(&self, text: &str, escape: char) -> Result<String, &'static str> {
        expand(text, &self.global(), escape)
    }

    /// `NAME=VALUE` of all that is defined there.
    pub(crate) fn global(&self) -> Vec<String> {
        let global = self.global.iter();
        global.map(|(name, value)| format!("{name}={value}")).collect()
    }

    /// What texts may name in this stage, before the image's own variables.
    pub(crate) fn own(&self) -> &[String] {
        &self.own
    }

    /// What commands see before the image's own variables, and what only where these say nothing: proxies need no definition.
    pub(crate) fn of_commands(&self, env: &[String]) -> (Vec<String>, Vec<String>) {
        let is_free = |entry: &&String| {
            let name = entry.split('=').next().unwrap_or_default();
            !env.iter().any(|other| is_of(other, name))
        };
        let mut defined = self.own.clone();
        defined.sort();
        let is_of_proxies = |name: &str| OF_PROXIES.iter().any(|known| known.eq_ignore_ascii_case(name));
        let silent = self.given.iter().filter_map(|(name, value)| {
            let is_defined = defined.iter().any(|entry| is_of(entry, name));
            let entry = format!("{name}={}", value.as_ref()?);
            (is_of_proxies(name) && !is_defined).then_some(entry)
        });
        let silent = silent.collect::<Vec<_>>();
        let silent = silent.iter().filter(is_free).cloned().collect();
        (defined, silent)
    }
}

fn is_of(entry: &str, name: &str) -> bool {
    entry.strip_prefix(name).is_some_and(|rest| rest.starts_with('='))
}

/// Whether an argument of the request has a meaning without an `ARG`.
pub(crate) fn is_predefined(name: &str) -> bool {
    let is_of_proxies = OF_PROXIES.iter().any(|known| known.eq_ignore_ascii_case(name));
    is_of_proxies || name == TIME || name.starts_with("BUILDKIT_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_and_their_scopes() {
        let given = [("A", Some("given")), ("B", None), ("http_proxy", Some("p"))];
        let given = given.map(|(name, value)| (name.to_owned(), value.map(ToOwned::to_owned)));
        let mut variables = Variables::new(&given.into(), "");
        variables.define_global("A=default");
        variables.define_global("B=b");
        variables.define_global("NONE");
        assert_eq!(
            variables.expand_global("$A-${B}-$NONE", '\\').as_deref(),
            Ok("given-b-")
        );
        let mut stage = variables.of_stage(&[]);
        assert!(stage.own().is_empty());
        for word in ["A", "B", "C=c", "NONE", "C=d"] {
            stage.define(word);
        }
        assert_eq!(stage.own(), ["C=d", "B=b", "A=given"]);
        let (defined, silent) = stage.of_commands(&["B=image".to_owned()]);
        assert_eq!(
            (defined, silent),
            (
                vec!["A=given".to_owned(), "B=b".to_owned(), "C=d".to_owned()],
                vec!["http_proxy=p".to_owned()]
            )
        );
        stage.give_way(&["A=1".to_owned(), "B=".to_owned()]);
        assert_eq!(stage.own(), ["C=d"]);
        assert_eq!(variables.of_stage(stage.own()).own(), ["C=d"]);
        stage.give_way(&["C".to_owned(), "x".to_owned()]);
        assert!(stage.own().is_empty());
    }
}
