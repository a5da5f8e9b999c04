//! Clusters with peer TLS between their members.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Response, Scratch, request_within, until};

use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags, free_address};
use crate::test_ca::{CertUsage, EXPIRED_YEARS, TestCa};

/// Raft timeouts that are as short as a busy machine allows.
const FAST_RAFT_FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

struct Cluster {
    scratch: Scratch,
    addresses: Vec<(SocketAddr, SocketAddr)>,
    initial_cluster: String,
    members: Vec<Member>,
}

impl Cluster {
    /// Starts three members; `flags` returns the flags for each.
    fn start(scratch: Scratch, flags: impl Fn(usize) -> Vec<String>) -> Cluster {
        let addresses: Vec<_> = (0..3).map(|_| (free_address(), free_address())).collect();
        let pairs = addresses.iter().enumerate();
        let initial_cluster: Vec<String> = pairs
            .map(|(index, (_, peer))| format!("m{index}=https://{peer}"))
            .collect();
        let mut cluster = Cluster {
            scratch,
            addresses,
            initial_cluster: initial_cluster.join(","),
            members: Vec::new(),
        };
        for index in 0..3 {
            let member = cluster.spawn(index, &flags(index));
            cluster.members.push(member);
        }
        cluster
    }

    fn spawn(&self, index: usize, flags: &[String]) -> Member {
        let mut args = vec![format!("--initial-cluster={}", self.initial_cluster)];
        args.extend(FAST_RAFT_FLAGS.map(str::to_owned));
        args.extend_from_slice(flags);
        Member::spawn(&self.scratch, &format!("m{index}"), self.addresses[index], &args)
    }

    fn request(&self, index: usize, method: &str, target: &str, body: &str) -> Option<Response> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let timeout = Duration::from_secs(10);
        request_within(self.addresses[index].0, method, target, &form, body.as_bytes(), timeout).ok()
    }

    /// Writes on one member and checks the value with a quorum read on another.
    fn check_write_and_read(&self, writer: usize, reader: usize, value: &str) {
        until("a write", TIMEOUT, || {
            let response = self.request(writer, "PUT", "/v2/keys/k", &format!("value={value}"))?;
            [200, 201].contains(&response.status).then_some(())
        });
        until("a read", TIMEOUT, || {
            let response = self.request(reader, "GET", "/v2/keys/k?quorum=true", "")?;
            (response.status == 200 && response.json()["node"]["value"] == value).then_some(())
        });
    }
}

fn peer_flags(test_ca: &TestCa, pair: &crate::test_ca::CertPair) -> Vec<String> {
    let mut args = file_flags(&[
        ("peer-cert-file", &pair.cert),
        ("peer-key-file", &pair.key),
        ("peer-trusted-ca-file", &test_ca.pem),
    ]);
    args.push("--peer-client-cert-auth".to_owned());
    args
}

#[test]
fn three_members_form_a_cluster_with_peer_certificates() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let good: Vec<_> = (0..3)
        .map(|index| test_ca.issue_valid(&format!("m{index}"), "member"))
        .collect();
    let with_name = |pair| {
        let mut args = peer_flags(&test_ca, pair);
        args.push("--peer-cert-allowed-cn=member".to_owned());
        args
    };
    let mut cluster = Cluster::start(scratch, |index| with_name(&good[index]));
    cluster.check_write_and_read(0, 1, "first");
    cluster.check_write_and_read(1, 2, "second");
    let members = cluster.request(0, "GET", "/v2/members", "").unwrap().json();
    let url = members["members"][0]["peerURLs"][0].as_str().unwrap().to_owned();
    assert!(url.starts_with("https://"), "{members}");
    // Restart one member with an unacceptable certificate: it is rejected, and the others keep working.
    let wrong_ca = TestCa::new(cluster.scratch.path(), "other").issue_valid("stranger", "member");
    let wrong_cn = test_ca.issue_valid("nobody", "nobody");
    let expired = test_ca.sign("expired", "member", &["127.0.0.1"], CertUsage::Both, EXPIRED_YEARS);
    for (pair, logged) in [
        (&wrong_ca, "UnknownIssuer"),
        (&wrong_cn, "none of the allowed names"),
        (&expired, "xpired"),
    ] {
        cluster.members[2].kill();
        cluster.members[2] = cluster.spawn(2, &with_name(pair));
        until("the TLS error in the log", TIMEOUT, || {
            let logged = |index: usize| cluster.members[index].log().contains(logged);
            (logged(0) || logged(1)).then_some(())
        });
        cluster.check_write_and_read(0, 1, "without it");
        let health = cluster.request(2, "GET", "/health", "");
        assert!(
            health.is_none_or(|health| health.status == 503),
            "the member is rejected"
        );
    }
    cluster.members[2].kill();
    cluster.members[2] = cluster.spawn(2, &with_name(&good[2]));
    cluster.check_write_and_read(2, 0, "all again");
}

