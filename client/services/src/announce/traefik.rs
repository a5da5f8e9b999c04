//! The `traefik` layout: v2 keys for traefik 1, and v3 keys for traefik 2 and 3. traefik 1 interpolates names
//! and rules into TOML, so characters that could terminate a string are rejected.

use std::net::SocketAddr;

use super::layouts::{ReachablePort, SingleWriterKey, dns_label};

/// Default key prefix of traefik 1 backends.
pub(super) const BACKENDS_PREFIX: &str = "/traefik/backends";

/// Default key prefix of traefik 1 frontend rules.
pub(super) const FRONTENDS_PREFIX: &str = "/traefik/frontends";

/// v3 key prefix of traefik 2 and 3 services and routers.
const HTTP_CONFIG_PREFIX: &str = "traefik/http";

/// Maximum size of a Traefik routing rule, in bytes. Limited because rules are replicated to every store member.
const MAX_RULE_BYTES: usize = 4 << 10;

impl ReachablePort<'_> {
    /// Builds the keys under `/traefik/backends/SERVICE/servers/ID-PORT-PROTOCOL`, plus a frontend of the
    /// same name if the container has a routing rule. Each container gets its own frontend, because other
    /// instances with the same rule may stop earlier. A container with several ports gets one backend per
    /// port.
    pub(super) fn traefik_v2_api_keys(&self) -> Vec<SingleWriterKey> {
        if self.endpoint.protocol != "tcp" {
            return Vec::new();
        }
        let backend = self.backend_name();
        let label = self.unique_dns_label();
        let server = format!("{BACKENDS_PREFIX}/{backend}/servers/{label}");
        let mut keys = vec![
            self.build_key_value(format!("{server}/url"), self.url()),
            // Set the server's weight explicitly, because older Traefik versions treat a missing weight as zero.
            self.build_key_value(format!("{server}/weight"), "1".to_owned()),
        ];
        if let Some(rule) = self.settings.traefik_rule().filter(|rule| is_safe_rule(rule)) {
            let frontend = format!("{FRONTENDS_PREFIX}/{label}");
            keys.push(self.build_key_value(format!("{frontend}/backend"), backend));
            keys.push(self.build_key_value(format!("{frontend}/routes/berth/rule"), rule.to_owned()));
        }
        keys
    }

    /// Builds `traefik/http/services/SERVICE/loadbalancer/servers/ID-PORT-PROTOCOL/url`, plus a router if the
    /// container has a rule. traefik's documentation numbers the servers, but any name works.
    pub(super) fn traefik_v3_api_keys(&self) -> Vec<SingleWriterKey> {
        if self.endpoint.protocol != "tcp" {
            return Vec::new();
        }
        let (service, label) = (self.backend_name(), self.unique_dns_label());
        let server = format!("{HTTP_CONFIG_PREFIX}/services/{service}/loadbalancer/servers/{label}/url");
        let mut keys = vec![self.build_key_value(server, self.url())];
        if let Some(rule) = self.settings.traefik_rule().filter(|rule| is_traefik_2_rule(rule)) {
            keys.push(self.build_key_value(format!("{HTTP_CONFIG_PREFIX}/routers/{label}/service"), service));
            keys.push(self.build_key_value(format!("{HTTP_CONFIG_PREFIX}/routers/{label}/rule"), rule.to_owned()));
        }
        keys
    }

    /// In the network that the label `traefik.docker.network` names, or else at the registered address.
    fn url(&self) -> String {
        match self.container.proxy_address() {
            Some(address) => format!("http://{}", SocketAddr::new(address, self.endpoint.port)),
            None => format!("http://{}", self.address),
        }
    }

    fn backend_name(&self) -> String {
        if self.container.endpoints.len() > 1 {
            format!("{}-{}", dns_label(self.service()), self.endpoint.port)
        } else {
            dns_label(self.service())
        }
    }
}

/// Whether a rule uses traefik 2 and 3 syntax, which has parentheses where traefik 1 has a colon.
pub(super) fn is_traefik_2_rule(rule: &str) -> bool {
    let first = rule.chars().find(|c| matches!(c, '(' | ':'));
    first == Some('(') && rule.len() <= MAX_RULE_BYTES && !rule.contains(char::is_control)
}

/// Whether a Traefik routing rule is safe to embed in a quoted TOML string.
pub(super) fn is_safe_rule(rule: &str) -> bool {
    let is_unsafe = |c: char| c.is_control() || c == '"' || c == '\\';
    !rule.is_empty() && rule.len() <= MAX_RULE_BYTES && !rule.contains(is_unsafe)
}
