//! `ps` output formats: `-ef`, `aux` and custom `-o` lists.

use berth_wire::clock::at_second;

use super::{Process, PsHostInfo, TICKS_PER_SECOND};

const SECONDS_PER_DAY: u64 = 86_400;

/// Maximum number of columns accepted in `ps -o`; enough to request every supported column.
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
enum PsField {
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
const COLUMNS: [(&str, &str, PsField); 39] = [
    ("pid", "PID", PsField::Pid),
    ("tgid", "TGID", PsField::Pid),
    ("ppid", "PPID", PsField::Parent),
    ("user", "USER", PsField::User),
    ("euser", "EUSER", PsField::User),
    ("uname", "USER", PsField::User),
    ("uid", "UID", PsField::Uid),
    ("euid", "EUID", PsField::Uid),
    ("gid", "GID", PsField::Gid),
    ("egid", "EGID", PsField::Gid),
    ("comm", "COMMAND", PsField::Name),
    ("ucmd", "CMD", PsField::Name),
    ("args", "COMMAND", PsField::Command),
    ("command", "COMMAND", PsField::Command),
    ("cmd", "CMD", PsField::Command),
    ("s", "S", PsField::State),
    ("state", "S", PsField::State),
    ("stat", "STAT", PsField::StatFlags),
    ("tty", "TT", PsField::Terminal),
    ("tt", "TT", PsField::Terminal),
    ("tname", "TTY", PsField::Terminal),
    ("time", "TIME", PsField::Time),
    ("cputime", "TIME", PsField::Time),
    ("etime", "ELAPSED", PsField::Elapsed),
    ("etimes", "ELAPSED", PsField::ElapsedSeconds),
    ("stime", "STIME", PsField::Started),
    ("c", "C", PsField::Load),
    ("pcpu", "%CPU", PsField::Percent),
    ("%cpu", "%CPU", PsField::Percent),
    ("pmem", "%MEM", PsField::MemoryPercent),
    ("%mem", "%MEM", PsField::MemoryPercent),
    ("rss", "RSS", PsField::Resident),
    ("vsz", "VSZ", PsField::Virtual),
    ("ni", "NI", PsField::Nice),
    ("nice", "NI", PsField::Nice),
    ("pri", "PRI", PsField::Priority),
    ("nlwp", "NLWP", PsField::Threads),
    ("sid", "SID", PsField::Session),
    ("pgid", "PGID", PsField::Group),
];

const PS_EF_COLUMNS: [(&str, PsField); 8] = [
    ("UID", PsField::User),
    ("PID", PsField::Pid),
    ("PPID", PsField::Parent),
    ("C", PsField::Load),
    ("STIME", PsField::Started),
    ("TTY", PsField::Terminal),
    ("TIME", PsField::Time),
    ("CMD", PsField::Command),
];

const PS_AUX_COLUMNS: [(&str, PsField); 11] = [
    ("USER", PsField::User),
    ("PID", PsField::Pid),
    ("%CPU", PsField::Percent),
    ("%MEM", PsField::MemoryPercent),
    ("VSZ", PsField::Virtual),
    ("RSS", PsField::Resident),
    ("TTY", PsField::Terminal),
    ("STAT", PsField::StatFlags),
    ("START", PsField::Started),
    ("TIME", PsField::ShortTime),
    ("COMMAND", PsField::Command),
];

/// The columns to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PsFormat {
    columns: Vec<(String, PsField)>,
}

