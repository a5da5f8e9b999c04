//! Flags of a store's v3 API. They have etcd's names and meanings.

use std::time::Duration;

use berth_node::{AutoCompaction, V3Limits};
use berth_wire::duration::nanoseconds;
use clap::Args;

/// Limits and compaction.
#[derive(Debug, Clone, Args)]
pub(crate) struct V3Flags {
    /// Bytes of v3's keys, history and leases above which puts are refused; 0: 2 GiB, at most a quarter of the memory; -1: no limit
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = number::<i64>,
        help_heading = "Store"
    )]
    quota_backend_bytes: i64,
    /// What --auto-compaction-retention counts: time, or revisions
    #[arg(long, env, value_name = "MODE", default_value = "periodic", value_parser = ["periodic", "revision"], help_heading = "Store")]
    auto_compaction_mode: String,
    /// History that v3 keeps: a time such as 30m, a number of hours or revisions, or 0 for all. Without it: an hour, less when room is short
    #[arg(long, env, value_name = "AMOUNT", help_heading = "Store")]
    auto_compaction_retention: Option<String>,
    /// Operations in a transaction of v3
    #[arg(long, env, value_name = "N", default_value_t = 128, value_parser = number::<usize>, help_heading = "Store")]
    max_txn_ops: usize,
    /// Bytes of a write of v3; a member takes no more than 2 MiB whatever this says
    #[arg(long, env, value_name = "N", default_value_t = 3 << 19, value_parser = number::<usize>, help_heading = "Store")]
    max_request_bytes: usize,
    /// How often a quiet watch of v3 is told the revision, if it asked for that
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        env,
        value_name = "TIME",
        default_value = "10m",
        value_parser = parse_time,
        help_heading = "Store"
    )]
    watch_progress_notify_interval: Duration,
}

/// etcd tells no watch its progress more often.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl V3Flags {
    /// The limits; 0 stands for the usual one, as in etcd's own files of settings.
    pub(crate) fn limits(&self, memory: u64) -> V3Limits {
        let defaults = V3Limits::for_memory(memory);
        if self.max_request_bytes > V3Limits::MAX_REQUEST_BYTES {
            tracing::warn!(
                most = V3Limits::MAX_REQUEST_BYTES,
                "--max-request-bytes is above what a member can take; larger writes are refused"
            );
        }
        V3Limits {
            quota_bytes: match self.quota_backend_bytes {
                0 => defaults.quota_bytes,
                bytes => u64::try_from(bytes).unwrap_or(u64::MAX),
            },
            request_bytes: match self.max_request_bytes {
                0 => defaults.request_bytes,
                bytes => bytes.min(V3Limits::MAX_REQUEST_BYTES),
            },
            txn_ops: if self.max_txn_ops == 0 {
                defaults.txn_ops
            } else {
                self.max_txn_ops
            },
            progress_interval: match self.watch_progress_notify_interval {
                Duration::ZERO => defaults.progress_interval,
                interval => interval.max(MIN_PROGRESS_INTERVAL),
            },
        }
    }

    /// How much history is kept, or what is wrong with the flags for that.
    pub(crate) fn auto_compaction(&self) -> Result<AutoCompaction, String> {
        let Some(text) = self
            .auto_compaction_retention
            .as_deref()
            .filter(|text| !text.is_empty())
        else {
            return Ok(AutoCompaction::Adaptive);
        };
        let invalid = |reason| format!("--auto-compaction-retention {text:?}: {reason}");
        let counts_revisions = self.auto_compaction_mode == "revision";
        let retention = match text.parse::<u64>() {
            Ok(count) if counts_revisions && count > 0 => return Ok(AutoCompaction::Revisions(count)),
            Ok(hours) => Duration::from_secs(hours.saturating_mul(3_600)),
            Err(_) => parse_time(text).map_err(invalid)?,
        };
        match retention {
            Duration::ZERO => Ok(AutoCompaction::Never),
            // etcd takes the nanoseconds for a number of revisions then, which in effect keeps all.
            _ if counts_revisions => Ok(AutoCompaction::Never),
            retention => Ok(AutoCompaction::Periodic(retention)),
        }
    }
}

/// A decimal number, or a hexadecimal one with `0x` in front, which etcd takes too.
fn number<T: TryFrom<i128>>(text: &str) -> Result<T, &'static str> {
    let (digits, radix) = text.strip_prefix("0x").map_or((text, 10), |digits| (digits, 16));
    let number = i128::from_str_radix(digits, radix).map_err(|_| "it must be a whole number")?;
    T::try_from(number).map_err(|_| "it is out of range")
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let nanoseconds = nanoseconds(text).ok_or("it must be a time such as 30s, 10m or 1h")?;
    Ok(Duration::from_nanos(nanoseconds.cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use super::{AutoCompaction, Duration, V3Flags, V3Limits};
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        flags: V3Flags,
    }

    fn flags(line: &str) -> V3Flags {
        TestCli::parse_from(format!("store {line}").split_whitespace()).flags
    }

    #[test]
    fn retention_is_parsed_like_etcd() {
        let minutes = |count: u64| Ok(AutoCompaction::Periodic(Duration::from_secs(60 * count)));
        for (line, expected) in [
            ("2", minutes(120)),
            ("30m", minutes(30)),
            ("0", Ok(AutoCompaction::Never)),
            (
                "1000 --auto-compaction-mode revision",
                Ok(AutoCompaction::Revisions(1_000)),
            ),
        ] {
            assert_eq!(
                flags(&format!("--auto-compaction-retention {line}")).auto_compaction(),
                expected
            );
        }
        assert_eq!(flags("").auto_compaction(), Ok(AutoCompaction::Adaptive));
        let error = flags("--auto-compaction-retention soon")
            .auto_compaction()
            .unwrap_err();
        assert!(error.contains("\"soon\": it must be a time"), "{error}");
    }

    #[test]
    fn accepts_limits_that_etcd_accepts() {
        assert_eq!(flags("").limits(1 << 30), V3Limits::for_memory(1 << 30));
        assert_eq!(
            flags("--quota-backend-bytes 0x100").limits(1 << 30).quota_bytes,
            256
        );
        let limits = flags("--quota-backend-bytes -1 --max-request-bytes 10485760").limits(1 << 30);
        assert_eq!(
            (limits.quota_bytes, limits.request_bytes),
            (u64::MAX, V3Limits::MAX_REQUEST_BYTES)
        );
    }
}
