//! The `Date` response header, formatted at most once per second.

use crate::clock::unix_time_ms;
use crate::keys_render::datetime_from_ms;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

const HTTP_DATE_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT");

/// The cached `Date` value. Each connection has its own, since thirty bytes are not worth sharing.
#[derive(Debug, Default)]
pub(crate) struct Date {
    second: i64,
    text: String,
}

impl Date {
    /// The current date in HTTP format.
    pub(crate) fn now(&mut self) -> &str {
        let wall = unix_time_ms();
        let second = wall.div_euclid(1000);
        if second != self.second || self.text.is_empty() {
            self.second = second;
            self.text = datetime_from_ms(wall).format(HTTP_DATE_FORMAT).unwrap_or_default();
        }
        &self.text
    }
}
