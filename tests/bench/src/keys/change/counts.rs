//! Counts what a request takes under callgrind. That needs no hardware counters, and other load does not change it.
//!
//! One connection sends the requests, since the size of a batch would depend on timing. So each write counts with all
//! the work of a batch.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use berth_harness::{Berth, Cluster, Scratch, run};

use super::{Clients, Work};
use crate::keys::stores::TIMEOUT;
use crate::stats::print_table;

const KEYS: u32 = 10_000;
/// Enough to fill the history of v2's events.
const WARM_UP_REQUESTS: u32 = 1_000;
const REQUESTS: u32 = 2_000;

const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// The instructions outside the kernel, the system calls and the allocations of all threads.
type Counts = [f64; 3];

pub(super) fn report(builds: &[Berth; 2], works: &[Work]) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for &work in works {
        let (ours, theirs) = (count(&builds[0], work)?, count(&builds[1], work)?);
        let cells = ours.iter().zip(theirs).map(|(ours, theirs)| {
            let [ours, theirs] = [*ours, theirs].map(|total| total / f64::from(REQUESTS));
            format!("{ours:.1} / {theirs:.1} = {:.3}", ours / theirs)
        });
        rows.push(std::iter::once(work.name.to_owned()).chain(cells).collect());
    }
    print_table(
        &["for each request", "instructions", "system calls", "allocations"],
        &rows,
    );
    Ok(())
}

fn count(berth: &Berth, work: Work) -> anyhow::Result<Counts> {
    let scratch = Scratch::new();
    let member = Cluster::start(&under_callgrind(berth, scratch.path())?, &scratch, 1, &[]);
    member.wait_all_healthy();
    let mut clients = Clients::start(member.client(0), work.api, KEYS, 1)?;

    let process = format!("--pid={}", member.pids()[0]);
    let control = |command: &str| {
        let output = run(Command::new("vgdb").arg(&process).args(command.split(' ')), TIMEOUT);
        ensure!(output.code == 0, "vgdb {command}: {}", output.stderr);
        Ok(())
    };

    control("instrumentation on")?;
    clients.send(work, WARM_UP_REQUESTS, 0)?;
    control("zero")?;
    clients.send(work, REQUESTS, 1)?;
    control("dump")?;
    parse(&fs::read_to_string(scratch.join("profile.1"))?).context("callgrind's profile has no totals")
}

/// A script that runs the build under callgrind, whose profiles go into `directory`.
fn under_callgrind(berth: &Berth, directory: &Path) -> anyhow::Result<Berth> {
    let script = directory.join("callgrind");
    std::os::unix::fs::symlink(berth.program(), directory.join("berth"))?;
    let options = "--instr-atstart=no --collect-systime=yes --compress-strings=no --separate-recs=1 --fair-sched=yes";
    let text = format!(
        "#!/bin/sh\nhere=${{0%/*}}\n\
         exec valgrind --tool=callgrind {options} --callgrind-out-file=\"$here/profile\" \"$here/berth\" \"$@\"\n"
    );
    fs::write(&script, text)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(Berth::new(script))
}

fn parse(profile: &str) -> Option<Counts> {
    let totals = profile.lines().find_map(|line| line.strip_prefix("totals: "))?;
    let mut totals = totals.split(' ').map(|total| total.parse::<f64>().ok());

    // Only under valgrind is reading the clock a system call.
    let (instructions, system_calls) = (totals.next()??, totals.next()??);
    let clock_reads = count_calls(profile, &["clock_gettime"]);
    Some([
        instructions,
        system_calls - clock_reads,
        count_calls(profile, &ALLOCATORS),
    ])
}

/// A call is a line that names the callee, and then one with the number of calls.
fn count_calls(profile: &str, callees: &[&str]) -> f64 {
    let count = |(line, next): (&str, &str)| {
        let without_version = line.strip_prefix("cfn=")?.split('@').next()?;
        let count: f64 = next.strip_prefix("calls=")?.split(' ').next()?.parse().ok()?;
        callees.contains(&without_version).then_some(count)
    };
    profile.lines().zip(profile.lines().skip(1)).filter_map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_has_its_totals_and_the_calls_of_the_allocator() {
        let profile = "events: Ir sysCount sysTime\nfn=main\ncfn=malloc\ncalls=7 0\n0 350\n\
                       cfn=clock_gettime@@GLIBC_2.17\ncalls=3 0\n0 300\ncfn=realloc\ncalls=2 0\n0 90\n\ntotals: 1000 4 1\n";
        assert_eq!(parse(profile), Some([1000.0, 1.0, 9.0]));
        assert_eq!(parse("events: Ir\n"), None);
    }
}
