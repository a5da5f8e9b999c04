//! A test CA that issues valid and invalid certificates with fixed validity dates.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};

/// Validity periods, as (start year, end year).
pub(crate) const VALID_YEARS: (i32, i32) = (2020, 2100);
pub(crate) const EXPIRED_YEARS: (i32, i32) = (2020, 2021);
pub(crate) const NOT_YET_VALID_YEARS: (i32, i32) = (2099, 2100);

/// A certificate's extended key usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CertUsage {
    Server,
    Client,
    Both,
}

/// A certificate and its key.
#[derive(Clone, Debug)]
pub(crate) struct CertPair {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    serial: u64,
}

impl CertPair {
    /// Replaces `other`'s files with this pair by atomic renames, as certificate renewal tools do.
    pub(crate) fn overwrite_files_of(&self, other: &CertPair) {
        for (from, to) in [(&self.key, &other.key), (&self.cert, &other.cert)] {
            let temp_path = to.with_extension("fresh");
            fs::copy(from, &temp_path).unwrap();
            fs::rename(&temp_path, to).unwrap();
        }
    }
}

/// A certificate authority for tests.
pub(crate) struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    dir: PathBuf,
    pub(crate) pem: PathBuf,
    next_serial: std::cell::Cell<u64>,
}

impl TestCa {
    /// Creates a CA that writes its files to `dir`.
    pub(crate) fn new(dir: &Path, name: &str) -> TestCa {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = date_time_ymd(VALID_YEARS.0, 1, 1);
        params.not_after = date_time_ymd(VALID_YEARS.1, 1, 1);
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        let pem = dir.join(format!("{name}.pem"));
        fs::write(&pem, cert.pem()).unwrap();
        TestCa {
            issuer: Issuer::new(params, key),
            dir: dir.to_owned(),
            pem,
            next_serial: std::cell::Cell::new(1),
        }
    }

    /// Issues a certificate with the given file name, common name, SANs, key usage and validity years.
    pub(crate) fn sign(&self, file: &str, name: &str, hosts: &[&str], usage: CertUsage, years: (i32, i32)) -> CertPair {
        let (params, serial) = self.cert_params(name, hosts, usage, years);
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        self.write_cert_and_key(file, &cert.pem(), &key, serial)
    }

    /// Issues a valid localhost certificate for both server and client authentication.
    pub(crate) fn issue_valid(&self, file: &str, name: &str) -> CertPair {
        self.sign(file, name, &["127.0.0.1", "localhost"], CertUsage::Both, VALID_YEARS)
    }

    /// Creates a certificate that is self-signed but otherwise valid.
    pub(crate) fn self_signed(&self, file: &str, name: &str) -> CertPair {
        let (params, serial) = self.cert_params(name, &["127.0.0.1", "localhost"], CertUsage::Both, VALID_YEARS);
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        self.write_cert_and_key(file, &cert.pem(), &key, serial)
    }

    fn cert_params(&self, name: &str, hosts: &[&str], usage: CertUsage, years: (i32, i32)) -> (CertificateParams, u64) {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match usage {
            CertUsage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            CertUsage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            CertUsage::Both => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        };
        let serial = self.next_serial.get();
        self.next_serial.set(serial + 1);
        params.serial_number = Some(SerialNumber::from(serial));
        (params, serial)
    }

    fn write_cert_and_key(&self, file: &str, cert: &str, key: &KeyPair, serial: u64) -> CertPair {
        let pair = CertPair {
            cert: self.dir.join(format!("{file}.pem")),
            key: self.dir.join(format!("{file}-key.pem")),
            serial,
        };
        fs::write(&pair.cert, cert).unwrap();
        fs::write(&pair.key, key.serialize_pem()).unwrap();
        pair
    }

    /// Writes a certificate revocation list (CRL).
    pub(crate) fn write_crl(&self, path: &Path, revoked: &[&CertPair]) {
        let temp_path = path.with_extension("fresh");
        fs::write(&temp_path, self.build_crl(revoked, VALID_YEARS).pem().unwrap()).unwrap();
        fs::rename(&temp_path, path).unwrap();
    }

    /// Builds a CRL that is valid for the given years.
    pub(crate) fn build_crl(&self, revoked: &[&CertPair], years: (i32, i32)) -> CertificateRevocationList {
        let day = date_time_ymd(years.0, 6, 1);
        let list = CertificateRevocationListParams {
            this_update: day,
            next_update: date_time_ymd(years.1, 1, 1),
            crl_number: SerialNumber::from(u64::try_from(revoked.len()).unwrap() + 1),
            issuing_distribution_point: None,
            revoked_certs: revoked
                .iter()
                .map(|pair| RevokedCertParams {
                    serial_number: SerialNumber::from(pair.serial),
                    revocation_time: day,
                    reason_code: None,
                    invalidity_date: None,
                })
                .collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap()
    }
}
