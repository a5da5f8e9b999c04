//! `berth cert`: creates a CA and leaf certificates. Also generates a store's self-signed certificates.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};

use crate::args::{CertArgs, CertCommand, LeafCertArgs};
use crate::config_file::read_text_file;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::print_line;

/// Base name of the CA's files.
const CA_FILE_STEM: &str = "ca";
const CA_NAME: &str = "berth authority";
const CA_VALIDITY_DAYS: u32 = 3_650;

/// Default subject alternative names: the loopback name and addresses.
const DEFAULT_SANS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

/// Validity of a store's self-signed certificates; long because they are never renewed. Only clients
/// explicitly configured to trust them check the expiry.
const SELF_SIGNED_DAYS: u32 = 3_650;

/// The longest common name that X.509 allows.
const MAX_COMMON_NAME_BYTES: usize = 64;

/// Creates the requested certificate and prints the paths of the new files.
pub(crate) fn run(args: CertArgs) -> Outcome {
    let created = match args.command {
        CertCommand::Ca(args) => create_ca(&args.dir, &args.name, args.days),
        CertCommand::Server(args) => create_leaf(&args, "server", &[ExtendedKeyUsagePurpose::ServerAuth]),
        CertCommand::Client(args) => create_leaf(&args, "client", &[ExtendedKeyUsagePurpose::ClientAuth]),
        CertCommand::Peer(args) => create_leaf(
            &args,
            "peer",
            &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        ),
    };
    let files = created.map_err(|error| Failure::new(crate::plumbing::exit::FAILED, error))?;
    for file in files {
        print_line(&file.display().to_string())?;
    }
    Ok(0)
}

/// Paths of a certificate and its private key.
struct CertFiles {
    cert: PathBuf,
    key: PathBuf,
}

impl CertFiles {
    fn new(dir: &Path, name: &str) -> CertFiles {
        CertFiles {
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}-key.pem")),
        }
    }

    /// Writes the certificate and key files; if the certificate cannot be written, the key is removed again.
    fn write(self, cert: &str, key: &str) -> anyhow::Result<Vec<PathBuf>> {
        create_private_file(&self.key, key)?;
        if let Err(error) = create_private_file(&self.cert, cert) {
            // Remove the private key file again, since it is useless without its certificate.
            drop(fs::remove_file(&self.key));
            return Err(error);
        }
        Ok(vec![self.cert, self.key])
    }
}

/// Creates a file with mode 0600; fails if it already exists.
pub(crate) fn create_private_file(path: &Path, contents: impl AsRef<[u8]>) -> anyhow::Result<()> {
    let created = File::options().write(true).create_new(true).mode(0o600).open(path);
    let mut file = match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            bail!("{} already exists and will not be overwritten", path.display())
        }
        created => created.with_context(|| format!("cannot create {}", path.display()))?,
    };
    let written = file.write_all(contents.as_ref()).and_then(|()| file.sync_all());
    written.with_context(|| format!("cannot write {}", path.display()))
}

fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("cannot create {}", dir.display()))
}

