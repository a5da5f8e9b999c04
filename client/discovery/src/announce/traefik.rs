//! The layout `traefik`: the keys that traefik 1 reads from etcd. It copies names and rules into a TOML text of its own before it
//! reads them, so whatever could end a string there is kept out.

use super::layouts::{OwnKey, Place, dns_label};

/// Where traefik looks for servers, unless it is told otherwise.
pub(super) const BACKENDS: &str = "/traefik/backends";

/// Where it looks for rules.
pub(super) const FRONTENDS: &str = "/traefik/frontends";

/// Longest rule in bytes: every member of the store keeps it.
const LONGEST_RULE: usize = 4 << 10;

impl Place<'_> {
    /// `/traefik/backends/SERVICE/servers/ID-PORT-PROTOCOL`, and a frontend of the same name where the container has a rule: others
    /// of its service may have the same, or go before it does. What a container of several ports serves are several backends.
    pub(super) fn traefik(&self) -> Vec<OwnKey> {
        if self.endpoint.protocol != "tcp" {
            return Vec::new();
        }
        let backend = if self.container.endpoints.len() > 1 {
            format!("{}-{}", dns_label(self.service()), self.endpoint.port)
        } else {
            dns_label(self.service())
        };
        let label = self.label();
        let server = format!("{BACKENDS}/{backend}/servers/{label}");
        let mut keys = vec![
            self.key(format!("{server}/url"), format!("http://{}", self.address)),
            // Older versions take no word for no weight.
            self.key(format!("{server}/weight"), "1".to_owned()),
        ];
        if let Some(rule) = self.settings.traefik_rule().filter(|rule| is_rule(rule)) {
            let frontend = format!("{FRONTENDS}/{label}");
            keys.push(self.key(format!("{frontend}/backend"), backend));
            keys.push(self.key(format!("{frontend}/routes/berth/rule"), rule.to_owned()));
        }
        keys
    }
}

/// Whether a rule stays within its quotes.
pub(super) fn is_rule(rule: &str) -> bool {
    let strange = |letter: char| letter.is_control() || letter == '"' || letter == '\\';
    !rule.is_empty() && rule.len() <= LONGEST_RULE && !rule.contains(strange)
}