#[test]
fn a_member_joins_over_tls() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let pair = test_ca.issue_valid("all", "member");
    let mut cluster = Cluster::start(scratch, |_| peer_flags(&test_ca, &pair));
    cluster.check_write_and_read(0, 1, "first");
    let (client, peer) = (free_address(), free_address());
    let body = format!("{{\"peerURLs\":[\"https://{peer}\"]}}");
    until("the new member to be added", TIMEOUT, || {
        let json = [("Content-Type", "application/json")];
        let timeout = Duration::from_secs(10);
        let added = request_within(
            cluster.addresses[0].0,
            "POST",
            "/v2/members",
            &json,
            body.as_bytes(),
            timeout,
        );
        added
            .is_ok_and(|response| [201, 409].contains(&response.status))
            .then_some(())
    });
    cluster.addresses.push((client, peer));
    cluster.initial_cluster += &format!(",m3=https://{peer}");
    let mut flags = peer_flags(&test_ca, &pair);
    flags.push("--initial-cluster-state=existing".to_owned());
    let member = cluster.spawn(3, &flags);
    cluster.members.push(member);
    cluster.check_write_and_read(3, 0, "by the new one");
}

#[test]
fn three_members_form_a_cluster_with_peer_auto_tls() {
    let cluster = Cluster::start(Scratch::new(), |_| vec!["--peer-auto-tls".to_owned()]);
    cluster.check_write_and_read(0, 1, "first");
    cluster.check_write_and_read(2, 0, "second");
    let cert = cluster
        .scratch
        .join("m0")
        .join("fixtures")
        .join("peer")
        .join("cert.pem");
    let before = std::fs::read(&cert).unwrap();
    let key_metadata = std::fs::metadata(cert.with_file_name("key.pem")).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&key_metadata) & 0o777, 0o600);
    // Peer traffic is encrypted; a plain HTTP request gets 400.
    let url = format!("http://{}/", cluster.addresses[0].1);
    assert_eq!(curl_http_status(&curl(&cert, None, &[&url])), "400");
    let mut cluster = cluster;
    cluster.members[0].kill();
    cluster.members[0] = cluster.spawn(0, &["--peer-auto-tls".to_owned()]);
    cluster.check_write_and_read(0, 2, "third");
    assert_eq!(
        std::fs::read(&cert).unwrap(),
        before,
        "the certificate is reused after a restart"
    );
}

#[test]
fn auto_tls_generates_a_certificate_for_the_client_port() {
    let scratch = Scratch::new();
    let member = Member::start(&scratch, "m0", &["--auto-tls".to_owned()]);
    let cert = scratch.join("m0").join("fixtures").join("client").join("cert.pem");
    // The certificate is self-signed and valid for the listen address.
    let response = curl(&cert, None, &[&member.url("/v2/machines")]);
    assert_eq!(response.stdout, format!("https://{}\n200", member.client));
}
