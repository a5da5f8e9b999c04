//! Flags of a store's v3 API. They have etcd's names and meanings.

use std::time::Duration;

use berth_wire::duration::nanoseconds;
use clap::Args;

/// Flags for the v3 API's limits and automatic compaction.
#[derive(Debug, Clone, Args)]
pub struct V3Flags {
    /// Quota in bytes for v3 keys, history and leases, above which puts are rejected; 0: 2 GiB, capped at a
    /// quarter of the memory; -1: no limit
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = parse_decimal_or_hex::<i64>,
        help_heading = "Store"
    )]
    pub quota_backend_bytes: i64,
    /// Unit of --auto-compaction-retention: periodic for time, or revision
    #[arg(long, env, value_name = "MODE", default_value = "periodic", value_parser = ["periodic", "revision"], help_heading = "Store")]
    pub auto_compaction_mode: String,
    /// v3 history to retain: a duration such as 30m, a number of hours or revisions, or 0 for all. Defaults
    /// to one hour, less when space is low
    #[arg(long, env, value_name = "AMOUNT", help_heading = "Store")]
    pub auto_compaction_retention: Option<String>,
    /// Maximum number of operations in a v3 transaction
    #[arg(long, env, value_name = "N", default_value_t = 128, value_parser = parse_decimal_or_hex::<usize>, help_heading = "Store")]
    pub max_txn_ops: usize,
    /// Maximum size of a v3 write in bytes; capped at 2 MiB
    #[arg(long, env, value_name = "N", default_value_t = 3 << 19, value_parser = parse_decimal_or_hex::<usize>, help_heading = "Store")]
    pub max_request_bytes: usize,
    /// Interval of progress notifications for idle v3 watches that request them
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        env,
        value_name = "TIME",
        default_value = "10m",
        value_parser = parse_time,
        help_heading = "Store"
    )]
    pub watch_progress_notify_interval: Duration,
    /// basic, or extensive to add the latency histogram of each v3 method, `grpc_server_handling_seconds`, to /metrics
    // `metrics` is only an alias, because `BERTH_METRICS` is the ambassador's address.
    #[arg(long, alias = "metrics", env, value_name = "LEVEL", default_value = "basic", value_parser = ["basic", "extensive"], help_heading = "Store")]
    pub metrics_level: String,
    /// simple, or jwt[,ttl=5m] for v3 tokens that expire this long after the login; other options are ignored
    #[arg(long, env, value_name = "KIND", default_value = "simple", value_parser = parse_auth_token, help_heading = "Store")]
    pub auth_token: AuthToken,
    /// Seconds after which an unused simple token expires; by default, it lasts until the password changes
    #[arg(long, env, value_name = "SECONDS", help_heading = "Store")]
    pub auth_token_ttl: Option<u64>,
}

/// The value of `--auth-token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthToken {
    Simple,
    /// `ttl` is zero for the default.
    Jwt {
        ttl: Duration,
    },
}

/// Parses `KIND[,OPTION=VALUE..]`.
fn parse_auth_token(text: &str) -> Result<AuthToken, String> {
    let mut parts = text.split(',');
    match parts.next() {
        Some("simple") => Ok(AuthToken::Simple),
        Some("jwt") => {
            let ttl = parts.find_map(|option| option.strip_prefix("ttl=").filter(|ttl| !ttl.is_empty()));
            let ttl = ttl.map(parse_time).transpose()?.unwrap_or_default();
            Ok(AuthToken::Jwt { ttl })
        }
        Some(_) | None => Err("it must be simple or jwt".to_owned()),
    }
}

/// Parses a decimal or `0x`-prefixed hexadecimal number, as etcd does.
fn parse_decimal_or_hex<T: TryFrom<i128>>(text: &str) -> Result<T, &'static str> {
    let (digits, radix) = text.strip_prefix("0x").map_or((text, 10), |digits| (digits, 16));
    let number = i128::from_str_radix(digits, radix).map_err(|_| "it must be a whole number")?;
    T::try_from(number).map_err(|_| "it is out of range")
}

/// Parses a duration in Go's syntax.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let nanoseconds = nanoseconds(text).ok_or("it must be a time such as 30s, 10m or 1h")?;
    Ok(Duration::from_nanos(nanoseconds.cast_unsigned()))
}
