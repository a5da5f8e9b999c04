//! The start of a container's ID is its default hostname, which restricts the IDs.

const HOSTNAME_LEN: usize = 12;

/// The hostname of a container that is given none.
#[must_use]
pub fn default_hostname(id: &str) -> &str {
    id.get(..HOSTNAME_LEN).unwrap_or(id)
}

/// Makes a container's ID from 64 random hexadecimal digits. Its default hostname always has a letter, because
/// `gethostbyname` takes a number for an IPv4 address and does not look it up.
#[must_use]
pub fn container_id_from(mut digits: String) -> String {
    let is_number = |name: &str| name.bytes().all(|byte| byte.is_ascii_digit());
    if digits.get(..HOSTNAME_LEN).is_some_and(is_number) {
        digits.replace_range(HOSTNAME_LEN - 1..HOSTNAME_LEN, "a");
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_numeric_hostname_is_changed() {
        for (start, hostname) in [
            ("123456789012", "12345678901a"),
            ("000000000000", "00000000000a"),
            ("12345678901f", "12345678901f"),
            ("f23456789012", "f23456789012"),
        ] {
            let id = container_id_from(format!("{start:e<64}"));
            assert_eq!(id, format!("{hostname:e<64}"));
            assert_eq!(default_hostname(&id), hostname);
        }
    }
}
