//! Flags of `berth status`.

use berth_wire::clock::{NANOS_PER_SECOND, Timestamp, parse_since};
use clap::Args;

/// Show the current problems, or what has happened.
///
/// Lists the problems of the cluster, or of a host without one: the serious ones first, each with its beginning in
/// your time zone, its cause and the commands that help. The exit code is 1 if a problem is serious, and 2 if the
/// command cannot find out. Warnings leave it at 0, and so does whatever --since shows.
///
/// Example: berth status --since 24h
#[derive(Debug, Clone, Args)]
pub(crate) struct StatusArgs {
    /// Show the timeline of deploys, jobs and problems instead, from an age (24h, 7d) or a time in UTC
    #[arg(long, value_name = "TIME", value_parser = parse_start)]
    pub(crate) since: Option<i64>,
}

/// Returns Unix seconds.
pub(super) fn parse_start(text: &str) -> Result<i64, &'static str> {
    let now = Timestamp::now().as_second().saturating_mul(NANOS_PER_SECOND);
    let nanos = parse_since(text, now);
    let nanos = nanos.ok_or("it must be an age such as 90m, 24h or 7d, or a time such as 2027-01-31T18:00")?;
    Ok(nanos.max(0) / NANOS_PER_SECOND)
}
