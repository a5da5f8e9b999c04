//! A history under damage, without disk space, with a failing child process, and at its limits.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_history::{
    CHILD_ARG, DAY_SECONDS, Days, History, Launch, Loss, LossCause, MAX_BYTES, MAX_QUEUED_RECORDS, Page, Query, Record,
    Span,
};
use berth_wire::history::{Entry, EntryKind};
use berth_wire::ids::HostId;
use berth_wire::problems::{Subject, SubjectKind};
use libtest_mimic::{Arguments, Trial};
use rustix::fs::{FallocateFlags, fallocate};

const TODAY: i64 = 20_000;
const NOON: i64 = TODAY * DAY_SECONDS + DAY_SECONDS / 2;
const TIMEOUT: Duration = Duration::from_secs(60);

macro_rules! trials {
    ($($test:ident),* $(,)?) => {
        vec![$(Trial::test(stringify!($test), || {
            $test();
            Ok(())
        })),*]
    };
}

fn main() {
    if std::env::args().nth(1).as_deref() == Some(CHILD_ARG) {
        berth_history::run_child();
    }
    let trials = trials![
        records_are_stored_once_and_reads_change_nothing,
        a_cluster_reads_nothing_of_another,
        damage_costs_at_most_its_day_and_is_never_silent,
        nothing_is_written_without_space,
        a_child_that_dies_once_or_cannot_start_costs_nothing,
        a_day_that_kills_or_hangs_the_child_is_set_aside,
        a_day_that_kills_the_child_in_each_write_is_begun_anew,
        a_flood_stays_within_the_days_share,
        a_day_takes_many_small_writes,
        blocks_reserved_behind_a_file_cost_no_entry,
        a_clock_that_jumps_costs_one_day,
        a_full_queue_is_read_and_leaves_a_gap,
        a_flush_writes_all_that_waits,
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit();
}

struct Fixture {
    directory: tempfile::TempDir,
    has_space: Arc<AtomicBool>,
}

impl Fixture {
    /// In memory, since the tests sync thousands of times.
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir_in("/dev/shm").unwrap(),
            has_space: Arc::new(AtomicBool::new(true)),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn days(&self) -> Days {
        self.days_with(Launch::default())
    }

    fn days_with(&self, launch: Launch) -> Days {
        let has_space = Arc::clone(&self.has_space);
        let has_space = Box::new(move || has_space.load(Ordering::Relaxed));
        Days::new(&self.path("history"), self.path("scratch"), launch, has_space)
    }

    /// The child is a script in the fixture's directory, in which `$0 $1` is the real one.
    fn days_with_script(&self, script: &str, timeout: Duration) -> Days {
        let script = format!("cd {}; {script}", self.directory.path().display());
        let own = std::env::current_exe().unwrap();
        self.days_with(Launch {
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), script.into(), own.into(), CHILD_ARG.into()],
            timeout,
        })
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let files = tree(&self.path("history")).into_iter().filter(|path| path.is_file());
        files.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    fn restore(&self, files: &BTreeMap<PathBuf, Vec<u8>>) {
        fs::remove_dir_all(self.path("history")).unwrap();
        for (path, bytes) in files {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }

    fn bytes(&self) -> u64 {
        let sizes = tree(&self.path("history"))
            .into_iter()
            .map(|path| path.metadata().unwrap());
        sizes.map(|size| size.len().max(size.blocks() * 512)).sum()
    }
}

fn tree(path: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(path).into_iter().flatten();
    let below = children.flat_map(|child| tree(&child.unwrap().path()));
    below.chain(path.exists().then(|| path.to_owned())).collect()
}

fn record(time: i64, kind: EntryKind) -> Record {
    let entry = Entry {
        release: None,
        id: format!("test/0123456789abcdefghijklmno/{kind:?}/{time}"),
        time,
        kind,
        subject: Subject::new(SubjectKind::Service, "shop_web"),
        text: "has done something".to_owned(),
        problem: None,
        severity: None,
        details: Vec::new(),
    };
    Record::new(entry, None)
}

/// One for each second, newest first.
fn deploys(times: Range<i64>) -> Vec<Record> {
    times.rev().map(|time| record(time, EntryKind::Deploy)).collect()
}

fn everything() -> Query {
    Query {
        is_sparse: false,
        projects: None,
        span: Span {
            from: 0,
            until: i64::MAX,
        },
        membership: None,
        limit: usize::MAX,
    }
}

fn complete(records: Vec<Record>) -> Page {
    let losses = Vec::new();
    Page { records, losses }
}

fn lost_morning(cause: LossCause) -> Loss {
    let (from, until) = (TODAY * DAY_SECONDS, NOON);
    let span = Span { from, until };
    Loss { span, cause }
}

fn records_are_stored_once_and_reads_change_nothing() {
    let fixture = Fixture::new();
    let (days, midnight) = (fixture.days(), TODAY * DAY_SECONDS);
    assert_eq!(days.read(&everything(), NOON), Page::default());
    assert_eq!(tree(fixture.directory.path()).len(), 1);

    let records = deploys(midnight - 20..midnight + 20);
    days.write(&records[10..], None, NOON).unwrap();
    days.write(&records, None, NOON).unwrap();
    let files = fixture.files();
    days.write(&records, None, NOON).unwrap();
    days.write(&deploys(5..6), None, NOON).unwrap();
    assert_eq!(days.read(&everything(), NOON), complete(records.clone()));

    let mut query = everything();
    query.limit = 25;
    assert_eq!(days.read(&query, NOON).records, records[..25]);
    query.span.from = midnight + 15;
    assert_eq!(days.read(&query, NOON).records, records[..5]);
    assert!(fixture.files() == files && !fixture.path("scratch").exists());
}

fn a_cluster_reads_nothing_of_another() {
    let fixture = Fixture::new();
    let mut records = deploys(NOON..NOON + 3);
    records[0].membership = Some(HostId::new("new"));
    records[2].membership = Some(HostId::new("old"));
    fixture.days().write(&records, None, NOON).unwrap();

    let mut query = everything();
    assert_eq!(fixture.days().read(&query, NOON).records, records);
    query.membership = Some(HostId::new("new"));
    assert_eq!(fixture.days().read(&query, NOON).records, records[..2]);
}

/// A file's content after each kind of damage; `None` if it is missing.
fn damaged_versions(bytes: &[u8]) -> Vec<Option<Vec<u8>>> {
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let mut versions = vec![None, Some(vec![0xa5; 3 << 20])];
    for offset in (0..used).step_by((used / 16).max(24)) {
        versions.push(Some(bytes[..offset].to_vec()));
        for (length, pattern) in [(1, 0x01), (64, 0xff)] {
            let mut garbled = bytes.to_vec();
            garbled
                .iter_mut()
                .skip(offset)
                .take(length)
                .for_each(|byte| *byte ^= pattern);
            versions.push(Some(garbled));
        }
    }
    versions
}

fn damage_costs_at_most_its_day_and_is_never_silent() {
    let fixture = Fixture::new();
    let (days, yesterday) = (fixture.days(), deploys(NOON - DAY_SECONDS..NOON - DAY_SECONDS + 3));
    let (today, later) = (deploys(NOON - 150..NOON), deploys(NOON..NOON + 1));
    days.write(&yesterday, None, NOON).unwrap();
    for batch in today.chunks(50) {
        days.write(batch, None, NOON).unwrap();
    }

    let (files, mut losses) = (fixture.files(), 0);
    let directory = fixture.path(&format!("history/v1/{TODAY}"));
    for (path, bytes) in files.iter().filter(|(path, _)| path.starts_with(&directory)) {
        for (number, version) in damaged_versions(bytes).into_iter().enumerate() {
            fixture.restore(&files);
            version
                .map_or_else(|| fs::remove_file(path), |bytes| fs::write(path, bytes))
                .unwrap();

            days.write(&later, None, NOON).unwrap();
            let page = days.read(&everything(), NOON);
            let kept = if page.losses.is_empty() { &today[..] } else { &[] };
            let context = format!("version {number} of {}: {:?}", path.display(), page.losses);
            assert!(page.records == [&later, kept, &yesterday].concat(), "{context}");
            assert!(
                page.losses.iter().all(|loss| *loss == lost_morning(LossCause::Damaged)),
                "{context}"
            );
            assert!(fixture.bytes() < 2 << 20, "{context}");
            losses += page.losses.len();
        }
    }
    assert!(losses > 10, "{losses}");
}

fn nothing_is_written_without_space() {
    let fixture = Fixture::new();
    let (days, yesterday) = (fixture.days(), deploys(NOON - DAY_SECONDS..NOON - DAY_SECONDS + 3));
    days.write(&[deploys(NOON - 3..NOON), yesterday.clone()].concat(), None, NOON)
        .unwrap();
    fs::write(fixture.path(&format!("history/v1/{TODAY}/sled/db")), "garbage").unwrap();

    fixture.has_space.store(false, Ordering::Relaxed);
    let (files, later) = (fixture.files(), deploys(NOON..NOON + 1));
    days.write(&later, None, NOON).unwrap_err();
    let page = days.read(&everything(), NOON);
    assert_eq!(page.records, yesterday);
    assert_eq!(page.losses, [lost_morning(LossCause::Damaged)]);
    assert!(fixture.files() == files);

    fixture.has_space.store(true, Ordering::Relaxed);
    days.write(&later, None, NOON).unwrap();
    assert_eq!(days.read(&everything(), NOON).records, [later, yesterday].concat());
    assert!(fixture.path("history/v1/set-aside/db").exists());
}

fn a_child_that_dies_once_or_cannot_start_costs_nothing() {
    let (fixture, records) = (Fixture::new(), deploys(NOON - 3..NOON));
    fixture.days().write(&records, None, NOON).unwrap();

    let broken = fixture.days_with_script("exit 1", TIMEOUT);
    assert_eq!(
        broken.read(&everything(), NOON).losses,
        [lost_morning(LossCause::Unreadable)]
    );
    broken.write(&deploys(NOON..NOON + 1), None, NOON).unwrap_err();

    let script = "[ -e killed ] && exec $0 $1; : > killed; echo >&0; read request; kill -9 $$";
    let page = fixture.days_with_script(script, TIMEOUT).read(&everything(), NOON);
    assert!(fixture.path("killed").exists());
    assert_eq!(page, complete(records));
}

fn a_day_that_kills_or_hangs_the_child_is_set_aside() {
    for end in ["kill -9 $$", "read never"] {
        let fixture = Fixture::new();
        fixture.days().write(&deploys(NOON - 3..NOON), None, NOON).unwrap();
        let days = fixture.days_with_script(&format!("echo >&0; read request; {end}"), Duration::from_secs(2));
        assert_eq!(
            days.read(&everything(), NOON).losses,
            [lost_morning(LossCause::Damaged)]
        );

        let later = deploys(NOON..NOON + 1);
        fixture.days().write(&later, None, NOON).unwrap();
        let page = fixture.days().read(&everything(), NOON);
        assert_eq!(
            (page.records, page.losses),
            (later, vec![lost_morning(LossCause::Damaged)])
        );
    }
}

/// A limit on the size of its files kills the child at a chosen point.
fn a_day_that_kills_the_child_in_each_write_is_begun_anew() {
    for blocks in [0, 1, 7, 60, 129, 200, 300] {
        let (fixture, records) = (Fixture::new(), deploys(NOON - 1_000..NOON));
        let doomed = fixture.days_with_script(&format!("ulimit -f {blocks}; exec $0 $1"), TIMEOUT);
        doomed.write(&records, None, NOON).unwrap_err();

        fixture.days().write(&records, None, NOON).unwrap();
        assert!(fixture.days().read(&everything(), NOON).records == records, "{blocks}");
        assert!(
            fixture.path(&format!("history/v1/{TODAY}/damaged")).exists(),
            "{blocks}"
        );
    }
}

/// As XFS does for a file that grows.
fn blocks_reserved_behind_a_file_cost_no_entry() {
    let (fixture, records) = (Fixture::new(), deploys(NOON - 20..NOON));
    let days = fixture.days();
    days.write(&records[10..], None, NOON).unwrap();

    let database = fixture.path(&format!("history/v1/{TODAY}/sled/db"));
    let database = fs::File::options().write(true).open(database).unwrap();
    fallocate(database, FallocateFlags::KEEP_SIZE, 0, 4 << 20).unwrap();
    days.write(&records[..10], None, NOON).unwrap();

    assert_eq!(days.read(&everything(), NOON), complete(records));
}

fn a_flood_stays_within_the_days_share() {
    let with_long_texts = |mut record: Record| {
        record.entry.text = "\"\n".repeat(5_000);
        record.entry.details = vec![record.entry.text.clone(); 100];
        Record::new(record.entry, None)
    };
    let runs = Vec::from_iter((NOON - 9_000..NOON).map(|time| record(time, EntryKind::JobRun)));
    let large = Vec::from_iter(deploys(NOON - 900..NOON).into_iter().map(with_long_texts));
    let (fixture, deploy) = (Fixture::new(), deploys(NOON..NOON + 1));
    let days = fixture.days();
    for records in [&runs, &deploy, &large] {
        days.write(records, None, NOON).unwrap();
        assert!(fixture.bytes() <= MAX_BYTES / 32, "{}", fixture.bytes());
    }

    let page = days.read(&everything(), NOON);
    assert_eq!(page.records[..1], deploy);
    assert!(page.records.len() > 2_000, "{}", page.records.len());
    let [Loss { span, cause }] = page.losses[..] else {
        panic!("{:?}", page.losses);
    };
    let first_dropped = runs.iter().find(|run| !page.records.contains(run)).unwrap();
    assert_eq!(
        (cause, span.from, span.until),
        (LossCause::Dropped, first_dropped.entry.time, NOON - 1)
    );
}

fn a_day_takes_many_small_writes() {
    let (fixture, records) = (Fixture::new(), deploys(NOON - 200..NOON));
    for record in records.rchunks(1) {
        fixture.days().write(record, None, NOON).unwrap();
    }
    assert!(fixture.days().read(&everything(), NOON) == complete(records));
    assert!(fixture.bytes() < 300 << 10, "{}", fixture.bytes());
}

fn a_clock_that_jumps_costs_one_day() {
    let fixture = Fixture::new();
    let write_on = |day: i64| {
        let now = day * DAY_SECONDS;
        fixture.days().write(&deploys(now..now + 1), None, now).unwrap();
    };
    let stored_days = || {
        let records = fixture.days().read(&everything(), NOON).records;
        Vec::from_iter(records.iter().rev().map(|record| record.entry.time / DAY_SECONDS))
    };
    (TODAY - 35..=TODAY).for_each(write_on);
    assert_eq!(stored_days(), Vec::from_iter(TODAY - 30..=TODAY));

    for (wrong_day, next_day) in [(TODAY + 9_000, TODAY + 1), (0, TODAY + 2)] {
        write_on(wrong_day);
        write_on(next_day);
        assert_eq!(stored_days(), Vec::from_iter(next_day - 30..=next_day));
    }
}

fn a_full_queue_is_read_and_leaves_a_gap() {
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
    let records = deploys(now - i64::try_from(MAX_QUEUED_RECORDS).unwrap() - 5..now);
    let (from, until) = (now - 5, now - 1);
    let expected = Page {
        records: records[5..].to_vec(),
        losses: vec![Loss {
            span: Span { from, until },
            cause: LossCause::Dropped,
        }],
    };

    let fixture = Fixture::new();
    let history = History::new(fixture.days());
    records.into_iter().rev().for_each(|record| history.record(record));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async {
        assert!(history.read(everything(), TIMEOUT).await == expected);

        let marker = fixture.path(&format!("history/v1/{}/dropped", until / DAY_SECONDS));
        let read_until_written = async {
            while !marker.exists() {
                assert!(history.read(everything(), TIMEOUT).await == expected);
            }
        };
        tokio::select! {
            () = history.run() => unreachable!(),
            outcome = tokio::time::timeout(TIMEOUT, read_until_written) => outcome.unwrap(),
        }
    });
    drop(runtime);
    assert!(fixture.days().read(&everything(), now) == expected);
}

fn a_flush_writes_all_that_waits() {
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
    let records = deploys(now - 3..now);
    let fixture = Fixture::new();
    let history = History::new(fixture.days());

    // The first record finds the writer idle, and the others find it in the pause after a write.
    let record_and_flush = async {
        for (record, delay) in records.iter().zip([Duration::ZERO, TIMEOUT, Duration::ZERO]) {
            history.record_within(record.clone(), delay);
            history.flush().await;
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async {
        tokio::select! {
            () = history.run() => unreachable!(),
            () = record_and_flush => {}
        }
    });
    drop(runtime);
    assert_eq!(fixture.days().read(&everything(), now), complete(records));
}
