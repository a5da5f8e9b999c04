//! Tests that build the built-in image from the test executable and run it in an otherwise empty root.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::slice;

use crate::error::ImageError;
use crate::store::{ImageStore, RemoveImageOptions};

const IMAGE_NAME: &str = "berth/hello:latest";

fn open_store_with_builtin(dir: &Path, executable: &Path) -> ImageStore {
    let store = ImageStore::open(&dir.join("images")).unwrap();
    store.with_builtin(executable, IMAGE_NAME).unwrap()
}

#[test]
fn built_lazily_once_per_executable() {
    let dir = tempfile::tempdir().unwrap();
    let executable = dir.path().join("program");
    fs::copy(std::env::current_exe().unwrap(), &executable).unwrap();
    let store = open_store_with_builtin(dir.path(), &executable);
    assert!(matches!(store.resolve("other"), Err(ImageError::NotFound(_))));
    assert_eq!(store.count().unwrap(), 1);
    assert_eq!(fs::read_dir(dir.path().join("images/configs")).unwrap().count(), 0);
    let first = store.resolve("berth/hello").unwrap();
    assert_eq!(store.count().unwrap(), 1);
    assert_eq!(first.names, [IMAGE_NAME]);
    assert_eq!(first.config.cmd.as_ref().unwrap().0, ["/bin/berth", "__hello"]);
    assert!(first.config.exposed_ports.contains_key("80/tcp"));
    drop(store);
    assert_eq!(
        open_store_with_builtin(dir.path(), &executable).list().unwrap(),
        slice::from_ref(&first)
    );
    let mut changed = fs::read(&executable).unwrap();
    changed.push(0);
    fs::write(&executable, changed).unwrap();
    let store = open_store_with_builtin(dir.path(), &executable);
    let second = store.resolve(IMAGE_NAME).unwrap();
    assert_ne!(second.id, first.id);
    let outdated: Vec<String> = store
        .outdated_builtins()
        .unwrap()
        .into_iter()
        .map(|image| image.id)
        .collect();
    assert_eq!(outdated, [first.id]);
    // Once removed, the built-in image is not rebuilt until the image store is reopened.
    store
        .remove(IMAGE_NAME, RemoveImageOptions::default(), |_| None)
        .unwrap();
    assert!(matches!(store.resolve(IMAGE_NAME), Err(ImageError::NotFound(_))));
    drop(store);
    let again = open_store_with_builtin(dir.path(), &executable)
        .resolve(IMAGE_NAME)
        .unwrap();
    assert_eq!(again.names, [IMAGE_NAME]);
}

#[test]
fn built_from_the_program_that_was_there_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let executable = dir.path().join("program");
    let size = fs::copy(std::env::current_exe().unwrap(), &executable).unwrap();
    let store = open_store_with_builtin(dir.path(), &executable);

    fs::remove_file(&executable).unwrap();
    fs::write(&executable, "an upgrade").unwrap();
    assert!(store.resolve(IMAGE_NAME).unwrap().size >= size);
}

#[test]
fn user_image_with_same_name_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let own = std::env::current_exe().unwrap();
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_dir("etc", dir.path()).unwrap();
    let archive = archive.into_inner().unwrap();
    let store = open_store_with_builtin(dir.path(), &own);
    let other = store.import(archive.as_slice(), Some(IMAGE_NAME), &[], "").unwrap();
    assert_eq!(store.resolve(IMAGE_NAME).unwrap().id, other.id);
    drop(store);
    assert_eq!(
        open_store_with_builtin(dir.path(), &own)
            .resolve(IMAGE_NAME)
            .unwrap()
            .id,
        other.id
    );
}

#[test]
fn invalid_executable_fails_resolve_but_not_list() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store_with_builtin(dir.path(), Path::new("/etc/passwd"));
    assert!(matches!(store.resolve(IMAGE_NAME), Err(ImageError::Io { .. })));
    assert_eq!(store.list().unwrap(), []);
}

#[test]
#[ignore = "needs root"]
fn the_program_runs_with_nothing_but_the_image() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store_with_builtin(dir.path(), &std::env::current_exe().unwrap());
    let layers = store
        .container_layers(IMAGE_NAME, &dir.path().join("container"))
        .unwrap();
    let output = Command::new("chroot")
        .arg(&layers.lower[1])
        .args(["/bin/berth", "--list", "the_program_runs_with"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("the_program_runs_with_nothing_but_the_image"));
}

#[test]
fn install_falls_back_to_running_executable() {
    let dir = tempfile::tempdir().unwrap();
    let init = dir.path().join("init");
    super::install_with_libraries(&dir.path().join("gone"), &init).unwrap();
    let own = fs::metadata(std::env::current_exe().unwrap()).unwrap().len();
    assert_eq!(fs::metadata(init.join("run")).unwrap().len(), own);
    assert!(init.join("loader").exists());
}
