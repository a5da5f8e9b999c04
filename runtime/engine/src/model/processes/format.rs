//! `ps` output formats: `-ef`, `aux` and custom `-o` lists.

use super::{Host, Process, TICKS_PER_SECOND};

const DAY: u64 = 86_400;

/// Maximum number of columns in `ps -o`. It exceeds the number of supported columns.
const MAX_COLUMNS: usize = 64;

/// Invalid `ps` arguments.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PsFormatError {
    /// Unsupported arguments.
    #[error("ps arguments {0:?} are not supported: -ef, aux and -o with a list of columns are")]
    Arguments(String),
    /// An unknown column.
    #[error("ps: error: unknown user-defined format specifier {0:?}")]
    Column(String),
    /// Docker requires a PID column.
    #[error("Couldn't find PID field in ps output")]
    NoPid,
}

/// What a column shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Pid,
    Parent,
    User,
    Uid,
    Gid,
    Name,
    Command,
    State,
    StatFlags,
    Terminal,
    /// Cumulative CPU time as `hh:mm:ss`.
    Time,
    /// Cumulative CPU time as `m:ss`.
    ShortTime,
    Elapsed,
    ElapsedSeconds,
    Started,
    /// CPU usage as an integer percentage (the `C` column).
    Load,
    Percent,
    MemoryPercent,
    Resident,
    Virtual,
    Nice,
    Priority,
    Threads,
    Session,
    Group,
}

/// The `-o` specifiers: name, title, field.
const COLUMNS: [(&str, &str, Field); 39] = [
    ("pid", "PID", Field::Pid),
    ("tgid", "TGID", Field::Pid),
    ("ppid", "PPID", Field::Parent),
    ("user", "USER", Field::User),
    ("euser", "EUSER", Field::User),
    ("uname", "USER", Field::User),
    ("uid", "UID", Field::Uid),
    ("euid", "EUID", Field::Uid),
    ("gid", "GID", Field::Gid),
    ("egid", "EGID", Field::Gid),
    ("comm", "COMMAND", Field::Name),
    ("ucmd", "CMD", Field::Name),
    ("args", "COMMAND", Field::Command),
    ("command", "COMMAND", Field::Command),
    ("cmd", "CMD", Field::Command),
    ("s", "S", Field::State),
    ("state", "S", Field::State),
    ("stat", "STAT", Field::StatFlags),
    ("tty", "TT", Field::Terminal),
    ("tt", "TT", Field::Terminal),
    ("tname", "TTY", Field::Terminal),
    ("time", "TIME", Field::Time),
    ("cputime", "TIME", Field::Time),
    ("etime", "ELAPSED", Field::Elapsed),
    ("etimes", "ELAPSED", Field::ElapsedSeconds),
    ("stime", "STIME", Field::Started),
    ("c", "C", Field::Load),
    ("pcpu", "%CPU", Field::Percent),
    ("%cpu", "%CPU", Field::Percent),
    ("pmem", "%MEM", Field::MemoryPercent),
    ("%mem", "%MEM", Field::MemoryPercent),
    ("rss", "RSS", Field::Resident),
    ("vsz", "VSZ", Field::Virtual),
    ("ni", "NI", Field::Nice),
    ("nice", "NI", Field::Nice),
    ("pri", "PRI", Field::Priority),
    ("nlwp", "NLWP", Field::Threads),
    ("sid", "SID", Field::Session),
    ("pgid", "PGID", Field::Group),
];

const PS_EF_COLUMNS: [(&str, Field); 8] = [
    ("UID", Field::User),
    ("PID", Field::Pid),
    ("PPID", Field::Parent),
    ("C", Field::Load),
    ("STIME", Field::Started),
    ("TTY", Field::Terminal),
    ("TIME", Field::Time),
    ("CMD", Field::Command),
];

