//! Image store tests: restarts, tags, removal conflicts and corruption.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use berth_wire::docker::ImageConfig;

use super::{ContainerUsingImage, ImageStore, RemoveImageOptions, RemovedImageItem};
use crate::diff::CommitOptions;
use crate::error::{ImageError, ImageErrorKind};
use crate::throttle::UnpackThrottle;
use crate::unpack::tests::RawTarBuilder;

const UNFORCED_REMOVAL: RemoveImageOptions = RemoveImageOptions {
    force: false,
    keep_parents: false,
};
const FORCED_REMOVAL: RemoveImageOptions = RemoveImageOptions {
    force: true,
    keep_parents: false,
};

fn single_file_tar(content: &str) -> Vec<u8> {
    RawTarBuilder::default().file("file", content).finish()
}

fn import(store: &ImageStore, content: &str, name: Option<&str>) -> super::Image {
    store
        .import(single_file_tar(content).as_slice(), name, &[], "Imported from -")
        .unwrap()
}

fn untagged_item(name: &str) -> RemovedImageItem {
    RemovedImageItem::Untagged(name.to_owned())
}

/// Counts the entries in the store's `configs`, `layers` and `tmp` directories.
fn entry_counts(root: &Path) -> (usize, usize, usize) {
    let count = |name: &str| fs::read_dir(root.join(name)).unwrap().count();
    (count("configs"), count("layers"), count("tmp"))
}

#[test]
#[ignore = "needs root"]
fn imported_image_survives_restart() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path().join("images");
    let changes = ["CMD [\"/app\"]".to_owned(), "EXPOSE 80".to_owned()];
    let image = {
        let store = ImageStore::open(&root).unwrap();
        store
            .import(
                single_file_tar("content").as_slice(),
                Some("docker.io/library/app"),
                &changes,
                "by hand",
            )
            .unwrap()
    };
    assert_eq!(image.names, ["app:latest"]);
    assert_eq!((image.size, image.comment.as_str()), (7, "by hand"));
    assert_eq!(image.config.cmd.as_ref().unwrap().0, ["/app"]);
    let store = ImageStore::open(&root).unwrap();
    assert_eq!(store.list().unwrap(), std::slice::from_ref(&image));
    let short = &image.id["sha256:".len()..][..12];
    for reference in [
        "app",
        "app:latest",
        "library/app",
        "docker.io/library/app:latest",
        &image.id,
        short,
    ] {
        assert_eq!(store.resolve(reference).unwrap(), image, "{reference}");
    }
    assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(store.config("app").unwrap(), image.config);
}

#[test]
#[ignore = "needs root"]
fn not_found_error_names_the_reference() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    import(&store, "a", Some("app"));
    for (reference, message) in [
        ("nope", "No such image: nope:latest"),
        ("nope:1", "No such image: nope:1"),
        ("app:2", "No such image: app:2"),
        ("me/nope", "No such image: me/nope:latest"),
        ("docker.io/library/nope", "No such image: nope:latest"),
        ("sha256:0000000000000000", "No such image: sha256:0000000000000000"),
    ] {
        let error = store.resolve(reference).unwrap_err();
        assert_eq!(error.to_string(), message);
        assert_eq!(error.kind(), ImageErrorKind::NotFound);
    }
    assert_eq!(store.resolve("NOPE").unwrap_err().kind(), ImageErrorKind::BadRequest);
}

#[test]
#[ignore = "needs root"]
fn failed_import_leaves_no_files_behind() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let hostile = RawTarBuilder::default().file("fine", "x").file("../out", "x").finish();
    let error = store.import(hostile.as_slice(), Some("app"), &[], "").unwrap_err();
    assert_eq!(error.to_string(), "archive: entry \"../out\" escapes the layer");
    assert_eq!(error.kind(), ImageErrorKind::BadRequest);
    let error = store.import(&b""[..], None, &["bogus 1".to_owned()], "").unwrap_err();
    assert_eq!(error.to_string(), "bogus is not a valid change command");
    let error = store.import(&b""[..], Some("A"), &[], "").unwrap_err();
    assert_eq!(error.kind(), ImageErrorKind::BadRequest);
    assert_eq!(entry_counts(temp_dir.path()), (0, 0, 0));
    assert_eq!(store.list().unwrap(), []);
}

