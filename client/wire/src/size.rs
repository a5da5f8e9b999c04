//! Formats sizes, and parses sizes and CPU counts: `512m`, `1.5g`, `0.5`.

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

/// Formats a size of data in powers of 1000 with three significant digits, like docker's client: `4.26MB`. A negative
/// size, which the API uses for an unknown one, is `0B`.
#[must_use]
pub fn decimal(bytes: impl Into<i128>) -> String {
    let (hundredths, unit) = in_largest_unit(bytes.into(), 1000, &["B", "kB", "MB", "GB", "TB", "PB"]);
    let (whole, fraction) = (hundredths / 100, hundredths % 100);
    let number = match whole {
        ..10 => format!("{whole}.{fraction:02}"),
        10..100 => format!("{whole}.{}", fraction / 10),
        _ => return format!("{whole}{unit}"),
    };
    format!("{}{unit}", number.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats a measurement in powers of 1024 with one decimal: `1.5KiB`.
#[must_use]
pub fn binary(bytes: u64) -> String {
    match in_largest_unit(bytes.into(), 1024, &["B", "KiB", "MiB", "GiB", "TiB"]) {
        (_, "B") => format!("{bytes}B"),
        (hundredths, unit) => format!("{}.{}{unit}", hundredths / 100, hundredths / 10 % 10),
    }
}

/// Formats a limit or reservation of memory in whole units: `2 GiB`, or else rounded up as in `1536 MiB`.
#[must_use]
pub fn memory(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 30) {
        format!("{} GiB", bytes >> 30)
    } else {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    }
}

/// Counts in hundredths of the largest unit that fits, rounding down.
fn in_largest_unit(bytes: i128, step: i128, units: &[&'static str]) -> (i128, &'static str) {
    let (mut hundredths, mut index) = (bytes.max(0) * 100, 0);
    while hundredths >= step * 100 && index + 1 < units.len() {
        hundredths /= step;
        index += 1;
    }
    (hundredths, units[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes() {
        for (bytes, in_decimal, in_binary, as_memory) in [
            (0, "0B", "0B", "0 GiB"),
            (10, "10B", "10B", "1 MiB"),
            (999, "999B", "999B", "1 MiB"),
            (1_000, "1kB", "1000B", "1 MiB"),
            (1_536, "1.53kB", "1.5KiB", "1 MiB"),
            (4_260_000, "4.26MB", "4.0MiB", "5 MiB"),
            (12_340_000, "12.3MB", "11.7MiB", "12 MiB"),
            (64 << 20, "67.1MB", "64.0MiB", "64 MiB"),
            (100_000_000, "100MB", "95.3MiB", "96 MiB"),
            (8 << 30, "8.58GB", "8.0GiB", "8 GiB"),
        ] {
            assert_eq!(decimal(bytes), in_decimal);
            assert_eq!(binary(bytes), in_binary);
            assert_eq!(memory(bytes), as_memory);
        }
        assert_eq!(decimal(-1), "0B");
        assert_eq!(decimal(u64::MAX), "18446PB");
    }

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
