//! The settings with which a container configures a program that serves all projects, such as Traefik or nginx-proxy.
//! They would let a deployer take any name, or run commands as that program.

/// What the labels and tags of such programs begin with.
const PREFIXES: [&str; 8] = [
    "traefik.",
    "caddy.",
    "caddy_",
    "com.github.nginx-proxy.",
    "com.github.jrcs.",
    "ofelia.",
    "urlprefix-",
    "docker-volume-backup.",
];
/// Those of nginx-proxy and its companion.
const VARIABLES: [&str; 5] = [
    "VIRTUAL_HOST",
    "VIRTUAL_HOST_MULTIPORTS",
    "VIRTUAL_PATH",
    "LETSENCRYPT_HOST",
    "ACME_HOST",
];

/// Whether a registration's tag is such a setting.
#[must_use]
pub fn is_proxy_tag(tag: &str) -> bool {
    let tag = tag.trim().to_ascii_lowercase();
    tag != "traefik.enable=false" && PREFIXES.iter().any(|prefix| tag.starts_with(prefix))
}

/// Whether a label is one.
#[must_use]
pub fn is_proxy_label(name: &str, value: &str) -> bool {
    name == "caddy" || is_proxy_tag(&format!("{name}={value}")) || is_proxy_variable(name, value)
}

/// Whether an environment variable is one.
#[must_use]
pub fn is_proxy_variable(name: &str, value: &str) -> bool {
    let Some(setting) = name.strip_prefix("SERVICE_").map(str::to_ascii_uppercase) else {
        return VARIABLES.contains(&name);
    };
    setting.ends_with("TRAEFIK_RULE") || (setting.ends_with("TAGS") && value.split(',').any(is_proxy_tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_proxy_reads_counts() {
        for (name, value, as_label, as_variable) in [
            ("traefik.http.routers.a.rule", "Host(`a`)", true, false),
            ("Traefik.enable", "true", true, false),
            ("traefik.enable", "false", false, false),
            ("caddy", "example.com", true, false),
            ("CADDY_VERSION", "v2", true, false),
            ("VIRTUAL_HOST", "example.com", true, true),
            ("VIRTUAL_ENV", "/venv", false, false),
            ("SERVICE_80_TAGS", "a, urlprefix-/", true, true),
            ("SERVICE_TAGS", "a,b", false, false),
            ("SERVICE_80_TRAEFIK_RULE", "Host(`a`)", true, true),
        ] {
            assert_eq!(is_proxy_label(name, value), as_label, "{name}");
            assert_eq!(is_proxy_variable(name, value), as_variable, "{name}");
        }
    }
}
