//! Reads the labels `berth.https…`, at either level of a spec.

use std::collections::BTreeSet;

use berth_wire::docker::service::ServiceSpec;
use berth_wire::https::{
    CERTIFICATE_LABEL, HTTPS_LABEL, PORT_LABEL, PROTOCOL_LABEL, REDIRECT_LABEL, USERS_LABEL, is_https_label,
};

use super::container::is_alphanumeric_or;
use super::field::{invalid, invalid_value};
use super::labels::Labels;
use crate::CommandError;
use crate::schema::https::{Https, Route};

/// The limits of DNS, for a name and for each of its parts.
const MAX_NAME_BYTES: usize = 253;
const MAX_PART_BYTES: usize = 63;
/// Every host keeps each prefix, also as a label of its metrics. A longer one is refused.
const MAX_PREFIX_BYTES: usize = 512;

const KNOWN_LABELS: [&str; 6] = [
    HTTPS_LABEL,
    PORT_LABEL,
    PROTOCOL_LABEL,
    REDIRECT_LABEL,
    CERTIFICATE_LABEL,
    USERS_LABEL,
];

/// What a spec says about the password of its routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Users<'a> {
    /// Nothing, so a password stays.
    Unset,
    /// The label is `none`.
    Everybody,
    /// The name of the secret with the passwords.
    Secret(&'a str),
}

impl<'a> Users<'a> {
    /// Reads the label, even if the spec has no route. Only then can it be invalid, and counts as unset.
    pub(crate) fn of(spec: &'a ServiceSpec) -> Self {
        let users = Self::parse(&spec.labels, &spec.task_template.container_spec.labels);
        users.unwrap_or(Self::Unset)
    }

    /// Reads the container's label, even if a service label outranks it.
    pub(crate) fn of_container(spec: &'a ServiceSpec) -> Self {
        let labels = &spec.task_template.container_spec.labels;
        Self::parse(labels, labels).unwrap_or(Self::Unset)
    }

    /// The error does not repeat the value, which may be the passwords themselves.
    fn parse(service: &'a Labels, container: &'a Labels) -> Result<Self, CommandError> {
        match find_label(service, container, USERS_LABEL) {
            None => Ok(Self::Unset),
            Some("none") => Ok(Self::Everybody),
            Some(name) if name.len() <= MAX_NAME_BYTES && is_alphanumeric_or(name, "-_.") => Ok(Self::Secret(name)),
            Some(_) => Err(invalid(
                USERS_LABEL,
                "expected the name of a secret that holds an htpasswd file",
            )),
        }
    }

    pub(crate) fn secret(self) -> Option<&'a str> {
        match self {
            Self::Secret(name) => Some(name),
            Self::Unset | Self::Everybody => None,
        }
    }
}

/// A service label takes precedence over a container label. An empty label counts as unset, so that an empty variable
/// in a Compose file can switch a route off.
fn find_label<'a>(service: &'a Labels, container: &'a Labels, name: &str) -> Option<&'a str> {
    let value = service.get(name).or(container.get(name))?.trim();
    (!value.is_empty()).then_some(value)
}

/// Reads a service's HTTPS routes from its service labels and container labels; `None` without any route.
pub(super) fn parse_https(service: &Labels, container: &Labels) -> Result<Option<Https>, CommandError> {
    let names = service.keys().chain(container.keys());
    let mut https_names = names.filter(|name| is_https_label(name));
    if let Some(unknown) = https_names.find(|name| !KNOWN_LABELS.contains(&name.as_str())) {
        let reason = format!("expected one of {}", KNOWN_LABELS.join(", "));
        return Err(invalid_value("label", unknown, &reason));
    }

    let label = |name| find_label(service, container, name);
    let routes = parse_routes(HTTPS_LABEL, label(HTTPS_LABEL))?;
    if routes.is_empty() {
        return Ok(None);
    }

    let https = Https {
        routes,
        redirects: parse_routes(REDIRECT_LABEL, label(REDIRECT_LABEL))?,
        port: match label(PORT_LABEL) {
            Some(port) => parse_port(port)?,
            // 0 stands for a port that is not chosen yet. `choose_port` replaces it once the image's ports are known.
            None => 0,
        },
        is_h2c: match label(PROTOCOL_LABEL) {
            None | Some("http1") => false,
            Some("h2c") => true,
            Some(other) => return Err(invalid_value(PROTOCOL_LABEL, other, "expected http1 or h2c")),
        },
        certificate: label(CERTIFICATE_LABEL).map(str::to_owned),
        users: Users::parse(service, container)?.secret().map(str::to_owned),
    };
    check_routes(&https)?;
    Ok(Some(https))
}

fn parse_port(text: &str) -> Result<u16, CommandError> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| invalid_value(PORT_LABEL, text, "expected a port from 1 to 65535"))
}

/// Parses a comma-separated list. A route that is repeated counts once, in its first position.
fn parse_routes(label: &str, list: Option<&str>) -> Result<Vec<Route>, CommandError> {
    let mut seen = BTreeSet::new();
    let mut routes = Vec::new();
    for item in list.unwrap_or_default().split(',').map(str::trim) {
        if !item.is_empty() {
            let route = parse_route(item).map_err(|reason| invalid_value(label, item, reason))?;
            if seen.insert(route.clone()) {
                routes.push(route);
            }
        }
    }
    Ok(routes)
}

