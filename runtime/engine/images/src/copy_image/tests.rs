//! What counts for the ID of a copy, what an engine unpacks, and what is refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use berth_archive::{CopyError, CopyImage, EntryCount, MountPoint};
use tempfile::TempDir;

use crate::store::ImageStore;

fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command
        .args(["-ec", &format!("umask 022; {script}")])
        .env("LC_ALL", "C");
    let output = command.current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

/// A project with the directory `site`, in which `script` has run.
fn project(script: &str) -> TempDir {
    let project = tempfile::tempdir().unwrap();
    shell(
        project.path(),
        &format!("mkdir site; cd site; echo 1 > a; echo 1 > b; {script}"),
    );
    project
}

fn read(project: &TempDir, source: &str) -> Result<CopyImage, CopyError> {
    CopyImage::read(
        project.path(),
        &project.path().join(source),
        &BTreeMap::new(),
        (1000, 100),
    )
}

fn id_after(script: &str) -> String {
    read(&project(script), "site").unwrap().id()
}

/// Passes the image through two stores, as from host to host, and runs `script` in the layer of each.
fn in_layer(image: &CopyImage, script: &str) -> String {
    let mut archive = Vec::new();
    image.write_archive(&mut archive).unwrap();
    let [first, second] = [(); 2].map(|()| {
        let root = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&root.path().join("images")).unwrap();
        let loaded = store.load(archive.as_slice(), |_| ()).unwrap();
        assert_eq!(loaded[0].image.id, image.id());
        archive.clear();
        store.prepare_save(&[image.id()]).unwrap().write(&mut archive).unwrap();
        shell(&store.diff_dir(&loaded[0].image.layers[0]), script)
    });
    assert_eq!(first, second);
    first
}

#[test]
#[ignore = "needs root"]
fn id_depends_only_on_names_modes_and_contents() {
    let original = id_after("");
    assert_eq!(
        original, "sha256:bef870a8e412d145fdee77ad9c502a4173a85290a7d6a5db4a7e1f890bccb243",
        "another ID replaces deployed tasks"
    );
    for same in [
        "touch -d 2001-01-01 . a",
        "chown -R 7:7 .",
        "chmod -R g+w .",
        "chmod g+s .; chmod u+s a",
        "ln -f a b",
        "mkdir .git; echo 2 > .git/index",
        "mkfifo pipe",
        "cd ..; mv site other; ln -s other site",
    ] {
        assert_eq!(id_after(same), original, "{same}");
    }
    for different in [
        "echo 2 > a",
        "mv b c",
        "chmod +x a",
        "chmod o-r a",
        "mkdir empty",
        "ln -sf a b",
    ] {
        assert_ne!(id_after(different), original, "{different}");
    }
}

#[test]
#[ignore = "needs root"]
fn modes_links_and_names_arrive_with_a_current_time() {
    let project = project(
        r"chmod 600 a; chmod 6775 b; mkdir -m 1777 empty; mkfifo pipe; ln -s /etc out; ln -s ../x up
          echo 3 > $(printf 'z\377%0150d' 0)",
    );
    let image = read(&project, "site").unwrap();
    assert_eq!(
        in_layer(&image, "cd content; stat -c '%n %a %u:%g' [a-p]*; readlink out up"),
        "a 600 1000:100\nb 755 0:0\nempty 1777 0:0\nout 777 0:0\n/etc\n../x"
    );
    assert_eq!(in_layer(&image, r"cat content/$(printf 'z\377%0150d' 0)"), "3");
    assert_eq!(in_layer(&image, "find content -mtime +1"), "");
    let one = |path: &str| EntryCount {
        count: 1,
        first: path.into(),
    };
    assert_eq!(
        (image.private(), image.omitted()),
        (&one("./site/a"), &one("./site/pipe"))
    );
    assert_eq!(in_layer(&read(&project, "site/b").unwrap(), "cat content"), "1");
    assert_eq!(in_layer(&read(&project, ".").unwrap(), "cat content/site/b"), "1");
}

#[test]
#[ignore = "needs root"]
fn nested_mounts_get_empty_mount_points() {
    let directories = ["modules", "current/cache", "out/x", "loop/x"].map(|path| (path.into(), MountPoint::Directory));
    let mut points: BTreeMap<PathBuf, MountPoint> = directories.into();
    points.extend(["b", "etc/key"].map(|path| (path.into(), MountPoint::File)));
    let read = |project: &TempDir| CopyImage::read(project.path(), &project.path().join("site"), &points, (0, 0));
    let links = "mkdir v1; ln -s v1 current; ln -s .. out; ln -s loop loop";
    let fresh = project(links);
    let used = project(&format!(
        "{links}; mkdir -m 700 modules v1/cache; truncate -s 1G modules/x v1/cache/x b"
    ));
    let image = read(&used).unwrap();
    assert_eq!(image.id(), read(&fresh).unwrap().id());
    assert_eq!(
        in_layer(&image, r"find content -empty -printf '%P %y\n' | sort"),
        "b f\netc/key f\nmodules d\nv1/cache d"
    );
}

#[test]
fn errors_give_the_reason() {
    for (script, source, message) in [
        ("", "site/c", "it does not exist"),
        ("ln -s /etc out", "site/out", "it leads out of the project, to /etc"),
        (
            "ln -s /etc out",
            "site/out/group",
            "it leads out of the project, to /etc/group",
        ),
        ("mkfifo pipe", "site/pipe", "it is neither a file nor a directory"),
        ("truncate -s 129M a b", "site", "it has more than 256 MiB"),
        ("touch .wh.a", "site", "./site/.wh.a: an image cannot have this path"),
    ] {
        assert_eq!(read(&project(script), source).unwrap_err().to_string(), message);
    }
}

#[test]
fn too_many_files_are_refused() {
    let project = project("");
    let site = project.path().join("site");
    for number in 0..99_999_usize {
        fs::hard_link(site.join(["a", "b"][number % 2]), site.join(number.to_string())).unwrap();
    }
    assert!(matches!(read(&project, "site"), Err(CopyError::TooManyFiles)));
}

#[test]
fn a_change_after_the_digest_fails_the_archive() {
    for (script, path) in [
        ("echo 2 >> a", "./site/a"),
        ("rm a", "./site/a"),
        ("ln -sf b a", "./site/a"),
        ("rm a; mkfifo a", "./site/a"),
        ("touch -r a ../time; echo 2 > a; touch -r ../time a", "./site"),
    ] {
        let project = project("");
        let image = read(&project, "site").unwrap();
        shell(&project.path().join("site"), script);
        let error = image.write_archive(io::sink()).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("{path} changed while it was read"),
            "{script}"
        );
    }
}
