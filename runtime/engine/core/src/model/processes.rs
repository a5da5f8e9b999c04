//! The process list for `top`: parses `/proc` and formats `ps` columns.

mod format;

use std::collections::BTreeMap;

pub(crate) use format::PsFormat;
pub use format::PsFormatError;

/// The unit of process times in `/proc` (`USER_HZ`).
pub(crate) const TICKS_PER_SECOND: u64 = 100;

/// Command lines are truncated to this many bytes.
const MAX_COMMAND_LINE_BYTES: usize = 64 * 1024;

/// A process as described by `/proc`. Times are in ticks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    parent: u32,
    name: String,
    /// The command line, or the name in brackets if that is empty.
    command: String,
    state: char,
    session: i64,
    group: i64,
    terminal: u64,
    /// The terminal's foreground process group.
    foreground: i64,
    cpu_time: u64,
    priority: i64,
    nice: i64,
    threads: u64,
    /// Start time, relative to boot.
    pub(crate) started: u64,
    /// Virtual memory size in bytes.
    virtual_size: u64,
    /// Resident memory size in bytes.
    resident: u64,
    uid: u32,
    gid: u32,
    locked: bool,
}

/// Host data needed to format processes.
#[derive(Debug, Clone, Default)]
pub(crate) struct PsHostInfo {
    users: BTreeMap<u32, String>,
    /// Boot time, in Unix seconds.
    booted: u64,
    now: u64,
    /// Total memory, in bytes.
    memory: u64,
}

impl PsHostInfo {
    /// Reads the boot time and user names from the contents of `/proc/stat` and `/etc/passwd`.
    pub(crate) fn new(stat: &str, passwd: &str, memory: u64, now: i64) -> Self {
        let booted = stat.lines().find_map(|line| line.strip_prefix("btime "));
        Self {
            users: parse_passwd(passwd),
            booted: booted.and_then(|text| text.trim().parse().ok()).unwrap_or_default(),
            now: u64::try_from(now.div_euclid(crate::model::clock::NANOS_PER_SECOND)).unwrap_or_default(),
            memory,
        }
    }
}

fn parse_passwd(passwd: &str) -> BTreeMap<u32, String> {
    let user = |line: &str| {
        let mut fields = line.split(':');
        let (name, uid) = (fields.next()?, fields.nth(1)?);
        Some((uid.parse().ok()?, name.to_owned()))
    };
    // If a UID has several names, the first wins.
    let mut users = BTreeMap::new();
    for (uid, name) in passwd.lines().filter_map(user) {
        users.entry(uid).or_insert(name);
    }
    users
}

/// Parses the contents of a process's `stat`, `status` and `cmdline` files; `None` if a field is missing or malformed.
pub(crate) fn parse(stat: &str, status: &str, arguments: &[u8]) -> Option<Process> {
    // Split at the last `)`, because the process name may contain spaces and parentheses.
    let (head, rest) = stat.rsplit_once(')')?;
    let (pid, name) = head.split_once('(')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    // Use the field numbers of proc(5): the first field after the process name is number 3.
    let unsigned = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let signed = |number: usize| fields.get(number - 3)?.parse::<i64>().ok();

    // The `Uid:` and `Gid:` lines list the real ID first, and then the effective one.
    let effective_id = |key: &str| {
        let values = status.lines().find_map(|line| line.strip_prefix(key))?;
        values.split_whitespace().nth(1)?.parse::<u32>().ok()
    };
    let locked_size = status.lines().find_map(|line| line.strip_prefix("VmLck:"));

    // `stat` counts pages, whose size depends on the kernel. A zombie has no such line.
    let resident_size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let resident_kib = resident_size.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());

    let arguments = &arguments[..arguments.len().min(MAX_COMMAND_LINE_BYTES)];
    let cmdline = String::from_utf8_lossy(arguments).replace('\0', " ");
    let command = match cmdline.trim_end() {
        "" => format!("[{name}]"),
        cmdline => cmdline.to_owned(),
    };

    Some(Process {
        pid: pid.trim().parse().ok()?,
        parent: u32::try_from(unsigned(4)?).ok()?,
        name: name.to_owned(),
        command,
        state: fields.first()?.chars().next()?,
        group: signed(5)?,
        session: signed(6)?,
        terminal: unsigned(7).unwrap_or_default(),
        foreground: signed(8)?,
        cpu_time: unsigned(14)?.saturating_add(unsigned(15)?),
        priority: signed(18)?,
        nice: signed(19)?,
        threads: unsigned(20)?,
        started: unsigned(22)?,
        virtual_size: unsigned(23)?,
        resident: resident_kib.unwrap_or_default().saturating_mul(1024),
        uid: effective_id("Uid:")?,
        gid: effective_id("Gid:")?,
        locked: locked_size.is_some_and(|text| !text.trim_start().starts_with('0')),
    })
}

