//! Copies in which unchanged entries settle, whatever file system the tests run on.

use std::fs::FileTimes;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use super::*;
use crate::protocol::Request;
use crate::stamp::MIN_SETTLED_AGE;

/// Stands in for [`MIN_SETTLED_AGE`]: afterwards, a change gets a later ctime than all before.
fn wait_for_next_timestamp() {
    let now = clock_gettime(ClockId::Realtime);
    while clock_gettime(ClockId::RealtimeCoarse) <= now {
        std::thread::yield_now();
    }
}

/// Passes frames on, and returns the kinds of the requests after the last `Sync`.
fn relay(sender: UnixStream, receiver: UnixStream) -> io::Result<Vec<String>> {
    let (mut sender, mut receiver, mut kinds) = (Channel::new(sender), Channel::new(receiver), Vec::new());
    receiver.send_offer(&sender.receive_offer()?)?;
    receiver.flush()?;
    sender.respond(&receiver.receive_response()?)?;
    while let Ok(request) = sender.receive() {
        receiver.send(&request)?;
        match request {
            Request::Select(_) => continue,
            Request::Change(change) => {
                kinds.extend(format!("{change:?}").split(' ').next().map(str::to_owned));
                continue;
            }
            Request::Sync => kinds.clear(),
            Request::Verify => {}
        }
        receiver.flush()?;
        sender.respond(&receiver.receive_response()?)?;
    }
    Ok(kinds)
}

/// Runs the live passes and then `rest`. Returns the kinds of the changes that `rest` has sent.
fn copy_settled(source: &Path, target: &Path, rest: impl FnOnce(Sender<UnixStream>)) -> Vec<String> {
    let ((near, from), (to, far)) = (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
    std::thread::scope(|scope| {
        scope.spawn(move || Receiver::new(far, Arc::default())?.run(Ok(vec![target.to_owned()])));
        let relayed = scope.spawn(move || relay(from, to));
        wait_for_next_timestamp();
        let mut sender = Sender::new(near, vec![source.to_owned()], Arc::default()).unwrap();
        sender.volumes[0].clock = Some(|| SystemTime::now() + MIN_SETTLED_AGE);
        sender.copy_live(&Offer::default()).unwrap();
        rest(sender);
        // After a failure, the sender may be gone before the response.
        relayed.join().unwrap().unwrap_or_default()
    })
}

fn fill(root: &Path) {
    for directory in ["a", "a/a", "b"] {
        fs::create_dir(root.join(directory)).unwrap();
        for name in ["b", "c"] {
            write_file(&root.join(directory).join(name), 20);
        }
    }
    fs::hard_link(root.join("a/b"), root.join("c")).unwrap();
    symlink("nowhere", root.join("b/a")).unwrap();
}

#[test]
fn last_pass_sends_only_what_has_changed() {
    type Edit = fn(&Path) -> io::Result<()>;
    let cases: [(Edit, &str); 4] = [
        (|_| Ok(()), "Leave"),
        (|root| fs::write(root.join("a/a/b"), "new"), "Open Data Complete Leave"),
        (
            |root| fs::remove_file(root.join("b/c")),
            "Enter Unlink Leave Leave Remove",
        ),
        (
            |root| fs::write(root.join("b/d"), ""),
            "Open Complete Enter Link Leave Leave",
        ),
    ];
    for (edit, expected) in cases {
        let ((_source, source), (_target, target)) = (volume(), volume());
        fill(&source);
        let kinds = copy_settled(&source, &target, |sender| {
            edit(&source).unwrap();
            sender.finish().unwrap();
        });
        assert_eq!(kinds.join(" "), expected);
        assert_same_tree(&source, &target);
    }
}

/// Tries one change among few names, so that they collide. Many fail, for example for lack of a parent.
fn change_at_random(root: &Path, state: &mut u64) -> io::Result<()> {
    let mut below = |limit: u8| {
        *state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0] % limit
    };
    let [path, other] = [(); 2].map(|()| {
        let depth = below(3);
        (0..=depth).fold(root.to_owned(), |path, _| {
            path.join(["a", "b", "c"][usize::from(below(3))])
        })
    });
    let value = below(60);
    let bytes = vec![value; value.into()];
    match below(12) {
        0 => fs::write(path, bytes),
        1 | 2 => fs::create_dir(path),
        3 => fs::remove_file(path),
        4 => fs::remove_dir_all(path),
        5 | 6 => fs::rename(path, other),
        7 => fs::hard_link(path, other),
        8 => symlink(format!("nowhere/{value}"), path),
        9 => fs::set_permissions(path, Permissions::from_mode(0o700 + u32::from(value))),
        10 => Ok(rustix::fs::lsetxattr(path, "user.test", &bytes, XattrFlags::empty())?),
        _ => {
            let file = File::options().write(true).open(path)?;
            let modified = file.metadata()?.modified()?;
            file.write_all_at(&[value], 0)?;
            file.set_modified(modified)
        }
    }
}

#[test]
fn random_changes_between_passes_reach_the_target() {
    for seed in 0..40_u64 {
        let ((_source, source), (_target, target)) = (volume(), volume());
        fill(&source);
        let mut state = seed;
        copy_settled(&source, &target, |mut sender| {
            for is_live in [true, true, true, false] {
                for _ in 0..=seed {
                    drop(change_at_random(&source, &mut state));
                }
                wait_for_next_timestamp();
                sender.send_pass(is_live).unwrap();
            }
            sender.verify().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        });
        assert_same_tree(&source, &target);
    }
}

#[test]
fn read_of_a_settled_file_changes_its_access_time_on_the_target() {
    let ((_source, source), (_target, target)) = (volume(), volume());
    let times = FileTimes::new().set_accessed(UNIX_EPOCH + Duration::from_secs(1));
    write_file(&source.join("file"), 1).set_times(times).unwrap();
    copy_settled(&source, &target, |sender| {
        fs::read(source.join("file")).unwrap();
        sender.finish().unwrap();
    });
    let [original, copy] = [source, target].map(|root| fs::metadata(root.join("file")).unwrap().atime());
    assert_eq!(original, copy);
}

#[test]
fn other_programs_that_change_either_copy_fail_the_move() {
    for is_on_source in [true, false] {
        let ((_source, source), (_target, target)) = (volume(), volume());
        fill(&source);
        copy_settled(&source, &target, |mut sender| {
            write_file(&source.join("b/b"), 1);
            sender.send_pass(false).unwrap();
            if is_on_source {
                write_file(&source.join("b/b"), 2);
            } else {
                fs::remove_file(target.join("a/a/c")).unwrap();
            }
            let error = sender.verify().unwrap_err();
            assert!(error.to_string().contains("differs from the original"), "{error}");
        });
    }
}

#[test]
fn file_that_appears_behind_the_last_pass_fails_the_move() {
    let ((_source, source), (_target, target)) = (volume(), volume());
    fill(&source);
    copy_settled(&source, &target, |mut sender| {
        sender.send_pass(false).unwrap();
        wait_for_next_timestamp();
        write_file(&source.join("a/a/new"), 1);
        let error = sender.verify().unwrap_err();
        assert!(error.to_string().contains("differs from the original"), "{error}");
    });
}