fn parse_route(text: &str) -> Result<Route, &'static str> {
    if text.contains("://") {
        return Err("expected a name without a scheme, such as shop.example.com");
    }

    let (name, prefix) = text.split_at(text.find('/').unwrap_or(text.len()));
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    check_name(name.strip_prefix("*.").unwrap_or(&name))?;

    let prefix = prefix.strip_suffix('/').unwrap_or(prefix).to_owned();
    let is_segment = |segment: &str| !matches!(segment, "" | "." | "..") && is_alphanumeric_or(segment, "-._~@+");
    if prefix.len() > MAX_PREFIX_BYTES {
        return Err("a path has at most 512 bytes");
    }
    if !prefix.split('/').skip(1).all(is_segment) {
        return Err("expected a path of letters, digits and -._~@+, such as /api, which includes all below it");
    }
    Ok(Route { name, prefix })
}

fn check_name(name: &str) -> Result<(), &'static str> {
    let is_part = |part: &str| {
        (1..=MAX_PART_BYTES).contains(&part.len()) && is_alphanumeric_or(part, "-") && part.trim_matches('-') == part
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    if !name.is_ascii() {
        Err("write an international name in its xn-- form")
    } else if name.contains(':') {
        Err("expected a name without a port; berth.https.port sets the one in the container")
    } else if name.len() > MAX_NAME_BYTES || !name.split('.').all(is_part) || matches!(name, "true" | "false") {
        Err("expected domain names, separated by commas, such as shop.example.com")
    } else if last.bytes().all(|byte| byte.is_ascii_digit()) {
        Err("expected a domain name, not an address")
    } else {
        Ok(())
    }
}

fn check_routes(https: &Https) -> Result<(), CommandError> {
    let is_wildcard = |route: &&Route| route.name.starts_with('*');
    if https.certificate.is_none()
        && let Some(Route { name, .. }) = https.claims().find(is_wildcard)
    {
        return Err(CommandError::invalid(format!(
            "{HTTPS_LABEL}: {name} needs {CERTIFICATE_LABEL}"
        )));
    }

    for redirect in &https.redirects {
        let refuse = |reason: &str| Err(invalid_value(REDIRECT_LABEL, &redirect.to_string(), reason));
        if !redirect.prefix.is_empty() {
            return refuse("expected a name without a path");
        }
        if https.routes.contains(redirect) || https.routes[0].name == redirect.name {
            return refuse("it is in berth.https too");
        }
    }

    if https.routes.first().as_ref().is_some_and(is_wildcard) && !https.redirects.is_empty() {
        return Err(invalid(
            REDIRECT_LABEL,
            "the first route is its target, and cannot be a wildcard",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Labels are separated by spaces, and named by what follows `berth.https`.
    fn parse(labels: &str) -> String {
        let pairs = labels.split(' ').filter_map(|label| label.split_once('='));
        let labels = Labels::from_iter(pairs.map(|(name, value)| (format!("{HTTPS_LABEL}{name}"), value.to_owned())));
        assert_eq!(
            parse_https(&labels, &Labels::new()),
            parse_https(&Labels::new(), &labels)
        );
        match parse_https(&labels, &Labels::new()) {
            Ok(https) => Vec::from_iter(https.iter().flat_map(Https::claims).map(Route::to_string)).join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn routes_have_one_spelling() {
        for (labels, expected) in [
            ("= .port=80", ""),
            ("=A.Example.,b.example/Api/,a.example/,", "a.example b.example/Api"),
            ("=a.example .redirect=www.a.example", "a.example www.a.example"),
            (
                "=a.example,b.example/api .redirect=b.example",
                "a.example b.example/api b.example",
            ),
            ("=*.a.example .certificate=own", "*.a.example"),
            (
                "=xn--bcher-kva.example/.well-known",
                "xn--bcher-kva.example/.well-known",
            ),
        ] {
            assert_eq!(parse(labels), expected);
        }
    }

    #[test]
    fn bad_labels_say_what_is_expected() {
        let long = format!("={}.example", "a".repeat(64));
        for (labels, expected) in [
            ("=https://a.example", "without a scheme"),
            ("=a.example:8080", "without a port"),
            ("=true", "expected domain names"),
            ("=a..example", "expected domain names"),
            ("=-a.example", "expected domain names"),
            ("=a.*.example", "expected domain names"),
            ("=/api", "expected domain names"),
            (&long, "expected domain names"),
            ("=203.0.113.9", "not an address"),
            ("=bücher.example", "xn--"),
            ("=a.example/api/*", "such as /api"),
            ("=a.example/a/../b", "such as /api"),
            ("=a.example//a", "such as /api"),
            ("=*.a.example", "berth.https: *.a.example needs berth.https.certificate"),
            ("=a.example .users=ann:$apr1$x", "expected the name of a secret"),
            ("=a.example .port=0", "from 1 to 65535"),
            ("=a.example .protocol=grpc", "http1 or h2c"),
            ("=a.example .prot=80", "berth.https.port"),
            ("=a.example .redirect=b.example/x", "without a path"),
            ("=a.example/api .redirect=a.example", "in berth.https too"),
            (
                "=*.a.example .redirect=a.example .certificate=own",
                "cannot be a wildcard",
            ),
        ] {
            assert!(parse(labels).contains(expected), "{labels}: {}", parse(labels));
        }
    }
}
