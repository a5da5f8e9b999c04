//! Random bytes from the operating system, fit for keys and tokens.

use std::io;

use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system has no random numbers"))?;
    Ok(bytes)
}

/// `N` random bytes, as two lower-case hex digits each.
pub(crate) fn hex<const N: usize>() -> io::Result<String> {
    bytes::<N>().map(hex::encode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_has_a_fixed_length_and_does_not_repeat() {
        let text = hex::<256>().unwrap();
        assert_eq!(text.len(), 512);
        assert_ne!(hex::<256>().unwrap(), text);
    }
}
