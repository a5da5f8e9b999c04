//! The settings that a seed gives its cluster, and a keys client that matches them.

use std::process::Command;

use berth_harness::{Berth, CommandOutput, HostOptions, Hosts, Scratch, run};
use serde_json::Value;

use self::Setting::{Authentication, ClientCertificates, ClientTls, Ipv6, OtherPrefix, PrivilegeSplit, UserNamespaces};
use super::RandomClusterTest;
use crate::TIMEOUT;
use crate::network::expect_that;

const ROOT_CREDENTIALS: &str = "root:secret";
const PLAIN_URL: &str = "http://127.0.0.1:2379";
const TLS_URL: &str = "https://127.0.0.1:2379";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    ClientTls,
    /// Implies TLS. With authentication, the certificate replaces the password.
    ClientCertificates,
    Authentication,
    PrivilegeSplit,
    UserNamespaces,
    Ipv6,
    OtherPrefix,
}

const ALL_SETTINGS: [Setting; 7] = [
    ClientTls,
    ClientCertificates,
    Authentication,
    PrivilegeSplit,
    UserNamespaces,
    Ipv6,
    OtherPrefix,
];

/// An even seed gets the settings that the one before it lacks, so each such pair covers all.
fn draw(seed: u64) -> Vec<Setting> {
    let mut random = fastrand::Rng::with_seed(seed.div_ceil(2));
    ALL_SETTINGS
        .into_iter()
        .filter(|_| random.u64(..2) == seed % 2)
        .collect()
}

#[derive(Debug)]
pub(super) struct Settings {
    pub(super) enabled: Vec<Setting>,
    certificates: Scratch,
}

impl Settings {
    pub(super) fn new(seed: u64, berth: &Berth) -> Self {
        let settings = Self {
            enabled: draw(seed),
            certificates: Scratch::new(),
        };
        if settings.has_tls() {
            for (kind, name) in [("server", "server"), ("client", "root")] {
                berth
                    .run(&["cert", kind, "--name", name, "--dir", &settings.file("")])
                    .ok();
            }
        }
        settings
    }

    pub(super) fn has(&self, setting: Setting) -> bool {
        self.enabled.contains(&setting)
    }

    fn has_tls(&self) -> bool {
        self.has(ClientTls) || self.has(ClientCertificates)
    }

    fn file(&self, name: &str) -> String {
        self.certificates.join(name).display().to_string()
    }

    fn url(&self) -> &'static str {
        if self.has_tls() { TLS_URL } else { PLAIN_URL }
    }

    fn prefix(&self) -> &'static str {
        if self.has(OtherPrefix) {
            "/site/apps"
        } else {
            "/services"
        }
    }

    /// The request target that lists all registrations.
    pub(super) fn lookup_target(&self) -> String {
        format!("/v2/keys{}?recursive=true", self.prefix())
    }

    /// The program that filters traffic between the hosts.
    pub(super) fn iptables(&self) -> &'static str {
        if self.has(Ipv6) { "ip6tables" } else { "iptables" }
    }

    /// The daemons get neither a password nor a certificate that their own client port would accept.
    pub(super) fn host_options(&self) -> HostOptions {
        let [ca, cert, key] = ["ca.pem", "server.pem", "server-key.pem"].map(|name| self.file(name));
        let groups: [(bool, &[&str]); 5] = [
            (
                self.has_tls(),
                &["--listen-client", TLS_URL, "--cert-file", &cert, "--key-file", &key],
            ),
            (
                self.has(ClientCertificates),
                &["--trusted-ca-file", &ca, "--client-cert-auth"],
            ),
            (self.has(PrivilegeSplit), &["--privilege-split"]),
            // `--userns-remap` without the entry in this machine's `/etc/subuid`.
            (self.has(UserNamespaces), &["--userns-range", "1000000+65536"]),
            (self.has(OtherPrefix), &["--prefix", self.prefix()]),
        ];
        let flags = groups
            .into_iter()
            .filter(|(is_on, _)| *is_on)
            .flat_map(|(_, flags)| flags);
        HostOptions {
            has_disks: true,
            file_system: None,
            is_ipv6: self.has(Ipv6),
            has_own_sessions: false,
            flags: flags.map(ToString::to_string).collect(),
            client_env: self.client_env(),
        }
    }

    /// What identifies the operator, as (variable of `berth`, flag of curl, value).
    fn credentials(&self) -> Vec<(&'static str, &'static str, String)> {
        if self.has(ClientCertificates) {
            vec![
                ("ETCDCTL_CERT_FILE", "--cert", self.file("root.pem")),
                ("ETCDCTL_KEY_FILE", "--key", self.file("root-key.pem")),
            ]
        } else if self.has(Authentication) {
            vec![("ETCDCTL_USERNAME", "--user", ROOT_CREDENTIALS.to_owned())]
        } else {
            Vec::new()
        }
    }

    pub(super) fn client_env(&self) -> Vec<(&'static str, String)> {
        let mut variables = vec![
            ("BERTH_ENDPOINTS", self.url().to_owned()),
            ("BERTH_PREFIX", self.prefix().to_owned()),
        ];
        variables.extend(self.has_tls().then(|| ("ETCDCTL_CA_FILE", self.file("ca.pem"))));
        variables.extend(self.credentials().into_iter().map(|(name, _, value)| (name, value)));
        variables
    }

    /// Leaves anonymous clients no access, if the settings have authentication.
    pub(super) fn set_up_authentication(&self, hosts: &Hosts) {
        if self.has(Authentication) {
            hosts.run_berth(0, &["user", "add", ROOT_CREDENTIALS]).ok();
            hosts.run_berth(0, &["auth", "enable"]).ok();
            hosts.run_berth(0, &["role", "remove", "guest"]).ok();
        }
    }
}

impl RandomClusterTest {
    fn curl(&self, host_index: u8, url: &str, flags: &[&str]) -> CommandOutput {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--max-time", "10", url])
            .args(flags);
        if self.settings.has_tls() {
            curl.args(["--cacert", &self.settings.file("ca.pem")]);
        }
        self.hosts.lan.on_host(host_index, || run(&mut curl, TIMEOUT))
    }

    /// Sends a GET to a host's client port as the operator. Returns null after any error.
    pub(super) fn read_store(&self, host_index: u8, target: &str, curl_flags: &[&str]) -> Value {
        let credentials = self.settings.credentials();
        let mut flags = curl_flags.to_vec();
        flags.extend(credentials.iter().flat_map(|(_, flag, value)| [*flag, value.as_str()]));
        let output = self.curl(host_index, &format!("{}{target}", self.settings.url()), &flags);
        serde_json::from_str(&output.stdout).unwrap_or_default()
    }

    /// Checks that every host serves the operator, and nobody who lacks what the settings require.
    pub(super) fn assert_keys_are_protected(&self) {
        let without_tls = self.settings.has_tls().then_some(PLAIN_URL);
        let without_credentials = (!self.settings.credentials().is_empty()).then(|| self.settings.url());
        for host_index in 0..self.count {
            expect_that(
                || self.read_store(host_index, "/v2/keys/", &[]),
                |root| root["action"] == "get",
            );
            for url in without_tls.into_iter().chain(without_credentials) {
                let output = self.curl(host_index, &format!("{url}/v2/keys/"), &[]);
                assert_ne!(output.code, 0, "host{host_index} serves anonymous clients at {url}");
            }
        }
    }
}

#[test]
fn the_default_seeds_cover_every_setting() {
    for setting in ALL_SETTINGS {
        assert_ne!(draw(1).contains(&setting), draw(2).contains(&setting), "{setting:?}");
    }
}
