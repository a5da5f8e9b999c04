//! Parses human-readable sizes and CPU counts: `512m`, `1.5g`, `0.5`.

/// Parses a byte size with an optional unit b, k, m, g, t or p (powers of 1024). `kb` and `kib` both mean `k`.
///
/// # Errors
/// If the string is not a valid size.
pub fn bytes(text: &str) -> Result<i64, &'static str> {
    let lower = text.to_ascii_lowercase();
    let digits = lower.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &lower[digits.len()..];
    let unit = unit.strip_suffix("ib").or(unit.strip_suffix('b')).unwrap_or(unit);
    let shift = match unit {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "p" => 50,
        _ => return Err("the unit must be b, k, m, g, t or p"),
    };
    parse_scaled_decimal(digits, 1_i128 << shift).ok_or("expected a size, such as 512m")
}

/// Parses a CPU count into units of 10^-9 cores.
///
/// # Errors
/// If the string is not a valid CPU count.
pub fn nano_cpus(text: &str) -> Result<i64, &'static str> {
    parse_scaled_decimal(text, 1_000_000_000).ok_or("expected a number of CPUs, such as 0.5")
}

/// Maximum fractional digits. More would be below one byte even for pebibytes.
const MAX_FRACTION_DIGITS: usize = 18;

/// Parses a decimal number, multiplies it by `unit` and truncates to an integer.
fn parse_scaled_decimal(text: &str, unit: i128) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if (whole.is_empty() && fraction.is_empty())
        || !digits(whole)
        || !digits(fraction)
        || fraction.len() > MAX_FRACTION_DIGITS
    {
        return None;
    }
    let whole = if whole.is_empty() { "0" } else { whole };
    let mut number = whole.parse::<i64>().map(i128::from).ok()? * unit;
    if !fraction.is_empty() {
        let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
        number += fraction.parse::<i128>().ok()? * unit / scale;
    }
    i64::try_from(number).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_and_cpu_counts() {
        for (text, wanted) in [
            ("0", Some(0)),
            ("100", Some(100)),
            ("100b", Some(100)),
            ("4k", Some(4096)),
            ("512m", Some(536_870_912)),
            ("512MB", Some(536_870_912)),
            ("1GiB", Some(1_073_741_824)),
            ("1.5g", Some(1_610_612_736)),
            ("9000p", None),
            ("", None),
            ("m", None),
            ("-1", None),
            ("1e3", None),
            ("5 m", None),
            ("5x", None),
        ] {
            assert_eq!(bytes(text).ok(), wanted, "{text}");
        }
        assert_eq!(nano_cpus("0.5"), Ok(500_000_000));
        assert_eq!(nano_cpus("2"), Ok(2_000_000_000));
        assert_eq!(nano_cpus(".5"), Ok(500_000_000));
        assert!(nano_cpus(".").is_err());
        assert!(nano_cpus("half").is_err());
    }
}