#[test]
#[ignore = "needs root"]
fn tags_can_be_moved_and_removed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let first = import(&store, "a", Some("app"));
    let second = import(&store, "b", Some("app"));
    assert_eq!(store.resolve("app").unwrap().id, second.id);
    assert_eq!(store.resolve(&first.id).unwrap().names, [] as [String; 0]);
    store.tag(&first.id, "old:1").unwrap();
    store.tag("old:1", "registry.example.org/old").unwrap();
    assert_eq!(
        store.resolve("old:1").unwrap().names,
        ["old:1", "registry.example.org/old:latest"]
    );
    store.tag("nope", "x").unwrap_err();
    store.tag("app", "X").unwrap_err();

    let unused = |_: &str| None;
    let error = store.remove(&first.id, UNFORCED_REMOVAL, unused).unwrap_err();
    assert!(matches!(error, ImageError::MultipleReferences { .. }), "{error}");
    assert_eq!(
        store.remove("old:1", UNFORCED_REMOVAL, unused).unwrap(),
        [untagged_item("old:1")]
    );
    assert_eq!(
        store
            .remove("registry.example.org/old", UNFORCED_REMOVAL, unused)
            .unwrap(),
        [
            untagged_item("registry.example.org/old:latest"),
            RemovedImageItem::Deleted(first.id.clone())
        ]
    );
    assert_eq!(
        store.remove(&first.id, UNFORCED_REMOVAL, unused).unwrap_err().kind(),
        ImageErrorKind::NotFound
    );
    store.empty_trash();
    assert_eq!(entry_counts(temp_dir.path()), (1, 1, 0));
    assert_eq!(
        store.remove(&second.id[..19], FORCED_REMOVAL, unused).unwrap(),
        [untagged_item("app:latest"), RemovedImageItem::Deleted(second.id)]
    );
    // The layer moves to the trash immediately; its files are deleted when the trash is emptied.
    assert_eq!(entry_counts(temp_dir.path()), (0, 0, 1));
    store.empty_trash();
    assert_eq!(entry_counts(temp_dir.path()), (0, 0, 0));
}

#[test]
#[ignore = "needs root"]
fn image_in_use_is_not_deleted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let image = import(&store, "a", Some("app"));
    let user = |running| ContainerUsingImage {
        container: "0123456789ab".to_owned(),
        running,
    };
    let used = |id: &str| (id == image.id).then(|| user(false));
    let short = &image.id["sha256:".len()..][..12];
    let by_name = store.remove("app", UNFORCED_REMOVAL, used).unwrap_err();
    assert_eq!(
        by_name.to_string(),
        format!(
            "conflict: unable to remove repository reference \"app\" (must force) - container 0123456789ab is using its referenced image {short}"
        )
    );
    let by_id = store.remove(short, UNFORCED_REMOVAL, used).unwrap_err();
    let running = store.remove(short, FORCED_REMOVAL, |_| Some(user(true))).unwrap_err();
    for (error, detail) in [
        (&by_id, "must be forced) - image is being used by stopped"),
        (&running, "cannot be forced) - image is being used by running"),
    ] {
        assert_eq!(
            error.to_string(),
            format!("conflict: unable to delete {short} ({detail} container 0123456789ab")
        );
    }
    for error in [by_name, by_id] {
        assert_eq!(error.kind(), ImageErrorKind::Conflict);
    }
    assert_eq!(
        store.remove("app", FORCED_REMOVAL, used).unwrap(),
        [untagged_item("app:latest")]
    );
    assert!(matches!(
        store.remove(short, FORCED_REMOVAL, used).unwrap_err(),
        ImageError::InUse { .. }
    ));
    assert_eq!(
        store.remove(short, UNFORCED_REMOVAL, |_| None).unwrap(),
        [RemovedImageItem::Deleted(image.id.clone())]
    );
}