fn create_ca(dir: &Path, name: &str, days: u32) -> anyhow::Result<Vec<PathBuf>> {
    create_private_dir(dir)?;
    let mut params = CertificateParams::default();
    set_name_and_validity(&mut params, name, days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    let key = KeyPair::generate()?;
    let cert = params.self_signed(&key)?;
    CertFiles::new(dir, CA_FILE_STEM).write(&cert.pem(), &key.serialize_pem())
}

/// Loads the directory's CA, creating it if missing. Also returns the files created.
fn load_or_create_ca(dir: &Path) -> anyhow::Result<(Issuer<'static, KeyPair>, Vec<PathBuf>)> {
    let CertFiles { cert, key } = CertFiles::new(dir, CA_FILE_STEM);
    let created = if cert.exists() || key.exists() {
        Vec::new()
    } else {
        create_ca(dir, CA_NAME, CA_VALIDITY_DAYS)?
    };
    let read = |path: &Path| read_text_file(path).with_context(|| format!("cannot read CA file {}", path.display()));
    let pair = KeyPair::from_pem(&read(&key)?).with_context(|| format!("{} is not a valid key", key.display()))?;
    let issuer = Issuer::from_ca_cert_pem(&read(&cert)?, pair);
    let issuer = issuer.with_context(|| format!("{} is not a valid CA certificate", cert.display()))?;
    Ok((issuer, created))
}

fn create_leaf(args: &LeafCertArgs, kind: &str, uses: &[ExtendedKeyUsagePurpose]) -> anyhow::Result<Vec<PathBuf>> {
    let name = args.name.as_deref().unwrap_or(kind);
    if name == CA_FILE_STEM || name.ends_with("-key") || name.starts_with('.') || name.contains('/') {
        bail!("--name {name:?}: not usable as a file name");
    }
    let mut hosts: Vec<String> = args.hosts.iter().map(|host| host.trim().to_owned()).collect();
    hosts.retain(|host| !host.is_empty());
    let for_servers = uses.contains(&ExtendedKeyUsagePurpose::ServerAuth);
    if hosts.is_empty() && for_servers {
        hosts = DEFAULT_SANS.map(str::to_owned).to_vec();
    }
    let mut params = leaf_cert_params(hosts, uses)?;
    set_name_and_validity(&mut params, name, args.days)?;
    params.use_authority_key_identifier_extension = true;
    // Create the CA only after validation, so invalid arguments leave no files behind.
    create_private_dir(&args.dir)?;
    let (issuer, mut files) = load_or_create_ca(&args.dir)?;
    let key = KeyPair::generate()?;
    let cert = params.signed_by(&key, &issuer)?;
    files.extend(CertFiles::new(&args.dir, name).write(&cert.pem(), &key.serialize_pem())?);
    Ok(files)
}

pub(crate) fn leaf_cert_params(
    hosts: Vec<String>,
    uses: &[ExtendedKeyUsagePurpose],
) -> anyhow::Result<CertificateParams> {
    let named = hosts.join(",");
    let params = CertificateParams::new(hosts);
    let mut params = params.with_context(|| format!("--hosts {named:?}: not all are names or addresses"))?;
    params.extended_key_usages = uses.to_vec();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    Ok(params)
}

/// Sets the certificate's common name and validity period.
pub(crate) fn set_name_and_validity(params: &mut CertificateParams, name: &str, days: u32) -> anyhow::Result<()> {
    if name.is_empty() || name.len() > MAX_COMMON_NAME_BYTES {
        bail!("--name {name:?}: it must have 1 to {MAX_COMMON_NAME_BYTES} bytes");
    }
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = date_time_ymd(1970, 1, 1) + now.context("the system clock is before 1970")?;
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + Duration::from_secs(u64::from(days) * 86_400);
    Ok(())
}

/// Returns the paths of a store's self-signed certificate and key in `dir`, generating them if missing.
pub fn ensure_self_signed(dir: &Path, hosts: &[String]) -> anyhow::Result<(PathBuf, PathBuf)> {
    let pair = CertFiles::new(dir, "cert");
    let (cert, key) = (pair.cert, dir.join("key.pem"));
    if !cert.exists() || !key.exists() {
        create_private_dir(dir)?;
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let mut params = leaf_cert_params(hosts.to_vec(), &both)?;
        set_name_and_validity(&mut params, "berth", SELF_SIGNED_DAYS)?;
        let key_pair = KeyPair::generate()?;
        let signed = params.self_signed(&key_pair)?;
        // An interrupted startup may have left only the certificate or only the key; remove it before generating both.
        for path in [&cert, &key] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot replace {}", path.display()));
                }
                Ok(()) | Err(_) => {}
            }
        }
        create_private_file(&key, key_pair.serialize_pem())?;
        create_private_file(&cert, signed.pem())?;
    }
    Ok((cert, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf_args(dir: &Path, name: Option<&str>, hosts: &[&str]) -> LeafCertArgs {
        LeafCertArgs {
            name: name.map(str::to_owned),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            days: 1,
            dir: dir.to_owned(),
        }
    }

    #[test]
    fn rejects_names_unusable_as_file_names() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("never-made");
        let uses = [ExtendedKeyUsagePurpose::ClientAuth];
        for name in ["ca", "x-key", "../x", ".x", ""] {
            assert!(
                create_leaf(&leaf_args(&dir, Some(name), &[]), "client", &uses).is_err(),
                "{name:?}"
            );
        }
        assert!(!dir.exists(), "a rejected name creates no files");
        let long = "x".repeat(65);
        let mut params = CertificateParams::default();
        assert!(set_name_and_validity(&mut params, &long, 1).is_err());
        assert!(set_name_and_validity(&mut params, "x", 1).is_ok());
        assert!(params.not_before < params.not_after);
    }
}
