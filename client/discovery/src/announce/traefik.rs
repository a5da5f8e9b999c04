//! The layout `traefik`: the keys that traefik 1 reads from v2, and those that traefik 2 and 3 read from v3. The first copies names
//! and rules into a TOML text of its own before it reads them, so whatever could end a string there is kept out.

use super::layouts::{OwnKey, ReachablePort, dns_label};

/// Where traefik looks for servers, unless it is told otherwise.
pub(super) const BACKENDS: &str = "/traefik/backends";

/// Where it looks for rules.
pub(super) const FRONTENDS: &str = "/traefik/frontends";

/// Where traefik 2 and 3 look for both, in v3.
const HTTP: &str = "traefik/http";

/// Longest rule in bytes: every member of the store keeps it.
const MAX_RULE_BYTES: usize = 4 << 10;

impl ReachablePort<'_> {
    /// `/traefik/backends/SERVICE/servers/ID-PORT-PROTOCOL`, and a frontend of the same name where the container has a rule: others
    /// of its service may have the same, or go before it does. What a container of several ports serves are several backends.
    pub(super) fn traefik(&self) -> Vec<OwnKey> {
        if self.endpoint.protocol != "tcp" {
            return Vec::new();
        }
        let backend = self.backend();
        let label = self.label();
        let server = format!("{BACKENDS}/{backend}/servers/{label}");
        let mut keys = vec![
            self.key(format!("{server}/url"), format!("http://{}", self.address)),
            // Older versions take no word for no weight.
            self.key(format!("{server}/weight"), "1".to_owned()),
        ];
        if let Some(rule) = self.settings.traefik_rule().filter(|rule| is_safe_rule(rule)) {
            let frontend = format!("{FRONTENDS}/{label}");
            keys.push(self.key(format!("{frontend}/backend"), backend));
            keys.push(self.key(format!("{frontend}/routes/berth/rule"), rule.to_owned()));
        }
        keys
    }

    /// `traefik/http/services/SERVICE/loadbalancer/servers/ID-PORT-PROTOCOL/url`, and a router where the container has a rule.
    /// traefik's manual numbers the servers, but it takes any names for them.
    pub(super) fn traefik_v3(&self) -> Vec<OwnKey> {
        if self.endpoint.protocol != "tcp" {
            return Vec::new();
        }
        let (service, label) = (self.backend(), self.label());
        let server = format!("{HTTP}/services/{service}/loadbalancer/servers/{label}/url");
        let mut keys = vec![self.key(server, format!("http://{}", self.address))];
        if let Some(rule) = self.settings.traefik_rule().filter(|rule| is_router_rule(rule)) {
            keys.push(self.key(format!("{HTTP}/routers/{label}/service"), service));
            keys.push(self.key(format!("{HTTP}/routers/{label}/rule"), rule.to_owned()));
        }
        keys
    }

    fn backend(&self) -> String {
        if self.container.endpoints.len() > 1 {
            format!("{}-{}", dns_label(self.service()), self.endpoint.port)
        } else {
            dns_label(self.service())
        }
    }
}

/// Whether a rule is one for traefik 2 and 3, which have brackets where traefik 1 has a colon.
pub(super) fn is_router_rule(rule: &str) -> bool {
    let first = rule.chars().find(|c| matches!(c, '(' | ':'));
    first == Some('(') && rule.len() <= MAX_RULE_BYTES && !rule.contains(char::is_control)
}

/// Whether a rule stays within its quotes.
pub(super) fn is_safe_rule(rule: &str) -> bool {
    let is_unsafe = |c: char| c.is_control() || c == '"' || c == '\\';
    !rule.is_empty() && rule.len() <= MAX_RULE_BYTES && !rule.contains(is_unsafe)
}