#[test]
#[ignore = "needs root"]
fn images_share_layers() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let changes = ["USER a".to_owned()];
    let one = import(&store, "a", Some("one"));
    let two = store
        .import(single_file_tar("a").as_slice(), Some("two"), &changes, "")
        .unwrap();
    assert_eq!(one.layers, two.layers);
    assert_ne!(one.id, two.id);
    assert_eq!(entry_counts(temp_dir.path()), (2, 1, 0));
    store.remove("one", UNFORCED_REMOVAL, |_| None).unwrap();
    store.empty_trash();
    assert_eq!(entry_counts(temp_dir.path()), (1, 1, 0));
    let layers = store
        .container_layers("two", &temp_dir.path().join("container"))
        .unwrap();
    assert_eq!(fs::read_to_string(layers.lower[1].join("file")).unwrap(), "a");
}

#[test]
#[ignore = "needs root"]
fn container_gets_its_own_upper_and_work_dirs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(&temp_dir.path().join("images")).unwrap();
    let image = import(&store, "a", None);
    let directory = temp_dir.path().join("containers/one");
    let layers = store.container_layers(&image.id, &directory).unwrap();
    assert!(layers.lower[0].join("proc").is_dir() && layers.lower[0].join(".dockerenv").is_file());
    assert_eq!(layers.lower.len(), 2);
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode(&directory), mode(&layers.upper), mode(&layers.work)),
        (0o700, 0o755, 0o700)
    );
    fs::write(layers.upper.join("kept"), "").unwrap();
    assert_eq!(store.container_layers(&image.id, &directory).unwrap(), layers);
    assert!(layers.upper.join("kept").exists());
    fs::remove_dir_all(&directory).unwrap();
    store.container_layers("nope", &directory).unwrap_err();
    assert!(!directory.exists());
}

#[test]
#[ignore = "needs root"]
fn open_removes_leftovers_of_interrupted_operations() {
    let temp_dir = tempfile::tempdir().unwrap();
    let image = import(&ImageStore::open(temp_dir.path()).unwrap(), "a", Some("app"));
    fs::create_dir_all(temp_dir.path().join("tmp/0/diff/x")).unwrap();
    let unused = temp_dir.path().join("layers").join("0".repeat(64));
    fs::create_dir_all(unused.join("diff")).unwrap();
    fs::write(unused.join("size"), "0").unwrap();
    // Simulate a layer left incomplete by a power failure.
    let torn = temp_dir.path().join("layers").join("1".repeat(64));
    fs::create_dir_all(torn.join("diff")).unwrap();
    fs::write(torn.join("size"), "").unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    assert_eq!(entry_counts(temp_dir.path()), (1, 1, 0));
    assert_eq!(store.resolve("app").unwrap(), image);
}

#[test]
#[ignore = "needs root"]
fn missing_layer_is_reported_and_can_be_restored() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path().join("images");
    let store = ImageStore::open(&root).unwrap();
    let parent = import(&store, "a", Some("app"));
    let directory = temp_dir.path().join("container");
    let commit = |store: &ImageStore| {
        store.commit(CommitOptions {
            image: &parent.id,
            container_dir: &directory,
            reference: Some("more"),
            config: ImageConfig::default(),
            changes: &[],
            comment: "",
            author: "",
            created_by: "",
            ids: None,
        })
    };
    let upper = store.container_layers(&parent.id, &directory).unwrap().upper;
    fs::write(upper.join("new"), "b").unwrap();
    let child = commit(&store).unwrap();
    let lost = root.join("layers").join(&parent.layers[0]["sha256:".len()..]);
    let (aside, files) = (temp_dir.path().join("aside"), lost.join("diff"));
    fs::rename(&lost, &aside).unwrap();
    let check = |store: &ImageStore| {
        for id in [&parent.id, &child.id] {
            let error = store.container_layers(id, &directory).unwrap_err();
            assert_eq!(error.kind(), ImageErrorKind::Internal);
            assert!(
                matches!(&error, ImageError::LayerMissing { image, layer, path, .. }
                    if image == id && *layer == parent.layers[0] && *path == files),
                "{error}"
            );
        }
        assert!(matches!(commit(store), Err(ImageError::LayerMissing { .. })));
        assert!(store.diff(&parent.id, &directory).is_err());
    };
    check(&store);
    // Reopening the store with a layer missing must not drop the tags or the intact layer.
    let store = ImageStore::open(&root).unwrap();
    check(&store);
    fs::rename(&aside, &lost).unwrap();
    let store = ImageStore::open(&root).unwrap();
    let layers = store.container_layers("more", &directory).unwrap().lower;
    assert_eq!(fs::read_to_string(layers[1].join("new")).unwrap(), "b");
    assert_eq!(fs::read_to_string(layers[2].join("file")).unwrap(), "a");
    // Importing the same files again restores the missing layer, even if part of its directory still exists.
    for all in [true, false] {
        fs::remove_dir_all(if all { &lost } else { &files }).unwrap();
        import(&store, "a", None);
        store.container_layers("more", &directory).unwrap();
    }
    fs::remove_dir_all(&lost).unwrap();
    store.remove("more", FORCED_REMOVAL, |_| None).unwrap();
    store.remove(&parent.id, FORCED_REMOVAL, |_| None).unwrap();
}

