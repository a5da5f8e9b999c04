//! Writes a certificate and its key as PKCS #12 (RFC 7292), which browsers import. The algorithms are the defaults of
//! OpenSSL 3: PBKDF2 and AES-256-CBC for the key, and HMAC-SHA-256 for the file.

use std::num::NonZeroU32;

use aes::Aes256;
use aes::cipher::{Array, BlockCipherEncrypt as _, KeyInit as _};
use ring::digest::{SHA256, digest};
use ring::{hmac, pbkdf2};
use yasna::models::ObjectIdentifier;
use yasna::{Tag, construct_der};

use crate::random;

/// Few are enough, since the password is random.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(2_048).unwrap();
const AES_BLOCK_BYTES: usize = 16;

const DATA: &[u64] = &[1, 2, 840, 113_549, 1, 7, 1];
const SHROUDED_KEY_BAG: &[u64] = &[1, 2, 840, 113_549, 1, 12, 10, 1, 2];
const CERTIFICATE_BAG: &[u64] = &[1, 2, 840, 113_549, 1, 12, 10, 1, 3];
const FRIENDLY_NAME: &[u64] = &[1, 2, 840, 113_549, 1, 9, 20];
const LOCAL_KEY_ID: &[u64] = &[1, 2, 840, 113_549, 1, 9, 21];
const X509_CERTIFICATE: &[u64] = &[1, 2, 840, 113_549, 1, 9, 22, 1];
const PBKDF2: &[u64] = &[1, 2, 840, 113_549, 1, 5, 12];
const PBES2: &[u64] = &[1, 2, 840, 113_549, 1, 5, 13];
const HMAC_WITH_SHA_256: &[u64] = &[1, 2, 840, 113_549, 2, 9];
const AES_256_CBC: &[u64] = &[2, 16, 840, 1, 101, 3, 4, 1, 42];
const SHA_256: &[u64] = &[2, 16, 840, 1, 101, 3, 4, 2, 1];

type Der = Vec<u8>;

/// Returns the file and its new password. `certificate` is DER, and `key` is PKCS #8.
pub(super) fn encode(name: &str, certificate: &[u8], key: &[u8]) -> anyhow::Result<(Vec<u8>, String)> {
    let password = random::hex::<12>()?;
    let attributes = set(&[
        typed(FRIENDLY_NAME, set(&[construct_der(|der| der.write_bmp_string(name))])),
        typed(LOCAL_KEY_ID, set(&[octets(&random::bytes::<20>()?)])),
    ]);
    let safe = |kind, value| {
        data(&sequence(&[sequence(&[
            oid(kind),
            explicit(value),
            attributes.clone(),
        ])]))
    };
    let contents = sequence(&[
        safe(CERTIFICATE_BAG, typed(X509_CERTIFICATE, explicit(octets(certificate)))),
        safe(SHROUDED_KEY_BAG, encrypt(key, &password)?),
    ]);
    let salt = random::bytes::<16>()?;
    let tag = hmac::sign(&mac_key(&password, &salt), &contents);
    let mac = sequence(&[typed(SHA_256, null()), octets(tag.as_ref())]);
    let mac = sequence(&[mac, octets(&salt), integer(ITERATIONS.get())]);
    Ok((sequence(&[integer(3), data(&contents), mac]), password))
}

/// An `EncryptedPrivateKeyInfo` with PBES2 (RFC 8018).
fn encrypt(key: &[u8], password: &str) -> anyhow::Result<Der> {
    let (salt, iv, mut secret) = (random::bytes::<16>()?, random::bytes::<AES_BLOCK_BYTES>()?, [0; 32]);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ITERATIONS,
        &salt,
        password.as_bytes(),
        &mut secret,
    );
    let padding = AES_BLOCK_BYTES - key.len() % AES_BLOCK_BYTES;
    let mut bytes = key.to_vec();
    bytes.resize(key.len() + padding, u8::try_from(padding)?);
    let (cipher, mut chained) = (Aes256::new(&Array::from(secret)), aes::Block::from(iv));
    for block in bytes.chunks_mut(AES_BLOCK_BYTES) {
        chained.iter_mut().zip(&*block).for_each(|(state, byte)| *state ^= byte);
        cipher.encrypt_block(&mut chained);
        block.copy_from_slice(&chained);
    }
    let derivation = sequence(&[
        octets(&salt),
        integer(ITERATIONS.get()),
        typed(HMAC_WITH_SHA_256, null()),
    ]);
    let scheme = sequence(&[typed(PBKDF2, derivation), typed(AES_256_CBC, octets(&iv))]);
    Ok(sequence(&[typed(PBES2, scheme), octets(&bytes)]))
}

/// The key derivation of RFC 7292, appendix B.2, for one block of output.
fn mac_key(password: &str, salt: &[u8]) -> hmac::Key {
    const MAC_PURPOSE: &[u8] = &[3];
    let password: Vec<u8> = password.encode_utf16().chain([0]).flat_map(u16::to_be_bytes).collect();
    let mut state: Vec<u8> = Vec::new();
    for part in [MAC_PURPOSE, salt, &password] {
        state.extend(
            part.iter()
                .cycle()
                .take(part.len().next_multiple_of(SHA256.block_len())),
        );
    }
    for _ in 0..ITERATIONS.get() {
        state = digest(&SHA256, &state).as_ref().to_vec();
    }
    hmac::Key::new(hmac::HMAC_SHA256, &state)
}

fn sequence(items: &[Der]) -> Der {
    construct_der(|der| der.write_sequence(|list| items.iter().for_each(|item| list.next().write_der(item))))
}

fn set(items: &[Der]) -> Der {
    construct_der(|der| der.write_set_of(|list| items.iter().for_each(|item| list.next().write_der(item))))
}

fn explicit(value: Der) -> Der {
    construct_der(|der| der.write_tagged(Tag::context(0), |der| der.write_der(&value)))
}

fn typed(kind: &[u64], value: Der) -> Der {
    sequence(&[oid(kind), value])
}

/// An unencrypted `ContentInfo`.
fn data(bytes: &[u8]) -> Der {
    typed(DATA, explicit(octets(bytes)))
}

fn oid(arcs: &[u64]) -> Der {
    construct_der(|der| der.write_oid(&ObjectIdentifier::from_slice(arcs)))
}

fn octets(bytes: &[u8]) -> Der {
    construct_der(|der| der.write_bytes(bytes))
}

fn integer(value: u32) -> Der {
    construct_der(|der| der.write_u32(value))
}

fn null() -> Der {
    construct_der(|der| der.write_null())
}
