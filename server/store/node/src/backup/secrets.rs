//! Encrypts the cluster's records in a backup. They contain the join token and containers' environment
//! variables, and any client can take a backup while auth is disabled. Each value is encrypted with a key
//! derived from the CA's private key (`docs/adr/0027-secrets-of-a-cluster.md`).

use crate::host_access::cluster_directory;
use berth_store::{Key, Store, Value};
use berth_wire::cluster::DIRECTORY;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::{hkdf, rand};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use std::path::Path;

/// Removes or encrypts the secrets in a copy of the store, and returns whether any records were encrypted.
/// `None` if the CA private key needed for encryption is missing. Blocking.
pub(crate) fn protect_secrets(store: &mut Store, ca_keys: Option<&Path>, backup_id: &str) -> Option<bool> {
    let directory = cluster_directory();
    store.redact_secrets(&directory);
    let Some(file) = ca_keys else {
        if store.view().contains(&directory) {
            tracing::warn!(
                "the backup leaves out {DIRECTORY}, because this store does not run as a host of that cluster"
            );
            store.erase_directory(&directory);
        }
        return Some(false);
    };
    let key = derive_keys(file, backup_id).into_iter().next()?;
    store.replace_values(&directory, |name, value| encrypt_value(&key, name, value))?;
    Some(true)
}

/// Decrypts the records with the first matching key in the file. `None` if no key matches.
pub(super) fn decrypt(store: &Store, ca_keys: &Path, backup_id: &str) -> Option<Store> {
    derive_keys(ca_keys, backup_id).iter().find_map(|key| {
        let mut store = store.clone();
        store.replace_values(&cluster_directory(), |name, value| decrypt_value(key, name, value))?;
        Some(store)
    })
}

/// Derives a backup-specific encryption key from each private key in the file.
fn derive_keys(file: &Path, backup_id: &str) -> Vec<LessSafeKey> {
    let derive = |private: PrivateKeyDer<'_>| {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, backup_id.as_bytes()).extract(private.secret_der());
        Some(LessSafeKey::new(
            secret.expand(&[b"berth-backup 2"], &CHACHA20_POLY1305).ok()?.into(),
        ))
    };
    let text = berth_wire::text::decode_lossy(&std::fs::read(file).unwrap_or_default());
    PrivateKeyDer::pem_slice_iter(text.as_bytes())
        .map_while(Result::ok)
        .filter_map(derive)
        .collect()
}

/// Encrypts a value into nonce, ciphertext and tag.
fn encrypt_value(key: &LessSafeKey, name: &Key, value: &[u8]) -> Option<Value> {
    let nonce: [u8; NONCE_LEN] = rand::generate(&rand::SystemRandom::new()).ok()?.expose();
    let mut bytes = value.to_vec();
    key.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::from(name.as_bytes()),
        &mut bytes,
    )
    .ok()?;
    Some([&nonce[..], &bytes].concat().into())
}

fn decrypt_value(key: &LessSafeKey, name: &Key, sealed: &[u8]) -> Option<Value> {
    let (nonce, bytes) = sealed.split_first_chunk()?;
    let mut bytes = bytes.to_vec();
    let value: &[u8] = key
        .open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(name.as_bytes()),
            &mut bytes,
        )
        .ok()?;
    Some(value.into())
}