impl PsFormat {
    /// Parses `ps` arguments; the default is `-ef`.
    pub(crate) fn parse(arguments: &str) -> Result<Self, PsFormatError> {
        let preset = |columns: &[(&str, PsField)]| Self {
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
                // These select all processes, and all of a container's are listed anyway.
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
        if columns.iter().all(|(_, field)| *field != PsField::Pid) {
            return Err(PsFormatError::NoPid);
        }
        Ok(Self { columns })
    }

    pub(crate) fn titles(&self) -> Vec<String> {
        self.columns.iter().map(|(title, _)| title.clone()).collect()
    }

    pub(crate) fn row(&self, process: &Process, host: &PsHostInfo) -> Vec<String> {
        self.columns
            .iter()
            .map(|(_, field)| format_field(*field, process, host))
            .collect()
    }
}

/// Parses `name` or `name=TITLE`.
fn parse_column(text: &str) -> Result<(String, PsField), PsFormatError> {
    let (name, title) = text
        .split_once('=')
        .map_or((text, None), |(name, title)| (name, Some(title)));
    let known = COLUMNS.iter().find(|(known, _, _)| *known == name);
    let (_, default_title, field) = known.ok_or_else(|| PsFormatError::Column(name.to_owned()))?;
    Ok((title.unwrap_or(default_title).to_owned(), *field))
}

/// Formats one column of a process as `ps` does.
fn format_field(field: PsField, process: &Process, host: &PsHostInfo) -> String {
    let cpu_seconds = process.cpu_time / TICKS_PER_SECOND;
    let tenths = |number: u64| format!("{}.{}", number / 10, number % 10);

    match field {
        PsField::Pid => process.pid.to_string(),
        PsField::Parent => process.parent.to_string(),
        PsField::User => match host.users.get(&process.uid) {
            Some(name) => name.clone(),
            None => process.uid.to_string(),
        },
        PsField::Uid => process.uid.to_string(),
        PsField::Gid => process.gid.to_string(),
        PsField::Name => process.name.clone(),
        PsField::Command => process.command.clone(),
        PsField::State => process.state.to_string(),
        PsField::StatFlags => process.format_stat_column(),
        PsField::Terminal => process.terminal_name(),
        PsField::Time => {
            let always_shows_hours = true;
            format_duration(cpu_seconds, always_shows_hours)
        }
        PsField::ShortTime => format!("{}:{:02}", cpu_seconds / 60, cpu_seconds % 60),
        PsField::Elapsed => {
            let always_shows_hours = false;
            format_duration(process.age(host), always_shows_hours)
        }
        PsField::ElapsedSeconds => process.age(host).to_string(),
        PsField::Started => format_start_time(process, host),
        PsField::Load => (process.cpu_permille(host) / 10).to_string(),
        PsField::Percent => tenths(process.cpu_permille(host)),
        PsField::MemoryPercent => {
            let share = process.resident.saturating_mul(1000).checked_div(host.memory);
            tenths(share.unwrap_or_default())
        }
        PsField::Resident => (process.resident / 1024).to_string(),
        PsField::Virtual => (process.virtual_size / 1024).to_string(),
        PsField::Nice => process.nice.to_string(),
        // On the `ps` scale, nice 0 is priority 19.
        PsField::Priority => (39 - process.priority).to_string(),
        PsField::Threads => process.threads.to_string(),
        PsField::Session => process.session.to_string(),
        PsField::Group => process.group.to_string(),
    }
}

/// Formats `[d-]hh:mm:ss`, omitting zero hours unless `hours` is set.
fn format_duration(seconds: u64, hours: bool) -> String {
    let days = seconds / SECONDS_PER_DAY;
    let hour = seconds % SECONDS_PER_DAY / 3600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;

    if days > 0 {
        format!("{days}-{hour:02}:{minute:02}:{second:02}")
    } else if hours || hour > 0 {
        format!("{hour:02}:{minute:02}:{second:02}")
    } else {
        format!("{minute:02}:{second:02}")
    }
}

/// The start time in UTC if within the last 24 hours, otherwise the date.
fn format_start_time(process: &Process, host: &PsHostInfo) -> String {
    let started = host.booted + process.started / TICKS_PER_SECOND;
    let format = if process.age(host) < SECONDS_PER_DAY {
        "%H:%M"
    } else {
        "%b%d"
    };
    at_second(started.cast_signed()).strftime(format).to_string()
}

#[cfg(test)]
mod tests {
    use super::super::tests::sample_process;
    use super::*;

    fn sample_host_info() -> PsHostInfo {
        PsHostInfo {
            users: [(1001, "app".to_owned())].into(),
            booted: 1_700_000_000,
            now: 1_700_000_105,
            memory: 4 * 1200 * 1024,
        }
    }

    fn format_sample(arguments: &str) -> String {
        match PsFormat::parse(arguments) {
            Ok(view) => format!(
                "{} | {}",
                view.titles().join(" "),
                view.row(&sample_process(), &sample_host_info()).join(" ")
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
