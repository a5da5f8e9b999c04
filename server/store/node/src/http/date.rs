//! The `Date` response header, formatted at most once per second.

use crate::clock::unix_time_ms;
use berth_wire::clock::render_http_date;

/// The cached `Date` value. Each connection has its own, since thirty bytes are not worth sharing.
#[derive(Debug, Default)]
pub(crate) struct Date {
    second: i64,
    text: String,
}

impl Date {
    /// The current date in HTTP format.
    pub(crate) fn now(&mut self) -> &str {
        let second = unix_time_ms().div_euclid(1000);
        if second != self.second || self.text.is_empty() {
            self.second = second;
            self.text = render_http_date(second);
        }
        &self.text
    }
}