#[test]
#[ignore = "needs root"]
fn corrupt_config_affects_only_its_image() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path();
    let store = ImageStore::open(root).unwrap();
    let (damaged, intact) = (import(&store, "a", Some("app")), import(&store, "b", Some("other")));
    drop(store);
    let config = root.join("configs").join(&damaged.id["sha256:".len()..]);
    let bytes = fs::read(&config).unwrap();
    fs::write(&config, [&bytes, &b" "[..]].concat()).unwrap();
    let store = ImageStore::open(root).unwrap();
    assert_eq!(store.resolve("app").unwrap_err().kind(), ImageErrorKind::NotFound);
    assert_eq!(store.list().unwrap(), [intact]);
    import(&store, "c", Some("new"));
    drop(store);
    // Once the corrupt config file is repaired, the image has its layer and tag again.
    fs::write(&config, bytes).unwrap();
    let store = ImageStore::open(root).unwrap();
    assert_eq!(store.resolve("app").unwrap(), damaged);
    store.container_layers("app", &root.join("container")).unwrap();
}

#[test]
#[ignore = "needs root"]
fn deleting_corrupt_names_file_loses_only_tags() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path();
    let image = import(&ImageStore::open(root).unwrap(), "a", Some("app"));
    let names = root.join("names.json");
    fs::write(&names, "").unwrap();
    let error = ImageStore::open(root).unwrap_err().to_string();
    assert!(error.contains("delete it"), "{error}");
    fs::remove_file(names).unwrap();
    let store = ImageStore::open(root).unwrap();
    let left = store.list().unwrap();
    assert_eq!((&left[0].id, left[0].names.len()), (&image.id, 0));
    store.tag(&image.id, "app").unwrap();
    store.container_layers("app", &root.join("container")).unwrap();
}

#[test]
#[ignore = "needs root"]
fn unsupported_format_versions_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path();
    import(&ImageStore::open(root).unwrap(), "a", Some("app"));
    fs::write(root.join("names.json"), r#"{"version":3,"names":{}}"#).unwrap();
    let error = ImageStore::open(root).unwrap_err().to_string();
    assert!(
        error.ends_with("has format \"version 3\" and was written by a newer berth: start that one"),
        "{error}"
    );
    fs::remove_file(root.join("names.json")).unwrap();
    fs::write(root.join("format"), "berth images 9\n").unwrap();
    let error = ImageStore::open(root).unwrap_err().to_string();
    assert!(
        error.contains("has format \"berth images 9\\n\" and was written by a newer berth"),
        "{error}"
    );
}

