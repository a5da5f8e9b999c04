//! Tests of directory and container ownership.

use std::time::UNIX_EPOCH;

use super::*;

fn running_container(id: &str) -> AdoptedContainer {
    AdoptedContainer {
        id: id.to_owned(),
        pid: 7,
        started_at: UNIX_EPOCH,
        exit: None,
        parent_container: None,
    }
}

#[test]
fn containers_of_another_data_dir_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let at = |path: &str| temp_dir.path().join(path);
    for path in ["keeper", "a/containers/one", "b/containers/two", "c"] {
        fs::create_dir_all(at(path)).unwrap();
    }
    let owned = |data: &str, ids: &[&str]| {
        let adopted: Vec<_> = ids.iter().map(|id| running_container(id)).collect();
        match check_ownership(&at(data), &at("keeper"), &adopted) {
            Err(EngineError::ForeignContainer { id, path }) => Some((id, path)),
            other => {
                other.unwrap();
                None
            }
        }
    };
    let owner =
        |data: &str| fs::write(at("keeper").join(OWNER_DATA_DIR_FILE), at(data).as_os_str().as_bytes()).unwrap();
    // No data directory is recorded as the containers' owner yet, so there is no conflict.
    assert_eq!(owned("a", &["one", "nobodys"]), None);
    owner("a");
    assert_eq!(owned("a", &["one"]), None);
    assert_eq!(owned("b", &["nobodys", "one"]), Some(("one".to_owned(), at("a"))));
    assert_eq!(owned("c", &["one"]), Some(("one".to_owned(), at("a"))));
    // Once container `one` has exited, an engine with data directory `b` sees no conflict.
    assert_eq!(owned("b", &["two"]), None);
    owner("b");
    assert_eq!(owned("a", &["two"]), Some(("two".to_owned(), at("b"))));
    let mut ended = running_container("two");
    ended.exit = Some(berth_exec::ContainerExit {
        code: 0,
        signal: None,
        oom_killed: false,
        finished_at: UNIX_EPOCH,
    });
    check_ownership(&at("a"), &at("keeper"), &[ended]).unwrap();
}

#[test]
fn deleted_run_directory_is_recreated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (data, run) = (temp_dir.path().join("data"), temp_dir.path().join("run"));
    fs::create_dir(&data).unwrap();
    let claims = EngineDirectoryLocks::take(DirectoryLock::take(&data).unwrap(), &run, &run.join("keeper")).unwrap();
    let resources = HostResources {
        bridge: "b".to_owned(),
        ..HostResources::default()
    };
    claims.record_ownership(&data, &resources, &[]).unwrap();
    assert!(!claims.recreate_if_deleted().unwrap());
    fs::remove_dir_all(&run).unwrap();
    assert!(claims.recreate_if_deleted().unwrap());
    let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    assert_eq!((mode(&run), mode(&run.join("keeper"))), (0o755, 0o700));
    let written = fs::read(run.join("keeper").join(RESOURCES_FILE)).unwrap();
    assert_eq!(serde_json::from_slice::<HostResources>(&written).unwrap(), resources);
    assert!(is_locked(&run.join("keeper")) && !claims.recreate_if_deleted().unwrap());
}
