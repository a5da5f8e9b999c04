//! `ARG` values and their scopes.

use std::collections::BTreeMap;

use berth_images::{expand_variables, host_architecture};

/// Predefined proxy arguments: visible to `RUN` without an `ARG`, and not recorded in the image.
const PROXY_ARGS: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];

/// Predefined argument for the timestamp of an image's files; accepted without an `ARG`.
const SOURCE_DATE_EPOCH: &str = "SOURCE_DATE_EPOCH";

/// The values of arguments at one point of a Dockerfile.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    /// The request's `--build-arg` values.
    build_args: BTreeMap<String, Option<String>>,
    /// Arguments defined before the first `FROM`.
    global: BTreeMap<String, String>,
    /// The stage's arguments as `NAME=VALUE`, newest first.
    stage_args: Vec<String>,
}

impl Variables {
    /// Creates the global scope; `target` is the requested stage, or empty.
    pub(crate) fn new(build_args: &BTreeMap<String, Option<String>>, target: &str) -> Self {
        let arch = host_architecture();
        let platform = format!("linux/{arch}");
        let predefined = [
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
        let predefined = predefined.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Self {
            build_args: build_args.clone(),
            global: predefined.into(),
            stage_args: Vec::new(),
        }
    }

    /// Creates a stage's scope, with the arguments inherited from its base stage.
    pub(crate) fn for_stage(&self, inherited: &[String]) -> Self {
        Self {
            stage_args: inherited.to_vec(),
            ..self.clone()
        }
    }

    /// Defines one `NAME[=DEFAULT]` of a global `ARG`.
    pub(crate) fn define_global(&mut self, token: &str) {
        if let Some((name, value)) = self.resolve_arg(token) {
            self.global.insert(name, value);
        }
    }

    /// Defines one `NAME[=DEFAULT]` of an `ARG` in a stage.
    pub(crate) fn define(&mut self, token: &str) {
        if let Some((name, value)) = self.resolve_arg(token) {
            self.stage_args.retain(|entry| !has_name(entry, &name));
            self.stage_args.insert(0, format!("{name}={value}"));
        }
    }

    /// Drops the arguments that an `ENV` instruction overrides.
    pub(crate) fn shadow_by_env(&mut self, tokens: &[String]) {
        let has_pairs = tokens.first().is_some_and(|token| token.contains('='));
        let names = tokens.iter().take(if has_pairs { tokens.len() } else { 1 });
        for name in names.filter_map(|token| token.split('=').next()) {
            self.stage_args.retain(|entry| !has_name(entry, name));
        }
    }

    /// Resolves `NAME[=DEFAULT]`. Precedence: `--build-arg`, the default, then the global value.
    fn resolve_arg(&self, token: &str) -> Option<(String, String)> {
        let (name, default) = match token.split_once('=') {
            Some((name, default)) => (name, Some(default)),
            None => (token, None),
        };
        let build_args = self.build_args.get(name).cloned().flatten();
        let value = build_args
            .or_else(|| default.map(ToOwned::to_owned))
            .or_else(|| self.global.get(name).cloned())?;
        Some((name.to_owned(), value))
    }

    /// Expands variables in the global scope.
    pub(crate) fn expand_global(&self, text: &str, escape: char) -> Result<String, &'static str> {
        expand_variables(text, &self.global_args(), escape)
    }

    /// The global arguments as `NAME=VALUE`.
    pub(crate) fn global_args(&self) -> Vec<String> {
        let global = self.global.iter();
        global.map(|(name, value)| format!("{name}={value}")).collect()
    }

    /// The stage's arguments, which take precedence over the image's environment.
    pub(crate) fn stage_args(&self) -> &[String] {
        &self.stage_args
    }

    /// Extra environment for `RUN`: declared arguments, which override the image's, and undeclared proxy
    /// arguments, which do not.
    pub(crate) fn run_environment(&self, env: &[String]) -> (Vec<String>, Vec<String>) {
        let is_free = |entry: &&String| {
            let name = entry.split('=').next().unwrap_or_default();
            !env.iter().any(|other| has_name(other, name))
        };
        let mut defined = self.stage_args.clone();
        defined.sort();
        let is_proxy = |name: &str| {
            PROXY_ARGS
                .iter()
                .any(|predefined| predefined.eq_ignore_ascii_case(name))
        };
        let proxies = self.build_args.iter().filter_map(|(name, value)| {
            let is_defined = defined.iter().any(|entry| has_name(entry, name));
            let entry = format!("{name}={}", value.as_ref()?);
            (is_proxy(name) && !is_defined).then_some(entry)
        });
        let proxies = proxies.collect::<Vec<_>>();
        let proxies = proxies.iter().filter(is_free).cloned().collect();
        (defined, proxies)
    }
}

fn has_name(entry: &str, name: &str) -> bool {
    entry.strip_prefix(name).is_some_and(|rest| rest.starts_with('='))
}

/// Whether a build argument is valid without an `ARG`.
pub(crate) fn is_predefined(name: &str) -> bool {
    let is_proxy = PROXY_ARGS
        .iter()
        .any(|predefined| predefined.eq_ignore_ascii_case(name));
    is_proxy || name == SOURCE_DATE_EPOCH || name.starts_with("BUILDKIT_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_follow_scoping_rules() {
        let build_args = [("A", Some("given")), ("B", None), ("http_proxy", Some("p"))];
        let build_args = build_args.map(|(name, value)| (name.to_owned(), value.map(ToOwned::to_owned)));
        let mut variables = Variables::new(&build_args.into(), "");
        variables.define_global("A=default");
        variables.define_global("B=b");
        variables.define_global("NONE");
        assert_eq!(
            variables.expand_global("$A-${B}-$NONE", '\\').as_deref(),
            Ok("given-b-")
        );
        let mut stage = variables.for_stage(&[]);
        assert!(stage.stage_args().is_empty());
        for token in ["A", "B", "C=c", "NONE", "C=d"] {
            stage.define(token);
        }
        assert_eq!(stage.stage_args(), ["C=d", "B=b", "A=given"]);
        let (defined, proxies) = stage.run_environment(&["B=image".to_owned()]);
        assert_eq!(
            (defined, proxies),
            (
                vec!["A=given".to_owned(), "B=b".to_owned(), "C=d".to_owned()],
                vec!["http_proxy=p".to_owned()]
            )
        );
        stage.shadow_by_env(&["A=1".to_owned(), "B=".to_owned()]);
        assert_eq!(stage.stage_args(), ["C=d"]);
        assert_eq!(variables.for_stage(stage.stage_args()).stage_args(), ["C=d"]);
        stage.shadow_by_env(&["C".to_owned(), "x".to_owned()]);
        assert!(stage.stage_args().is_empty());
    }
}
