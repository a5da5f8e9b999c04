//! Reads the hooks from the environment. No other file of the product names their variables.

use std::env;
use std::str::FromStr;
use std::time::Duration;

use crate::Hooks;

pub(crate) fn read() -> Hooks {
    Hooks {
        alert_delay: parse("BERTH_TEST_ALERT_DELAY_MS").map(Duration::from_millis),
        bcrypt_cost: parse("BERTH_TEST_BCRYPT_COST"),
        builtin_program: parse("BERTH_TEST_BUILTIN_PROGRAM"),
        copy_ttl: parse("BERTH_TEST_COPY_TTL_MS").map(Duration::from_millis),
        journal_bytes: parse("BERTH_TEST_JOURNAL_BYTES"),
        move_monitor: parse("BERTH_TEST_MOVE_MONITOR_MS").map(Duration::from_millis),
        pause_dir: parse("BERTH_TEST_PAUSE_DIR"),
        segment_bytes: parse("BERTH_TEST_SEGMENT_BYTES"),
        usage_interval: parse("BERTH_TEST_USAGE_INTERVAL_MS").map(Duration::from_millis),
    }
}

fn parse<T: FromStr>(name: &str) -> Option<T> {
    env::var(name).ok()?.parse().ok()
}