#[test]
#[ignore = "needs root"]
fn removal_prunes_untagged_parents() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let directory = temp_dir.path().join("container");
    let build = |parent: &str, file: &str, name: Option<&str>| {
        let upper = store.container_layers(parent, &directory).unwrap().upper;
        fs::write(upper.join(file), file).unwrap();
        let commit = CommitOptions {
            image: parent,
            container_dir: &directory,
            reference: name,
            config: ImageConfig::default(),
            changes: &[],
            comment: "",
            author: "",
            created_by: "",
            ids: None,
        };
        store.commit(commit).unwrap()
    };
    let base = import(&store, "a", Some("base"));
    let intermediate = build(&base.id, "one", None);
    let last = build(&intermediate.id, "two", Some("app"));
    let unused = |_: &str| None;
    assert_eq!(
        store
            .remove(&intermediate.id, FORCED_REMOVAL, unused)
            .unwrap_err()
            .to_string(),
        format!(
            "conflict: unable to delete {} (cannot be forced) - image has dependent child images",
            &intermediate.id["sha256:".len()..][..12]
        )
    );
    // A parent image can be untagged; it then remains as an intermediate image.
    assert_eq!(
        store.remove("base", UNFORCED_REMOVAL, unused).unwrap(),
        [untagged_item("base:latest")]
    );
    store.tag(&base.id, "base").unwrap();
    let removed = store.remove("app", UNFORCED_REMOVAL, unused).unwrap();
    let deleted = |id: &str| RemovedImageItem::Deleted(id.to_owned());
    assert_eq!(
        removed,
        [
            untagged_item("app:latest"),
            deleted(&last.id),
            deleted(&intermediate.id)
        ]
    );
    assert_eq!(store.list().unwrap().len(), 1);
    let above = build(&base.id, "three", None);
    let keep = RemoveImageOptions {
        keep_parents: true,
        ..UNFORCED_REMOVAL
    };
    store.remove("base", UNFORCED_REMOVAL, unused).unwrap();
    assert_eq!(store.remove(&above.id, keep, unused).unwrap(), [deleted(&above.id)]);
    assert_eq!(store.list().unwrap()[0].id, base.id);
}

#[test]
#[ignore = "needs root"]
fn concurrent_imports_do_not_conflict() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    std::thread::scope(|scope| {
        for number in 0..8 {
            let store = &store;
            scope.spawn(move || import(store, &(number % 2).to_string(), Some(&format!("app:{number}"))));
        }
    });
    let names: Vec<String> = store
        .list()
        .unwrap()
        .into_iter()
        .flat_map(|image| image.names)
        .collect();
    assert_eq!(names.len(), 8);
    let (_, layers, unfinished) = entry_counts(temp_dir.path());
    assert_eq!((layers, unfinished), (2, 0));
}

#[test]
#[ignore = "needs root"]
fn import_rejects_docker_save_archive() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let mut archive = tar::Builder::new(Vec::new());
    let list = br#"[{"Config":"a.json","RepoTags":["a:b"],"Layers":["c/layer.tar"]}]"#;
    let mut header = tar::Header::new_gnu();
    header.set_size(u64::try_from(list.len()).unwrap());
    header.set_mode(0o644);
    archive.append_data(&mut header, "manifest.json", &list[..]).unwrap();
    let archive = archive.into_inner().unwrap();
    let error = store.import(archive.as_slice(), None, &[], "").unwrap_err().to_string();
    assert!(error.contains("docker export CONTAINER"), "{error}");
    assert!(store.list().unwrap().is_empty());
}

