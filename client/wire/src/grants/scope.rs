//! What a grant for some projects covers (ADR 58).

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::reference::Reference;

/// The query parameter with which the cluster socket names a caller's [`Projects`] to an engine.
pub const PROJECTS_PARAMETER: &str = "berth-projects";
/// A service's name has its project, and is a DNS label.
const MAX_PROJECT_BYTES: usize = 61;
/// The directory with the keys of each project.
const KEYS_DIRECTORY: &str = "/projects/";

/// The part of a cluster that a grant is for. Without projects, it is for all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantScope {
    /// The projects that its holder sees.
    #[serde(skip_serializing_if = "Projects::is_empty")]
    pub projects: Projects,
    /// The names that a deployer may serve by HTTPS. `*.example.com` stands for all below `example.com`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub https: Vec<String>,
    /// The ports that a deployer may publish, such as `8080` and `8000-8099`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<String>,
}

impl GrantScope {
    /// Whether the grant lists the name of a route.
    #[must_use]
    pub fn lists_name(&self, name: &str) -> bool {
        self.https.iter().any(|listed| match listed.strip_prefix('*') {
            Some(domain) => name.ends_with(domain),
            None => name == listed,
        })
    }

    /// Whether the grant lists a port.
    #[must_use]
    pub fn lists_port(&self, port: u16) -> bool {
        let mut ranges = self.publish.iter().filter_map(|text| parse_ports(text).ok());
        ranges.any(|range| range.contains(&port))
    }
}

/// Names of projects. One that ends with `*` stands for all that begin with the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Projects(pub Vec<String>);

impl Projects {
    /// Reads what `Display` has written. `None` for an empty text.
    #[must_use]
    pub fn from_parameter(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self(text.split(',').map(str::to_owned).collect()))
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a project is among them.
    #[must_use]
    pub fn contains(&self, project: &str) -> bool {
        let is_named = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => project.starts_with(prefix),
            None => project == pattern,
        };
        is_project_name(project) && self.0.iter().any(is_named)
    }

    /// Whether an object of this project, if it has one, belongs to them.
    #[must_use]
    pub fn owns(&self, project: Option<&str>) -> bool {
        project.is_some_and(|project| self.contains(project))
    }

    /// The project, if they can mean no other.
    #[must_use]
    pub fn only(&self) -> Option<&str> {
        match &self.0[..] {
            [project] if !project.ends_with('*') => Some(project),
            _ => None,
        }
    }

    /// The name that an image has among those of the projects. `None` if `name` is another project's, or leaves open
    /// which of several is meant.
    #[must_use]
    pub fn image_name(&self, name: &Reference) -> Option<Reference> {
        match name.project() {
            Some(project) => self.contains(project).then(|| name.clone()),
            None => name.in_project(self.only()?).ok(),
        }
    }

    /// Why [`Self::image_name`] has none, and what to write instead.
    #[must_use]
    pub fn misnamed_image(&self, name: &Reference) -> String {
        let pattern = self.0.first().map_or("", String::as_str);
        let example = name.source().in_project(&pattern.replace('*', "1"));
        let example = example.map(|example| example.familiar_string()).unwrap_or_default();
        format!(
            "image {}: the name must say which of the grant's projects ({self}) it belongs to, as in {example}",
            name.familiar_string()
        )
    }

    /// What the keys of the projects begin with.
    pub fn key_prefixes(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => format!("{KEYS_DIRECTORY}{prefix}"),
            None => format!("{KEYS_DIRECTORY}{pattern}/"),
        })
    }

    /// Whether a clean v2 path is the directory of one of the projects, or below it.
    #[must_use]
    pub fn contain_key(&self, path: &[u8]) -> bool {
        let below = path.strip_prefix(KEYS_DIRECTORY.as_bytes());
        let project = below.and_then(|below| below.split(|byte| *byte == b'/').next());
        self.owns(project.and_then(|project| str::from_utf8(project).ok()))
    }
}

impl fmt::Display for Projects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

fn is_project_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.bytes().all(is_allowed)
}

/// Checks an entry of [`GrantScope::projects`].
///
/// # Errors
/// What a valid one looks like.
pub fn check_project(pattern: &str) -> Result<(), String> {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    if pattern == "*" || (is_project_name(name) && name.len() <= MAX_PROJECT_BYTES) {
        return Ok(());
    }
    Err(format!(
        "a project has up to {MAX_PROJECT_BYTES} lower-case letters, digits, - and _, and may end with *, as in pr-*"
    ))
}

/// Checks an entry of [`GrantScope::https`].
///
/// # Errors
/// What a valid one looks like.
pub fn check_https_name(pattern: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let mut parts = pattern.strip_prefix("*.").unwrap_or(pattern).split('.');
    if parts.all(|part| !part.is_empty() && part.bytes().all(is_allowed)) {
        return Ok(());
    }
    Err("expected a name in lower case, such as shop.example.com or *.shop.example.com".to_owned())
}

/// Parses an entry of [`GrantScope::publish`].
///
/// # Errors
/// What a valid one looks like.
pub fn parse_ports(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err("expected a port or a range of ports, such as 8080 or 8000-8099".to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
mod tests {
    use super::*;

    fn projects(text: &str) -> Projects {
        Projects::from_parameter(text).unwrap()
    }

    #[test]
    fn a_name_covers_no_longer_one() {
        for (project, is_covered) in [
            ("shop", true),
            ("shop_eu", false),
            ("Shop", false),
            ("pr-7", true),
            ("pr", false),
            ("pr-7/../blog", false),
            ("", false),
        ] {
            assert_eq!(projects("shop,pr-*").contains(project), is_covered, "{project}");
        }
    }

    #[test]
    fn keys_are_those_below_a_projects_directory() {
        for (path, is_covered) in [
            ("/projects/shop", true),
            ("/projects/shop/motd", true),
            ("/projects/shop_eu/motd", false),
            ("/projects/pr-7/motd", true),
            ("/projects", false),
            ("/services/shop", false),
        ] {
            assert_eq!(projects("shop,pr-*").contain_key(path.as_bytes()), is_covered, "{path}");
        }
        assert!(!projects("*").contain_key(b"/projects/"));
    }

    #[test]
    fn an_image_gets_a_name_of_the_grants_project() {
        for (grant, name, expected) in [
            ("shop", "web", Some("berth.internal/shop/web:latest")),
            ("shop", "berth.internal/shop/web:1", Some("berth.internal/shop/web:1")),
            ("shop", "berth.internal/shop_eu/web", None),
            ("shop,pr-*", "web", None),
            ("pr-*", "berth.internal/pr-7/web:1", Some("berth.internal/pr-7/web:1")),
        ] {
            let found = projects(grant).image_name(&Reference::parse(name).unwrap());
            assert_eq!(
                found.map(|name| name.to_string()).as_deref(),
                expected,
                "{grant} {name}"
            );
        }
    }

    #[test]
    fn names_and_ports_are_those_listed() {
        let scope = GrantScope {
            https: vec!["*.shop.example.com".to_owned(), "example.org".to_owned()],
            publish: vec!["80".to_owned(), "8000-8099".to_owned()],
            ..GrantScope::default()
        };
        for (name, is_listed) in [
            ("pr-7.shop.example.com", true),
            ("shop.example.com", false),
            ("myshop.example.com", false),
            ("*.example.com", false),
            ("example.org", true),
            ("www.example.org", false),
        ] {
            assert_eq!(scope.lists_name(name), is_listed, "{name}");
        }
        assert_eq!([80, 81, 8099].map(|port| scope.lists_port(port)), [true, false, true]);
    }
}
