//! Flags of pause, unpause, top and stats.

use clap::Args;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::status::parse_start;

/// Pause all processes in containers
#[derive(Debug, Clone, Args)]
pub(crate) struct PauseArgs {
    /// Containers to pause, by name or ID
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Resume paused containers
#[derive(Debug, Clone, Args)]
pub(crate) struct UnpauseArgs {
    /// Containers to resume, by name or ID
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Show the processes of a container
///
/// Example: berth top web -o pid,args
#[derive(Debug, Clone, Args)]
#[command(override_usage = "berth top CONTAINER [PS ARGUMENTS]")]
pub(crate) struct TopArgs {
    /// Name or id, then arguments of ps: -ef, aux, or -o with a list of columns
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "CONTAINER [PS ARGUMENTS]"
    )]
    words: Vec<String>,
}

impl TopArgs {
    /// Splits the positional arguments into the container name and the arguments for `ps`.
    pub(crate) fn container_and_ps_args(&self) -> (&str, String) {
        let (container, arguments) = self
            .words
            .split_first()
            .map_or(("", &[][..]), |(first, rest)| (first, rest));
        (container, arguments.join(" "))
    }
}

/// Show container resource usage: CPU, memory, network, block I/O, processes
///
/// Takes two samples, one second apart. With --since, it shows what all hosts have recorded instead: a line for each
/// host, service and container, or the course of those that are named, with the deploys and problems of each row.
///
/// Example: berth stats --since 12h shop_web
#[derive(Debug, Clone, Args)]
pub(crate) struct StatsArgs {
    /// Names or IDs; defaults to all running containers. With --since, also services, hosts and HTTPS routes
    #[arg(value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Accepted for docker compatibility: statistics are always printed once
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Format the output with a Go template, such as '{{.Name}}'; 'table …' for columns
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    #[command(flatten)]
    pub(crate) recorded: RecordedUsageArgs,
}

// The flags that `stats` and `compose stats` share. A doc comment would replace the help of those.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RecordedUsageArgs {
    /// Show the recorded usage from an age (12h, 30d) or a time in your zone, such as 2027-01-31T18:00
    #[arg(long, value_name = "TIME", value_parser = parse_local_time, conflicts_with = "template")]
    pub(crate) since: Option<i64>,
    /// End the recorded usage at this age or time
    #[arg(long, value_name = "TIME", value_parser = parse_local_time, requires = "since")]
    pub(crate) until: Option<i64>,
    /// Show at most this many rows of the recorded usage; defaults to 25
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..), requires = "since")]
    pub(crate) rows: Option<u32>,
}

/// Returns Unix seconds. A time without an offset is the reader's, as in the rows from which people copy it.
fn parse_local_time(text: &str) -> Result<i64, &'static str> {
    parse_in_zone(text, &TimeZone::try_system().unwrap_or(TimeZone::UTC))
}

fn parse_in_zone(text: &str, zone: &TimeZone) -> Result<i64, &'static str> {
    let has_no_offset = text.contains('-') && text.parse::<Timestamp>().is_err();
    let local = text.parse::<DateTime>().ok().filter(|_| has_no_offset);
    match local.and_then(|local| zone.to_timestamp(local).ok()) {
        Some(time) => Ok(time.as_second()),
        None => parse_start(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_an_offset_is_in_the_readers_zone() {
        let zone = TimeZone::posix("EST5").unwrap();
        for (text, hours) in [
            ("1970-01-01 02:00", 7),
            ("1970-01-01T02:00", 7),
            ("1970-01-02", 29),
            ("1970-01-01T02:00:00Z", 2),
            ("1970-01-01T02:00:00+01:00", 1),
            ("36000", 10),
        ] {
            assert_eq!(parse_in_zone(text, &zone), Ok(hours * 3_600), "{text}");
        }
    }
}