/// The fixture is a format 1 store written at commit c8a7093. It holds a tagged import and a tagged commit
/// that deletes a file.
#[test]
fn format_1_store_opens_with_all_data() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format-1.tar.gz");
    let unpacked = std::process::Command::new("tar")
        .args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "-xzpf"])
        .arg(archive)
        .arg("-C")
        .arg(source_dir.path())
        .status();
    assert!(unpacked.unwrap().success());
    let root = source_dir.path().join("images");
    for _ in 0..2 {
        let store = ImageStore::open(&root).unwrap();
        let old = store.resolve("old:2").unwrap();
        assert_eq!(
            old.id,
            "sha256:d1c27a6b5fe455ff8957fce4ebc3cfe70a67a904c66045847c549ccaf4003a6a"
        );
        assert_eq!(old.names, ["old:2", "registry.example.org:5000/team/old:latest"]);
        assert_eq!((old.comment.as_str(), old.author.as_str()), ("the second", "me"));
        let lower = store
            .container_layers("old:2", &source_dir.path().join("container"))
            .unwrap()
            .lower;
        assert_eq!(fs::read_to_string(lower[1].join("etc/app/new")).unwrap(), "two\n");
        assert!(crate::merged::lookup_in_layers(&lower, Path::new("etc/gone")).is_none());
        assert_eq!(fs::read_to_string(root.join("format")).unwrap(), "berth images 2\n");
    }
    // Images from the old store format can be saved too. A layer whose original archive was not kept gets a
    // new, deterministic diff ID.
    let store = ImageStore::open(&root).unwrap();
    let save = || {
        let mut archive = Vec::new();
        store
            .prepare_save(&["old".to_owned()])
            .unwrap()
            .write(&mut archive)
            .unwrap();
        archive
    };
    let saved = save();
    assert!(saved == save());
    let other = ImageStore::open(target_dir.path()).unwrap();
    assert_eq!(other.load(saved.as_slice(), |_| ()).unwrap().len(), 2);
    let lower = other
        .container_layers("old:2", &target_dir.path().join("container"))
        .unwrap()
        .lower;
    assert_eq!(fs::read_to_string(lower[2].join("etc/app/file")).unwrap(), "one\n");
    assert!(crate::merged::lookup_in_layers(&lower, Path::new("etc/gone")).is_none());
}

/// A fake unpack throttle that counts how often it is asked to pause.
#[derive(Debug, Default)]
struct CountingThrottle(AtomicUsize);

impl UnpackThrottle for CountingThrottle {
    fn pause(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs root"]
fn unpacking_may_pause_before_every_file() {
    const FILE_COUNT: usize = 100;
    let temp_dir = tempfile::tempdir().unwrap();
    let counting = Arc::new(CountingThrottle::default());
    let throttle: Arc<dyn UnpackThrottle> = Arc::<CountingThrottle>::clone(&counting);
    let store = ImageStore::open(temp_dir.path()).unwrap().with_throttle(throttle);
    let mut tar = RawTarBuilder::default();
    for number in 0..FILE_COUNT {
        tar = tar.file(&number.to_string(), "");
    }
    let root = store.temp_path();
    store.unpack_uncompressed_layer(tar.finish().as_slice(), &root).unwrap();
    assert!(counting.0.load(Ordering::Relaxed) >= FILE_COUNT);
}

#[test]
#[ignore = "needs root"]
fn tag_time_is_recorded() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let image = import(&store, "content", None);
    assert_eq!(store.last_tag_time(&image.id).unwrap(), None);
    let old = SystemTime::UNIX_EPOCH;
    let file = fs::File::open(store.config_path(&image.id)).unwrap();
    file.set_modified(old).unwrap();
    store.tag(&image.id, "app").unwrap();
    let first = store.last_tag_time("app").unwrap();
    assert!(first.unwrap() > old);
    store.tag("app", "other").unwrap();
    assert_eq!(store.last_tag_time("app").unwrap(), first);
    assert!(store.last_tag_time("other").unwrap() > first && store.last_tag_time(&image.id).unwrap() > first);
    store.tag_since("app", "copy", Some(old)).unwrap();
    assert_eq!(store.last_tag_time("copy").unwrap(), Some(old));
    assert!(store.last_tag_time(&image.id).unwrap() > first);
}

#[test]
#[ignore = "needs root"]
fn import_does_not_follow_a_symlink_named_manifest() {
    let temp_dir = tempfile::tempdir().unwrap();
    let host_file = temp_dir.path().join("host-file");
    fs::write(&host_file, r#"[{"Config":"a"}]"#).unwrap();
    let tar = RawTarBuilder::default()
        .symlink("manifest.json", host_file.to_str().unwrap())
        .finish();
    let store = ImageStore::open(&temp_dir.path().join("images")).unwrap();
    assert!(store.import(tar.as_slice(), None, &[], "").is_ok());
}
