//! The records of certificates that 0.3.0 has written. They lack the `allowance`.

/// The times of the failed orders among a record's `attempts`. All have failed, except for an open one.
#[must_use]
pub fn failed_orders(attempts: &[i64], has_open_order: bool) -> &[i64] {
    &attempts[..attempts.len().saturating_sub(usize::from(has_open_order))]
}
