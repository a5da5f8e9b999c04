//! Berth removes the locks of its own dead processes, and touches no other lock or process.

use std::fs;
use std::process::Command;

use berth_harness::{Process, RESTIC, until};

use super::{BACKUP_TIMEOUT, Site};

/// Holds a lock as process `$1` of a machine with the host's name, until the file `$2` exists.
const NAMESAKE: &str = r#"echo host0 > /proc/sys/kernel/hostname
echo $(($1 - 1)) > /proc/sys/kernel/ns_last_pid
$0 --no-cache backup --stdin-from-command -- sh -c "until test -e $2; do sleep 0.1; done; echo end"
exit"#;

/// Before the first check, leaves the lock of a dead process with the number `$NUMBER`. Notes each call that has ended.
const LEAVE_LOCK: &str = r#"
if [ $1 = check ] && [ ! -e $0.check ]; then
    unshare --pid --fork sh -c "echo $((NUMBER - 1)) > /proc/sys/kernel/ns_last_pid
        $RESTIC backup --stdin-from-command -- sh -c 'kill -9 \$PPID'; exit"
fi
$RESTIC "$@"; code=$?; touch $0.$1; exit $code"#;

#[test]
fn unlocking_spares_a_namesakes_lock_and_the_heir_of_a_process_number() {
    let site = Site::start(1);
    let path = |name: &str| site.hosts.path(0, name);
    let wait_for = |call: &str| {
        until(call, BACKUP_TIMEOUT, || {
            path(&format!("bin/restic.{call}")).exists().then_some(())
        })
    };
    let start_idle = || Process::start(Command::new("sleep").arg("1000"), &path("sleep.log"));
    let (mut heir, unused_number) = (start_idle(), start_idle().id());

    let mut command = Command::new("unshare");
    command
        .args(["--uts", "--pid", "--fork", "--kill-child", "sh", "-c", NAMESAKE, RESTIC])
        .arg(unused_number.to_string())
        .arg(path("end"))
        .env("RESTIC_REPOSITORY", site.repository.location())
        .env("RESTIC_PASSWORD_FILE", site.repository.key_file());
    let mut namesake = Process::start(&mut command, &path("namesake.log"));
    let lock = until("the namesake's lock", BACKUP_TIMEOUT, || {
        let listed = site.repository.restic(&["list", "locks", "--no-lock"]).stdout;
        let read = |id: &&str| site.repository.restic(&["cat", "lock", id, "--no-lock"]).stdout;
        let id = listed.lines().find(|id| read(id).contains(r#""host0""#))?;
        Some(site.repository.directory().join("locks").join(id))
    });

    // An interrupted upload can leave an empty lock.
    fs::write(lock.with_file_name("a".repeat(64)), "").unwrap();
    site.wrap_restic(0, &format!("NUMBER={}{LEAVE_LOCK}", heir.id()));
    site.berth("cluster set --backup-keep 1h,1d,1w").ok();
    wait_for("unlock");
    assert!(lock.exists(), "a live lock was removed");
    fs::write(path("end"), "").unwrap();
    assert!(namesake.wait(BACKUP_TIMEOUT).success(), "{}", namesake.output());
    wait_for("prune");
    assert_eq!(heir.exit_status(), None);
}
