//! Writes a certificate and its key as PKCS #12 (RFC 7292), which browsers import. The algorithms are the defaults of
//! OpenSSL 3: PBKDF2 and AES-256-CBC for the contents, and HMAC-SHA-256 for the file.

use p12_keystore::{
    Certificate, EncryptionAlgorithm, KeyStore, KeyStoreEntry, MacAlgorithm, PrivateKey, PrivateKeyChain,
};

use crate::plumbing::random;

/// Few are enough, since the password is random.
const ITERATIONS: u32 = 2_048;

/// Returns the file and its new password. `certificate` is DER, and `key` is PKCS #8.
pub(super) fn encode(name: &str, certificate: &[u8], key: &[u8]) -> anyhow::Result<(Vec<u8>, String)> {
    let key_id = random::bytes::<20>()?.to_vec();
    let chain = PrivateKeyChain::new(
        key_id,
        PrivateKey::from_der(key)?,
        [Certificate::from_der(certificate)?],
    );
    let mut store = KeyStore::new();
    store.add_entry(name, KeyStoreEntry::PrivateKeyChain(chain));

    let password = random::hex::<12>()?;
    let file = store
        .writer(&password)
        .encryption_algorithm(EncryptionAlgorithm::PbeWithHmacSha256AndAes256)
        .encryption_iterations(ITERATIONS)
        .mac_algorithm(MacAlgorithm::HmacSha256)
        .mac_iterations(ITERATIONS)
        .write()?;
    Ok((file, password))
}
