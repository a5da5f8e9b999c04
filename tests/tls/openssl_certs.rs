//! Certificates created with openssl, as users create them: Berth must accept exactly the clients that etcd accepts.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Process, Scratch, until};

use crate::berth;
use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags, free_address};

/// A working directory for openssl commands.
struct OpensslDir {
    dir: PathBuf,
}

impl OpensslDir {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn openssl(&self, args: &str) {
        let output = Command::new("openssl")
            .args(args.split(' '))
            .current_dir(&self.dir)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "openssl {args}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Creates a CA with the given key type and extra openssl arguments.
    fn create_ca(&self, name: &str, key: &str, extra_args: &str) {
        self.openssl(&format!(
            "req -x509 -days 9 -nodes -subj /CN={name} -newkey {key} -keyout {name}.key -out {name}.crt{extra_args}"
        ));
    }

    /// Issues a certificate signed by `issuer` with the given extension lines; without any it is X.509 v1.
    fn issue(&self, name: &str, key: &str, issuer: &str, extensions: &str) {
        // RSA key generation is slow, so certificates with the same key type and issuer share a key.
        let shared = format!("{issuer}-{}.shared", key.replace(' ', "_"));
        let source = if self.path(&shared).exists() {
            format!("-new -key {shared}")
        } else {
            format!("-newkey {key} -keyout {shared}")
        };
        self.openssl(&format!("req -nodes -subj /CN={name} {source} -out {name}.csr"));
        fs::copy(self.path(&shared), self.path(&format!("{name}.key"))).unwrap();
        let mut sign = format!(
            "x509 -req -days 9 -in {name}.csr -CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial -out {name}.crt"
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
const CLIENT_AUTH_EXTENSION: &str = "extendedKeyUsage=clientAuth\n";

/// Client certificate cases: name, key type, CA, extensions, and whether etcd accepts the certificate.
const CLIENT_CERT_CASES: [(&str, &str, &str, &str, bool); 16] = [
    ("plain", RSA, "ca", "", true),
    ("usual", RSA, "ca", CLIENT_AUTH_EXTENSION, true),
    ("authority", RSA, "ca", "basicConstraints=CA:TRUE\n", true),
    ("any-use", RSA, "ca", "extendedKeyUsage=anyExtendedKeyUsage\n", true),
    ("policies", RSA, "ca", "certificatePolicies=critical,1.2.3.4\n", true),
    ("for-servers", RSA, "ca", "extendedKeyUsage=serverAuth\n", false),
    ("odd-extension", RSA, "ca", "1.2.3.4=critical,ASN1:NULL\n", false),
    (
        "long-key",
        "rsa:4096 -pkeyopt rsa_keygen_primes:4",
        "long",
        CLIENT_AUTH_EXTENSION,
        true,
    ),
    ("p521", P521, "p521-ca", CLIENT_AUTH_EXTENSION, true),
    ("p521-plain", P521, "p521-ca", "", true),
    ("p384-sha512", P384, "p384-ca", CLIENT_AUTH_EXTENSION, true),
    ("p256-sha512", P256, "p256-ca", CLIENT_AUTH_EXTENSION, true),
    ("of-expired", RSA, "expired", CLIENT_AUTH_EXTENSION, false),
    ("of-expired-plain", RSA, "expired", "", false),
    ("of-stranger", RSA, "stranger", CLIENT_AUTH_EXTENSION, false),
    ("of-leaf", RSA, "usual", "", false),
];

fn create_cas(workdir: &OpensslDir) {
    workdir.create_ca("ca", RSA, "");
    // A four-prime RSA key generates ten times faster than a two-prime one, and the public key looks the same.
    workdir.create_ca("long", "rsa:5120 -pkeyopt rsa_keygen_primes:4", "");
    workdir.create_ca("p521-ca", P521, "");
    workdir.create_ca("p384-ca", P384, " -sha512");
    workdir.create_ca("p256-ca", P256, " -sha512");
    workdir.create_ca("stranger", RSA, "");
    // An expired CA that was valid for one day in 2020.
    workdir.openssl("req -nodes -subj /CN=expired -newkey rsa:2048 -keyout expired.key -out expired.csr");
    fs::write(workdir.path("expired.ext"), "basicConstraints=critical,CA:TRUE\n").unwrap();
    fs::write(workdir.path("index"), "").unwrap();
    fs::write(
        workdir.path("ca.conf"),
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\npolicy=any\ndefault_md=sha256\n\
         [any]\ncommonName=supplied\n",
    )
    .unwrap();
    workdir.openssl(
        "ca -batch -notext -config ca.conf -selfsign -in expired.csr -keyfile expired.key -extfile expired.ext \
         -startdate 20200101000000Z -enddate 20200102000000Z -out expired.crt",
    );
    // Create self-signed client certificates that the server trusts directly through its CA bundle. They sign
    // no other certificates.
    workdir.create_ca("own", RSA, " -addext basicConstraints=critical,CA:FALSE");
    workdir.create_ca("own-authority", RSA, "");
}

/// Creates the server certificate, which all clients trust, and the server's CA bundle.
fn create_server_files(workdir: &OpensslDir) {
    workdir.issue("server", P521, "ca", "subjectAltName=IP:127.0.0.1\n");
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
        .map(|name| fs::read_to_string(workdir.path(&format!("{name}.crt"))).unwrap())
        .collect();
    fs::write(workdir.path("trusted.crt"), bundle).unwrap();
}

fn is_accepted(workdir: &OpensslDir, name: &str, url: &str) -> bool {
    let (cert, key) = (
        workdir.path(&format!("{name}.crt")),
        workdir.path(&format!("{name}.key")),
    );
    let args = ["--cert", cert.to_str().unwrap(), "--key", key.to_str().unwrap(), url];
    let response = curl(&workdir.path("ca.crt"), None, &args);
    let code = curl_http_status(&response);
    assert!(["200", "000"].contains(&code), "{name}: {response:?}");
    code == "200"
}

/// Starts real etcd with the same files, as the reference.
fn start_etcd(scratch: &Scratch, workdir: &OpensslDir) -> (Process, String) {
    let (url, peer) = (
        format!("https://{}", free_address()),
        format!("http://{}", free_address()),
    );
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(scratch.join("etcd"));
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer, "--client-cert-auth"]);
    for (flag, file) in [
        ("--cert-file", "server.crt"),
        ("--key-file", "server.key"),
        ("--trusted-ca-file", "trusted.crt"),
    ] {
        command.arg(flag).arg(workdir.path(file));
    }
    let process = Process::start(&mut command, &scratch.join("etcd.log"));
    until("etcd", TIMEOUT, || {
        is_accepted(workdir, "usual", &format!("{url}/version")).then_some(())
    });
    (process, url)
}

#[test]
fn accepts_the_same_client_certificates_as_etcd() {
    let scratch = Scratch::new();
    let workdir = OpensslDir {
        dir: scratch.path().to_owned(),
    };
    create_cas(&workdir);
    create_server_files(&workdir);
    for (name, key, issuer, extensions, _) in CLIENT_CERT_CASES {
        workdir.issue(name, key, issuer, extensions);
    }
    let args = file_flags(&[
        ("cert-file", &workdir.path("server.crt")),
        ("key-file", &workdir.path("server.key")),
        ("trusted-ca-file", &workdir.path("trusted.crt")),
    ]);
    let args: Vec<String> = args.into_iter().chain(["--client-cert-auth".to_owned()]).collect();
    let member = Member::start(&scratch, "m0", &args);
    let (_etcd, etcd_url) = start_etcd(&scratch, &workdir);
    let self_signed = [("own", true), ("own-authority", true)];
    let expected = CLIENT_CERT_CASES
        .iter()
        .map(|(name, .., expected)| (*name, *expected))
        .chain(self_signed);
    let mut mismatches = String::new();
    for (name, expected) in expected {
        let berth_accepts = is_accepted(&workdir, name, &member.url("/version"));
        let etcd_accepts = is_accepted(&workdir, name, &format!("{etcd_url}/version"));
        if (berth_accepts, etcd_accepts) != (expected, expected) {
            writeln!(
                mismatches,
                "{name}: expected {expected}, Berth {berth_accepts}, etcd {etcd_accepts}"
            )
            .unwrap();
        }
    }
    assert_eq!(mismatches, "");
}

/// The CLI trusts the same server certificates as Go clients do.
#[test]
fn cli_verifies_server_certificates_like_go() {
    let scratch = Scratch::new();
    let workdir = OpensslDir {
        dir: scratch.path().to_owned(),
    };
    create_cas(&workdir);
    let hosts = "subjectAltName=IP:127.0.0.1,DNS:localhost\n";
    workdir.create_ca("itself", RSA, " -addext subjectAltName=IP:127.0.0.1");
    workdir.issue("good", P521, "p521-ca", hosts);
    workdir.issue("late", RSA, "expired", hosts);
    workdir.issue("nameless", RSA, "ca", "");
    for (server, ca, expected) in [
        ("itself", "itself", ""),
        ("good", "p521-ca", ""),
        ("late", "expired", "has expired"),
        ("nameless", "ca", "certificate"),
        ("good", "ca", "no trusted authority"),
    ] {
        let args = file_flags(&[
            ("cert-file", &workdir.path(&format!("{server}.crt"))),
            ("key-file", &workdir.path(&format!("{server}.key"))),
        ]);
        let member = Member::start(&scratch, &format!("{server}-{ca}"), &args);
        let ca = workdir.path(&format!("{ca}.crt"));
        let got = run_berth_set(&member, &ca);
        assert!(
            if expected.is_empty() {
                got == "1\n"
            } else {
                got.contains(expected)
            },
            "{server}: {got}"
        );
    }
}

fn run_berth_set(member: &Member, ca: &Path) -> String {
    let ca = ca.display().to_string();
    let output = berth().run(&["--endpoints", &member.url(""), "--ca-file", &ca, "set", "/a", "1"]);
    format!("{}{}", output.stdout, output.stderr)
}

const CA_EXTENSIONS: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign\n";

/// Intermediate CAs: name, issuer and further extensions.
const CONSTRAINED_CAS: [(&str, &str, &str); 6] = [
    (
        "corp",
        "ca",
        "nameConstraints=critical,permitted;DNS:corp.test,permitted;email:corp.test,permitted;URI:corp.test,\
         permitted;IP:127.0.0.0/255.0.0.0,excluded;email:boss@corp.test,excluded;URI:.vault.corp.test",
    ),
    ("team", "corp", "nameConstraints=permitted;email:.corp.test"),
    ("wider", "corp", "nameConstraints=permitted;email:other.test"),
    (
        "open",
        "ca",
        "nameConstraints=critical,excluded;email:other.test,excluded;URI:other.test",
    ),
    (
        "directory",
        "ca",
        "nameConstraints=permitted;dirName:base\n[base]\nCN=inside",
    ),
    (
        "critical-directory",
        "ca",
        "nameConstraints=critical,permitted;dirName:base\n[base]\nCN=inside",
    ),
];

/// A client's issuer and alternative names, and whether etcd accepts it. Its common name is `inside`.
const CONSTRAINED_CLIENTS: [(&str, &str, bool); 21] = [
    ("corp", "DNS:app.corp.test", true),
    ("corp", "email:ann@corp.test", true),
    ("corp", "email:ann@eu.corp.test,IP:127.0.0.9", true),
    ("corp", "URI:spiffe://corp.test/app,DNS:*.corp.test", true),
    ("corp", "URI:spiffe://vault.corp.test", true),
    ("corp", "email:ann@other.test", false),
    ("corp", "email:boss@corp.test", false),
    ("corp", "URI:spiffe://other.test/corp.test", false),
    ("corp", "URI:spiffe://a.vault.corp.test", false),
    ("corp", "URI:urn:corp.test", false),
    ("corp", "email:ann@corp.test,DNS:other.test", false),
    ("corp", "email:ann@corp.test,IP:10.0.0.1", false),
    ("corp", "email:ann@corp.test,IP:::1", false),
    ("team", "email:ann@eu.corp.test", true),
    ("team", "email:ann@corp.test", false),
    ("wider", "email:ann@other.test", false),
    ("open", "email:ann@corp.test,URI:spiffe://corp.test", true),
    ("open", "email:ann@other.test", false),
    ("open", "URI:spiffe://10.0.0.1", false),
    ("directory", "email:ann@corp.test", true),
    ("critical-directory", "email:ann@corp.test", false),
];

/// Issues `NAME.crt`, with the certificates of its issuers after its own.
fn issue_with_chain(workdir: &OpensslDir, name: &str, issuer: &str, extensions: &str) {
    workdir.issue(name, P256, issuer, extensions);
    let path = |name| workdir.path(&format!("{name}.crt"));
    let chain = [name, issuer].map(|name| fs::read_to_string(path(name)).unwrap());
    fs::write(path(name), chain.concat()).unwrap();
}

#[test]
fn name_constraints_bind_as_in_etcd() {
    let scratch = Scratch::new();
    let workdir = OpensslDir {
        dir: scratch.path().to_owned(),
    };
    workdir.create_ca("ca", P256, "");
    fs::copy(workdir.path("ca.crt"), workdir.path("trusted.crt")).unwrap();
    workdir.issue("server", P256, "ca", "subjectAltName=IP:127.0.0.1\n");
    workdir.issue("usual", P256, "ca", CLIENT_AUTH_EXTENSION);
    for (name, issuer, constraints) in CONSTRAINED_CAS {
        issue_with_chain(&workdir, name, issuer, &format!("{CA_EXTENSIONS}{constraints}\n"));
    }

    let args = file_flags(&[
        ("cert-file", &workdir.path("server.crt")),
        ("key-file", &workdir.path("server.key")),
        ("trusted-ca-file", &workdir.path("trusted.crt")),
    ]);
    let member = Member::start(&scratch, "m0", &args);
    let (_etcd, etcd_url) = start_etcd(&scratch, &workdir);
    let urls = [member.url("/version"), format!("{etcd_url}/version")];
    let verdicts = |name: &str, issuer: &str, alt_names: &str| {
        let extensions = format!("{CLIENT_AUTH_EXTENSION}subjectAltName={alt_names}\n");
        issue_with_chain(&workdir, name, issuer, &extensions);
        urls.each_ref().map(|url| is_accepted(&workdir, name, url))
    };

    for (issuer, alt_names, expected) in CONSTRAINED_CLIENTS {
        let verdicts = verdicts("inside", issuer, alt_names);
        assert_eq!(verdicts, [expected; 2], "Berth and etcd: {alt_names} of {issuer}");
    }

    // etcd skips this constraint, and Berth does not.
    assert_eq!(verdicts("outside", "directory", "email:ann@corp.test"), [false, true]);
}