const PS_AUX_COLUMNS: [(&str, Field); 11] = [
    ("USER", Field::User),
    ("PID", Field::Pid),
    ("%CPU", Field::Percent),
    ("%MEM", Field::MemoryPercent),
    ("VSZ", Field::Virtual),
    ("RSS", Field::Resident),
    ("TTY", Field::Terminal),
    ("STAT", Field::StatFlags),
    ("START", Field::Started),
    ("TIME", Field::ShortTime),
    ("COMMAND", Field::Command),
];

/// The columns to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PsFormat {
    columns: Vec<(String, Field)>,
}

impl PsFormat {
    /// Parses `ps` arguments; the default is `-ef`.
    pub(crate) fn parse(arguments: &str) -> Result<Self, PsFormatError> {
        let preset = |columns: &[(&str, Field)]| Self {
            columns: columns
                .iter()
                .map(|(title, field)| ((*title).to_owned(), *field))
                .collect(),
        };
        let args: Vec<&str> = arguments.split_ascii_whitespace().collect();
        match args.as_slice() {
            [] | ["-ef" | "-fe"] | ["-e", "-f"] => return Ok(preset(&PS_EF_COLUMNS)),
            ["aux" | "-aux" | "axu"] => return Ok(preset(&PS_AUX_COLUMNS)),
            _ => {}
        }
        let unsupported = || PsFormatError::Arguments(arguments.to_owned());
        let mut columns = Vec::new();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            let list = match *arg {
                "-e" | "-A" | "ax" => continue,
                "-o" | "-eo" | "-Ao" | "o" | "axo" | "--format" => *rest.next().ok_or_else(unsupported)?,
                arg => arg
                    .strip_prefix("-o")
                    .or_else(|| arg.strip_prefix("-eo"))
                    .ok_or_else(unsupported)?,
            };
            for name in list.split(',').filter(|name| !name.is_empty()) {
                columns.push(parse_column(name)?);
            }
        }
        if columns.is_empty() || columns.len() > MAX_COLUMNS {
            return Err(unsupported());
        }
        if columns.iter().all(|(_, field)| *field != Field::Pid) {
            return Err(PsFormatError::NoPid);
        }
        Ok(Self { columns })
    }

    pub(crate) fn titles(&self) -> Vec<String> {
        self.columns.iter().map(|(title, _)| title.clone()).collect()
    }

    pub(crate) fn row(&self, process: &Process, host: &Host) -> Vec<String> {
        self.columns
            .iter()
            .map(|(_, field)| format_field(*field, process, host))
            .collect()
    }
}

/// Parses `name` or `name=TITLE`.
fn parse_column(text: &str) -> Result<(String, Field), PsFormatError> {
    let (name, title) = text
        .split_once('=')
        .map_or((text, None), |(name, title)| (name, Some(title)));
    let known = COLUMNS.iter().find(|(known, _, _)| *known == name);
    let (_, default_title, field) = known.ok_or_else(|| PsFormatError::Column(name.to_owned()))?;
    Ok((title.unwrap_or(default_title).to_owned(), *field))
}

fn format_field(field: Field, process: &Process, host: &Host) -> String {
    let used = process.cpu_time / TICKS_PER_SECOND;
    let tenths = |number: u64| format!("{}.{}", number / 10, number % 10);
    match field {
        Field::Pid => process.pid.to_string(),
        Field::Parent => process.parent.to_string(),
        Field::User => match host.users.get(&process.uid) {
            Some(name) => name.clone(),
            None => process.uid.to_string(),
        },
        Field::Uid => process.uid.to_string(),
        Field::Gid => process.gid.to_string(),
        Field::Name => process.name.clone(),
        Field::Command => process.command.clone(),
        Field::State => process.state.to_string(),
        Field::StatFlags => process.stat_flags(),
        Field::Terminal => process.terminal_name(),
        Field::Time => format_duration(used, true),
        Field::ShortTime => format!("{}:{:02}", used / 60, used % 60),
        Field::Elapsed => format_duration(process.age(host), false),
        Field::ElapsedSeconds => process.age(host).to_string(),
        Field::Started => format_start_time(process, host),
        Field::Load => (process.cpu_permille(host) / 10).to_string(),
        Field::Percent => tenths(process.cpu_permille(host)),
        Field::MemoryPercent => {
            let share = process.resident.saturating_mul(1000).checked_div(host.memory);
            tenths(share.unwrap_or_default())
        }
        Field::Resident => (process.resident / 1024).to_string(),
        Field::Virtual => (process.virtual_size / 1024).to_string(),
        Field::Nice => process.nice.to_string(),
        // On the `ps` scale, nice 0 is priority 19.
        Field::Priority => (39 - process.priority).to_string(),
        Field::Threads => process.threads.to_string(),
        Field::Session => process.session.to_string(),
        Field::Group => process.group.to_string(),
    }
}

