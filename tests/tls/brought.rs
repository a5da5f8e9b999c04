//! Certificates as people make them with openssl: who gets in at etcd gets in here, and nobody else.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Process, Scratch, until};

use crate::berth;
use crate::member::{Member, PATIENCE, curl, flags, place, status};

/// A directory in which openssl works.
struct Desk {
    dir: PathBuf,
}

impl Desk {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn openssl(&self, words: &str) {
        let output = Command::new("openssl")
            .args(words.split(' '))
            .current_dir(&self.dir)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "openssl {words}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// An authority, with a kind of key and what else openssl is told.
    fn authority(&self, name: &str, key: &str, more: &str) {
        self.openssl(&format!(
            "req -x509 -days 9 -nodes -subj /CN={name} -newkey {key} -keyout {name}.key -out {name}.crt{more}"
        ));
    }

    /// A certificate that an authority signs, with some lines of extensions; without any it is of version 1.
    fn signed(&self, name: &str, key: &str, by: &str, extensions: &str) {
        // Generating an RSA key is slow, so the certificates of one kind and one issuer share theirs.
        let shared = format!("{by}-{}.shared", key.replace(' ', "_"));
        let source = if self.path(&shared).exists() {
            format!("-new -key {shared}")
        } else {
            format!("-newkey {key} -keyout {shared}")
        };
        self.openssl(&format!("req -nodes -subj /CN={name} {source} -out {name}.csr"));
        fs::copy(self.path(&shared), self.path(&format!("{name}.key"))).unwrap();
        let mut sign = format!(
            "x509 -req -days 9 -in {name}.csr -CA {by}.crt -CAkey {by}.key -CAcreateserial -out {name}.crt"
        );
        if !extensions.is_empty() {
            fs::write(self.path(&format!("{name}.ext")), extensions).unwrap();
            write!(sign, " -extfile {name}.ext").unwrap();
        }
        self.openssl(&sign);
    }
}

const RSA: &str = "rsa:2048";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const CLIENT: &str = "extendedKeyUsage=clientAuth\n";

/// Clients by name: their key, their authority, their extensions, and whether etcd lets them in.
const CLIENTS: [(&str, &str, &str, &str, bool); 16] = [
    ("plain", RSA, "ca", "", true),
    ("usual", RSA, "ca", CLIENT, true),
    ("authority", RSA, "ca", "basicConstraints=CA:TRUE\n", true),
    (
        "any-use",
        RSA,
        "ca",
        "extendedKeyUsage=anyExtendedKeyUsage\n",
        true,
    ),
    (
        "policies",
        RSA,
        "ca",
        "certificatePolicies=critical,1.2.3.4\n",
        true,
    ),
    ("for-servers", RSA, "ca", "extendedKeyUsage=serverAuth\n", false),
    ("odd-extension", RSA, "ca", "1.2.3.4=critical,ASN1:NULL\n", false),
    (
        "long-key",
        "rsa:4096 -pkeyopt rsa_keygen_primes:4",
        "long",
        CLIENT,
        true,
    ),
    ("p521", P521, "p521-ca", CLIENT, true),
    ("p521-plain", P521, "p521-ca", "", true),
    ("p384-sha512", P384, "p384-ca", CLIENT, true),
    ("p256-sha512", P256, "p256-ca", CLIENT, true),
    ("of-expired", RSA, "expired", CLIENT, false),
    ("of-expired-plain", RSA, "expired", "", false),
    ("of-stranger", RSA, "stranger", CLIENT, false),
    ("of-leaf", RSA, "usual", "", false),
];

fn make_authorities(desk: &Desk) {
    desk.authority("ca", RSA, "");
    // Four primes are found in a tenth of the time of two, and the public key is no different.
    desk.authority("long", "rsa:5120 -pkeyopt rsa_keygen_primes:4", "");
    desk.authority("p521-ca", P521, "");
    desk.authority("p384-ca", P384, " -sha512");
    desk.authority("p256-ca", P256, " -sha512");
    desk.authority("stranger", RSA, "");
    // It was valid for one day, long ago.
    desk.openssl("req -nodes -subj /CN=expired -newkey rsa:2048 -keyout expired.key -out expired.csr");
    fs::write(desk.path("expired.ext"), "basicConstraints=critical,CA:TRUE\n").unwrap();
    fs::write(desk.path("index"), "").unwrap();
    fs::write(
        desk.path("ca.conf"),
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\npolicy=any\ndefault_md=sha256\n\
         [any]\ncommonName=supplied\n",
    )
    .unwrap();
    desk.openssl(
        "ca -batch -notext -config ca.conf -selfsign -in expired.csr -keyfile expired.key -extfile expired.ext \
         -startdate 20200101000000Z -enddate 20200102000000Z -out expired.crt",
    );
    // One that stands in the list itself, and signs nobody.
    desk.authority("own", RSA, " -addext basicConstraints=critical,CA:FALSE");
    desk.authority("own-authority", RSA, "");
}

/// The server's certificate, which all clients know, and what the server trusts.
fn make_server(desk: &Desk) {
    desk.signed("server", P521, "ca", "subjectAltName=IP:127.0.0.1\n");
    let trusted = [
        "ca",
        "long",
        "p521-ca",
        "p384-ca",
        "p256-ca",
        "expired",
        "own",
        "own-authority",
    ];
    let bundle: String = trusted
        .iter()
        .map(|name| fs::read_to_string(desk.path(&format!("{name}.crt"))).unwrap())
        .collect();
    fs::write(desk.path("trusted.crt"), bundle).unwrap();
}

fn gets_in(desk: &Desk, name: &str, url: &str) -> bool {
    let (cert, key) = (
        desk.path(&format!("{name}.crt")),
        desk.path(&format!("{name}.key")),
    );
    let shown = [
        "--cert",
        cert.to_str().unwrap(),
        "--key",
        key.to_str().unwrap(),
        url,
    ];
    let answer = curl(&desk.path("ca.crt"), None, &shown);
    let code = status(&answer);
    assert!(["200", "000"].contains(&code), "{name}: {answer:?}");
    code == "200"
}

/// Etcd with the same files, which says what is right.
fn etcd(scratch: &Scratch, desk: &Desk) -> (Process, String) {
    let (url, peer) = (format!("https://{}", place()), format!("http://{}", place()));
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(scratch.join("etcd"));
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer, "--client-cert-auth"]);
    for (flag, file) in [
        ("--cert-file", "server.crt"),
        ("--key-file", "server.key"),
        ("--trusted-ca-file", "trusted.crt"),
    ] {
        command.arg(flag).arg(desk.path(file));
    }
    let process = Process::start(&mut command, &scratch.join("etcd.log"));
    until("etcd", PATIENCE, || {
        gets_in(desk, "usual", &format!("{url}/version")).then_some(())
    });
    (process, url)
}

