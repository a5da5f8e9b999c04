//! Converts the flags of a store's v3 API into its limits and its compaction policy.

use std::time::Duration;

use berth_cli::args::{AuthToken, V3Flags, parse_time};
use berth_node::{AutoCompaction, TokenLifetime, V3Limits};

/// etcd's minimum interval between watch progress notifications.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The lifetime that etcd gives a token if it is set to 0.
const ETCD_TOKEN_LIFETIME: Duration = Duration::from_secs(300);

/// As in etcd, `--auth-token-ttl` applies only to simple tokens.
pub(super) fn token_lifetime(flags: &V3Flags) -> TokenLifetime {
    let or_default = |ttl: Duration| if ttl.is_zero() { ETCD_TOKEN_LIFETIME } else { ttl };
    match (flags.auth_token, flags.auth_token_ttl) {
        (AuthToken::Jwt { ttl }, _) => TokenLifetime::Fixed(or_default(ttl)),
        (AuthToken::Simple, Some(seconds)) => TokenLifetime::Idle(or_default(Duration::from_secs(seconds))),
        (AuthToken::Simple, None) => TokenLifetime::Unlimited,
    }
}

pub(super) fn has_extensive_metrics(flags: &V3Flags) -> bool {
    flags.metrics_level == "extensive"
}

/// Warnings about values that are capped or have no effect.
pub(crate) fn warnings(flags: &V3Flags) -> Vec<String> {
    let mut warnings = Vec::new();
    let max = V3Limits::MAX_REQUEST_BYTES;
    if flags.max_request_bytes > max {
        warnings.push(format!(
            "--max-request-bytes is capped at {max}: larger writes are rejected"
        ));
    }
    let interval = flags.watch_progress_notify_interval;
    if !interval.is_zero() && interval < MIN_PROGRESS_INTERVAL {
        warnings.push(format!(
            "--watch-progress-notify-interval is raised to {MIN_PROGRESS_INTERVAL:?}"
        ));
    }
    let retention = flags.auto_compaction_retention.as_deref().unwrap_or_default();
    if flags.auto_compaction_mode == "revision" && retention.parse::<u64>().is_err() {
        warnings.push("--auto-compaction-mode has no effect: --auto-compaction-retention is not a number".to_owned());
    }
    if flags.auth_token != AuthToken::Simple {
        warnings.push("--auth-token: only its ttl has an effect, since the store signs tokens itself".to_owned());
    }
    warnings
}

/// The v3 API limits from the flags. A value of 0 selects the default, as in etcd's config files.
pub(super) fn limits(flags: &V3Flags, memory: u64) -> V3Limits {
    let defaults = V3Limits::for_memory(memory);
    V3Limits {
        quota_bytes: match flags.quota_backend_bytes {
            0 => defaults.quota_bytes,
            bytes => u64::try_from(bytes).unwrap_or(u64::MAX),
        },
        request_bytes: match flags.max_request_bytes {
            0 => defaults.request_bytes,
            bytes => bytes.min(V3Limits::MAX_REQUEST_BYTES),
        },
        txn_ops: if flags.max_txn_ops == 0 {
            defaults.txn_ops
        } else {
            flags.max_txn_ops
        },
        progress_interval: match flags.watch_progress_notify_interval {
            Duration::ZERO => defaults.progress_interval,
            interval => interval.max(MIN_PROGRESS_INTERVAL),
        },
    }
}

/// The auto-compaction policy, or an error message if its flags are invalid.
pub(super) fn auto_compaction(flags: &V3Flags) -> Result<AutoCompaction, String> {
    let Some(text) = flags
        .auto_compaction_retention
        .as_deref()
        .filter(|text| !text.is_empty())
    else {
        return Ok(AutoCompaction::Adaptive);
    };
    let invalid = |reason| format!("--auto-compaction-retention {text:?}: {reason}");
    let counts_revisions = flags.auto_compaction_mode == "revision";
    let retention = match text.parse::<u64>() {
        Ok(count) if counts_revisions && count > 0 => return Ok(AutoCompaction::Revisions(count)),
        Ok(hours) => Duration::from_secs(hours.saturating_mul(3_600)),
        Err(_) => parse_time(text).map_err(invalid)?,
    };
    match retention {
        Duration::ZERO => Ok(AutoCompaction::Never),
        // Never compact if a duration is given in revision mode: etcd reads its nanoseconds as a revision
        // count, which in effect keeps all history.
        _ if counts_revisions => Ok(AutoCompaction::Never),
        retention => Ok(AutoCompaction::Periodic(retention)),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        flags: V3Flags,
    }

    fn parse_v3_flags(line: &str) -> V3Flags {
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
                auto_compaction(&parse_v3_flags(&format!("--auto-compaction-retention {line}"))),
                expected
            );
        }
        assert_eq!(auto_compaction(&parse_v3_flags("")), Ok(AutoCompaction::Adaptive));
        let error = auto_compaction(&parse_v3_flags("--auto-compaction-retention soon")).unwrap_err();
        assert!(error.contains("\"soon\": it must be a time"), "{error}");
    }

    #[test]
    fn tokens_expire_as_the_flags_say() {
        let seconds = Duration::from_secs;
        for (line, expected) in [
            ("--auth-token simple", TokenLifetime::Unlimited),
            ("--auth-token-ttl 60", TokenLifetime::Idle(seconds(60))),
            ("--auth-token-ttl 0", TokenLifetime::Idle(seconds(300))),
            (
                "--auth-token jwt --auth-token-ttl 60",
                TokenLifetime::Fixed(seconds(300)),
            ),
            (
                "--auth-token jwt,priv-key=k,ttl=10m",
                TokenLifetime::Fixed(seconds(600)),
            ),
        ] {
            assert_eq!(token_lifetime(&parse_v3_flags(line)), expected, "{line}");
        }
    }

    #[test]
    fn accepts_limits_that_etcd_accepts() {
        assert_eq!(limits(&parse_v3_flags(""), 1 << 30), V3Limits::for_memory(1 << 30));
        assert_eq!(
            limits(&parse_v3_flags("--quota-backend-bytes 0x100"), 1 << 30).quota_bytes,
            256
        );
        let large = limits(
            &parse_v3_flags("--quota-backend-bytes -1 --max-request-bytes 10485760"),
            1 << 30,
        );
        assert_eq!(
            (large.quota_bytes, large.request_bytes),
            (u64::MAX, V3Limits::MAX_REQUEST_BYTES)
        );
    }
}