impl Process {
    /// Seconds since the process started.
    fn age(&self, host: &PsHostInfo) -> u64 {
        host.now.saturating_sub(host.booted + self.started / TICKS_PER_SECOND)
    }

    /// Average CPU usage over the process's lifetime, in thousandths of a CPU.
    fn cpu_permille(&self, host: &PsHostInfo) -> u64 {
        let lifetime = self.age(host).saturating_mul(TICKS_PER_SECOND);
        self.cpu_time
            .saturating_mul(1000)
            .checked_div(lifetime)
            .unwrap_or_default()
            .min(999_999)
    }

    fn terminal_name(&self) -> String {
        let major = (self.terminal >> 8) & 0xfff;
        let minor = (self.terminal & 0xff) | ((self.terminal >> 12) & 0xfff00);
        match major {
            136..=143 => format!("pts/{}", (major - 136) * 256 + minor),
            4 if minor < 64 => format!("tty{minor}"),
            4 => format!("ttyS{}", minor - 64),
            _ => "?".to_owned(),
        }
    }

    /// The `STAT` column: the state letter and its flags.
    fn format_stat_column(&self) -> String {
        let mut marks = self.state.to_string();
        let pid = i64::from(self.pid);
        for (flag, set) in [
            ('<', self.nice < 0),
            ('N', self.nice > 0),
            ('L', self.locked),
            ('s', self.session == pid),
            ('l', self.threads > 1),
            ('+', self.foreground == self.group),
        ] {
            if set {
                marks.push(flag);
            }
        }
        marks
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const SAMPLE_PROC_STAT: &str =
        "41 (a (b) c) S 7 41 41 34816 41 4194304 100 0 0 0 250 50 0 0 20 0 3 0 500 8192000 300 1";
    const SAMPLE_PROC_STATUS: &str =
        "Name:\ta\nUid:\t1000\t1001\t0\t0\nGid:\t5\t6\t0\t0\nVmLck:\t       0 kB\nVmRSS:\t    1200 kB\n";

    pub(super) fn sample_process() -> Process {
        parse(SAMPLE_PROC_STAT, SAMPLE_PROC_STATUS, b"a\0-x\0y z\0").expect("a process")
    }

    #[test]
    fn parses_stat_and_status() {
        let process = sample_process();
        assert_eq!((process.pid, process.parent, process.uid), (41, 7, 1001));
        assert_eq!(
            (process.name.as_str(), process.command.as_str()),
            ("a (b) c", "a -x y z")
        );
        assert_eq!((process.cpu_time, process.started, process.threads), (300, 500, 3));
        assert_eq!(process.terminal_name(), "pts/0");
        assert_eq!(process.format_stat_column(), "Ssl+");
        let none = parse(SAMPLE_PROC_STAT, SAMPLE_PROC_STATUS, b"").expect("a process");
        assert_eq!(none.command, "[a (b) c]");
    }

    #[test]
    fn resident_size_does_not_depend_on_the_page_size() {
        // The sample has 300 pages.
        for (line, kib) in [("VmRSS:\t 1200 kB", 1200), ("VmRSS:\t 4800 kB", 4800), ("", 0)] {
            let status = format!("Uid:\t0\t0\nGid:\t0\t0\n{line}");
            let process = parse(SAMPLE_PROC_STAT, &status, b"").expect("a process");
            assert_eq!(process.resident, kib * 1024, "{line}");
        }
    }

    #[test]
    fn truncated_input_does_not_panic() {
        for cut in 0..SAMPLE_PROC_STAT.len() - 2 {
            if let Some(process) = parse(&SAMPLE_PROC_STAT[..cut], SAMPLE_PROC_STATUS, b"\xff\xfe") {
                assert_eq!(process.pid, 41);
            }
            parse(
                &SAMPLE_PROC_STAT[cut..],
                &SAMPLE_PROC_STATUS[cut.min(SAMPLE_PROC_STATUS.len())..],
                b"x",
            );
        }
    }
}
