//! A fast, deterministic 64-bit hash for comparing states and detecting corruption. Not cryptographic.

const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Mixes a `u64` into the hash.
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_mul(HASH_MULTIPLIER);
    (product ^ (product >> 29))
        .wrapping_mul(HASH_MULTIPLIER)
        .rotate_left(23)
}

/// Mixes a byte string and its length into the hash.
pub(crate) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    let mut hash = mix(hash, bytes.len() as u64);
    let (chunks, rest) = bytes.as_chunks::<8>();
    for chunk in chunks {
        hash = mix(hash, u64::from_le_bytes(*chunk));
    }
    if !rest.is_empty() {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        hash = mix(hash, u64::from_le_bytes(last));
    }
    hash
}

/// Mixes an optional `u64` into the hash.
pub(crate) fn mix_optional(hash: u64, word: Option<u64>) -> u64 {
    match word {
        Some(word) => mix(mix(hash, 1), word),
        None => mix(hash, 0),
    }
}
