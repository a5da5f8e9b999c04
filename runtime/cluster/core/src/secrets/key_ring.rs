//! AES-256-GCM with keys that HKDF derives from the CA's private keys.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, rand};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use crate::error::ClusterError;
use crate::identity::local_host::{CA_KEY_FILE, ClusterDir};

/// Separates these keys from those of backups. Stored data depends on it.
const HKDF_INFO: &[u8] = b"berth-secrets 1";

type Key = [u8; 32];

/// One key for each CA that the cluster has had, starting with the active one. Not `Debug`, to keep it out of logs.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct KeyRing(Vec<Key>);

impl KeyRing {
    /// Fails on a gateway, which has no CA key.
    pub(crate) fn read(dir: &ClusterDir) -> Result<Self, ClusterError> {
        Ok(Self::from_pem(&dir.read(CA_KEY_FILE)?))
    }

    fn from_pem(text: &str) -> Self {
        let private = PrivateKeyDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok);
        Self(private.filter_map(|key| derive_key(key.secret_der())).collect())
    }

    /// Returns the nonce, ciphertext and tag in base64.
    pub(crate) fn seal(&self, id: &str, version: &str, data: &[u8]) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = rand::generate(&rand::SystemRandom::new()).ok()?.expose();
        let mut bytes = data.to_vec();
        cipher(self.0.first()?)?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad(id, version), &mut bytes)
            .ok()?;
        Some(STANDARD.encode([nonce.as_slice(), bytes.as_slice()].concat()))
    }

    /// Returns `None` unless one of the keys has sealed this text for this ID and version.
    pub(crate) fn open(&self, id: &str, version: &str, sealed: &str) -> Option<Vec<u8>> {
        self.0.iter().find_map(|key| {
            // A failed attempt overwrites its input.
            let mut bytes = STANDARD.decode(sealed).ok()?;
            let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
            let data = cipher(key)?.open_in_place(Nonce::assume_unique_for_key(*nonce), aad(id, version), rest);
            Some(data.ok()?.to_vec())
        })
    }
}

fn derive_key(private: &[u8]) -> Option<Key> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(private);
    let mut key = Key::default();
    secret.expand(&[HKDF_INFO], &AES_256_GCM).ok()?.fill(&mut key).ok()?;
    Some(key)
}

fn cipher(key: &Key) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, key).ok().map(LessSafeKey::new)
}

/// Binds data to its secret and version, so that it cannot be passed off as another's.
fn aad(id: &str, version: &str) -> Aad<String> {
    Aad::from(format!("{id}/{version}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::ca::generate_ca;

    #[test]
    fn data_opens_only_with_its_id_and_version() {
        let keys = KeyRing::from_pem(&generate_ca().unwrap().key);
        let sealed = keys.seal("id", "1", b"data").unwrap();
        assert_ne!(keys.seal("id", "1", b"data").unwrap(), sealed, "each nonce is new");
        assert_eq!(keys.open("id", "1", &sealed).unwrap(), b"data");
        for (id, version, text) in [
            ("other", "1", sealed.as_str()),
            ("id", "2", sealed.as_str()),
            ("id", "1", &sealed[4..]),
            ("id", "1", ""),
        ] {
            assert_eq!(keys.open(id, version, text), None, "{id} {version} {text}");
        }
    }

    #[test]
    fn rotation_keeps_old_data_readable_and_hides_new_data_from_the_old_key() {
        let (old, new) = (generate_ca().unwrap().key, generate_ca().unwrap().key);
        let (before, after) = (KeyRing::from_pem(&old), KeyRing::from_pem(&format!("{new}{old}")));
        let seal = |keys: &KeyRing| keys.seal("id", "1", b"data").unwrap();
        assert_eq!(after.open("id", "1", &seal(&before)).unwrap(), b"data");
        assert_eq!(before.open("id", "1", &seal(&after)), None);
    }
}