/// Formats `[d-]hh:mm:ss`, omitting zero hours unless `hours` is set.
fn format_duration(seconds: u64, hours: bool) -> String {
    let (days, rest) = (seconds / DAY, seconds % DAY);
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    match () {
        () if days > 0 => format!("{days}-{hour:02}:{minute:02}:{second:02}"),
        () if hours || hour > 0 => format!("{hour:02}:{minute:02}:{second:02}"),
        () => format!("{minute:02}:{second:02}"),
    }
}

/// The start time in UTC if within the last 24 hours, otherwise the date.
fn format_start_time(process: &Process, host: &Host) -> String {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let at = host.booted + process.started / TICKS_PER_SECOND;
    let nanos = i64::try_from(at)
        .unwrap_or_default()
        .saturating_mul(crate::model::clock::NANOS_PER_SECOND);
    let date = crate::model::clock::render(nanos);
    if process.age(host) < DAY {
        return date.get(11..16).unwrap_or_default().to_owned();
    }
    let part = |range: std::ops::Range<usize>| date.get(range).and_then(|text| text.parse::<usize>().ok());
    let month = part(5..7).and_then(|month| MONTHS.get(month.checked_sub(1)?));
    format!(
        "{}{:02}",
        month.copied().unwrap_or_default(),
        part(8..10).unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::super::PAGE_BYTES;
    use super::super::tests::sample;
    use super::*;

    fn host() -> Host {
        Host {
            users: [(1001, "app".to_owned())].into(),
            booted: 1_700_000_000,
            now: 1_700_000_105,
            memory: 300 * PAGE_BYTES * 4,
        }
    }

    fn format_sample(arguments: &str) -> String {
        match PsFormat::parse(arguments) {
            Ok(view) => format!(
                "{} | {}",
                view.titles().join(" "),
                view.row(&sample(), &host()).join(" ")
            ),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn formats_presets_and_custom_columns() {
        let full = "UID PID PPID C STIME TTY TIME CMD | app 41 7 3 22:13 pts/0 00:00:03 a -x y z";
        assert_eq!(format_sample(""), full);
        assert_eq!(format_sample("-ef"), full);
        assert_eq!(
            format_sample("aux"),
            "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND | app 41 3.0 25.0 8000 1200 pts/0 Ssl+ 22:13 0:03 a -x y z"
        );
        assert_eq!(
            format_sample("-o pid,ppid,comm,etime"),
            "PID PPID COMMAND ELAPSED | 41 7 a (b) c 01:40"
        );
        assert_eq!(format_sample("-eo pid=NUMBER,args"), "NUMBER COMMAND | 41 a -x y z");
        assert_eq!(format_sample("-o pid -o user"), "PID USER | 41 app");
        assert_eq!(format_sample("-opid,pri,ni"), "PID PRI NI | 41 19 0");
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert_eq!(format_sample("-o comm"), "Couldn't find PID field in ps output");
        assert!(format_sample("-o pid,nothing").contains("\"nothing\""));
        assert!(format_sample("--forest").contains("not supported"));
        assert!(format_sample("-o").contains("not supported"));
        assert!(format_sample(&format!("-o {}", "pid,".repeat(100))).contains("not supported"));
        assert_eq!(format_duration(90_061, true), "1-01:01:01");
    }
}