#[test]
fn who_gets_in_at_etcd_gets_in_here() {
    let scratch = Scratch::new();
    let desk = Desk {
        dir: scratch.path().to_owned(),
    };
    make_authorities(&desk);
    make_server(&desk);
    for (name, key, by, extensions, _) in CLIENTS {
        desk.signed(name, key, by, extensions);
    }
    let words = flags(&[
        ("cert-file", &desk.path("server.crt")),
        ("key-file", &desk.path("server.key")),
        ("trusted-ca-file", &desk.path("trusted.crt")),
    ]);
    let words: Vec<String> = words
        .into_iter()
        .chain(["--client-cert-auth".to_owned()])
        .collect();
    let member = Member::start(&scratch, "m0", &words);
    let (_etcd, real) = etcd(&scratch, &desk);
    let own = [("own", true), ("own-authority", true)];
    let wanted = CLIENTS
        .iter()
        .map(|(name, .., wanted)| (*name, *wanted))
        .chain(own);
    let mut wrong = String::new();
    for (name, wanted) in wanted {
        let here = gets_in(&desk, name, &member.url("/version"));
        let there = gets_in(&desk, name, &format!("{real}/version"));
        if (here, there) != (wanted, wanted) {
            writeln!(wrong, "{name}: expected {wanted}, here {here}, etcd {there}").unwrap();
        }
    }
    assert_eq!(wrong, "");
}

/// The commands believe what Go's clients believe.
#[test]
fn servers_with_certificates_of_all_kinds_are_believed() {
    let scratch = Scratch::new();
    let desk = Desk {
        dir: scratch.path().to_owned(),
    };
    make_authorities(&desk);
    let hosts = "subjectAltName=IP:127.0.0.1,DNS:localhost\n";
    desk.authority("itself", RSA, " -addext subjectAltName=IP:127.0.0.1");
    desk.signed("good", P521, "p521-ca", hosts);
    desk.signed("late", RSA, "expired", hosts);
    desk.signed("nameless", RSA, "ca", "");
    for (server, ca, wanted) in [
        ("itself", "itself", ""),
        ("good", "p521-ca", ""),
        ("late", "expired", "has expired"),
        ("nameless", "ca", "certificate"),
        ("good", "ca", "no trusted authority"),
    ] {
        let words = flags(&[
            ("cert-file", &desk.path(&format!("{server}.crt"))),
            ("key-file", &desk.path(&format!("{server}.key"))),
        ]);
        let member = Member::start(&scratch, &format!("{server}-{ca}"), &words);
        let ca = desk.path(&format!("{ca}.crt"));
        let got = said(&member, &ca);
        assert!(
            if wanted.is_empty() {
                got == "1\n"
            } else {
                got.contains(wanted)
            },
            "{server}: {got}"
        );
    }
}

fn said(member: &Member, ca: &Path) -> String {
    let ca = ca.display().to_string();
    let done = berth().run(&["--endpoints", &member.url(""), "--ca-file", &ca, "set", "/a", "1"]);
    format!("{}{}", done.stdout, done.stderr)
}
