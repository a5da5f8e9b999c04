//! The store over restarts, with names, conflicts and damage.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use berth_wire::docker::ImageConfig;

use super::{ImageStore, ImageUser, Removal, Removed};
use crate::difference::Commit;
use crate::error::{ImageError, ImageErrorKind};
use crate::pauses::Pauses;
use crate::unpack::tests::Tar;

const GENTLY: Removal = Removal {
    force: false,
    keep_parents: false,
};
const BY_FORCE: Removal = Removal {
    force: true,
    keep_parents: false,
};

fn archive(content: &str) -> Vec<u8> {
    Tar::default().file("file", content).finish()
}

fn import(store: &ImageStore, content: &str, name: Option<&str>) -> super::Image {
    store
        .import(archive(content).as_slice(), name, &[], "Imported from -")
        .unwrap()
}

fn untagged(name: &str) -> Removed {
    Removed::Untagged(name.to_owned())
}

/// Files and directories below the store, as far as they belong to images.
fn parts(root: &Path) -> (usize, usize, usize) {
    let count = |name: &str| fs::read_dir(root.join(name)).unwrap().count();
    (count("configs"), count("layers"), count("tmp"))
}

#[test]
fn an_import_is_there_after_a_restart() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path().join("images");
    let changes = ["CMD [\"/app\"]".to_owned(), "EXPOSE 80".to_owned()];
    let image = {
        let store = ImageStore::open(&root).unwrap();
        store
            .import(
                archive("content").as_slice(),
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
fn what_is_not_there_is_named() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    import(&store, "a", Some("app"));
    for (reference, message) in [
        ("nope", "No such image: nope:latest"),
        ("nope:1", "No such image: nope:1"),
        ("app:2", "No such image: app:2"),
        ("me/nope", "No such image: me/nope:latest"),
        ("docker.io/library/nope", "No such image: nope:latest"),
        (
            "sha256:0000000000000000",
            "No such image: sha256:0000000000000000",
        ),
    ] {
        let error = store.resolve(reference).unwrap_err();
        assert_eq!(error.to_string(), message);
        assert_eq!(error.kind(), ImageErrorKind::NotFound);
    }
    assert_eq!(
        store.resolve("NOPE").unwrap_err().kind(),
        ImageErrorKind::BadRequest
    );
}

#[test]
fn a_failed_import_leaves_nothing() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let hostile = Tar::default().file("fine", "x").file("../out", "x").finish();
    let error = store
        .import(hostile.as_slice(), Some("app"), &[], "")
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "archive: entry \"../out\" leads out of the layer"
    );
    assert_eq!(error.kind(), ImageErrorKind::BadRequest);
    let error = store
        .import(&b""[..], None, &["bogus 1".to_owned()], "")
        .unwrap_err();
    assert_eq!(error.to_string(), "bogus is not a valid change command");
    let error = store.import(&b""[..], Some("A"), &[], "").unwrap_err();
    assert_eq!(error.kind(), ImageErrorKind::BadRequest);
    assert_eq!(parts(place.path()), (0, 0, 0));
    assert_eq!(store.list().unwrap(), []);
}

#[test]
fn names_move_and_go() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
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

    let never = |_: &str| None;
    let error = store.remove(&first.id, GENTLY, never).unwrap_err();
    assert!(matches!(error, ImageError::SeveralNames { .. }), "{error}");
    assert_eq!(store.remove("old:1", GENTLY, never).unwrap(), [untagged("old:1")]);
    assert_eq!(
        store.remove("registry.example.org/old", GENTLY, never).unwrap(),
        [
            untagged("registry.example.org/old:latest"),
            Removed::Deleted(first.id.clone())
        ]
    );
    assert_eq!(
        store.remove(&first.id, GENTLY, never).unwrap_err().kind(),
        ImageErrorKind::NotFound
    );
    store.sweep();
    assert_eq!(parts(place.path()), (1, 1, 0));
    assert_eq!(
        store.remove(&second.id[..19], BY_FORCE, never).unwrap(),
        [untagged("app:latest"), Removed::Deleted(second.id)]
    );
    // Its layer is out of sight at once, and its files go when nobody is kept waiting by that.
    assert_eq!(parts(place.path()), (0, 0, 1));
    store.sweep();
    assert_eq!(parts(place.path()), (0, 0, 0));
}

#[test]
fn an_image_in_use_stays() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let image = import(&store, "a", Some("app"));
    let user = |running| ImageUser {
        container: "0123456789ab".to_owned(),
        running,
    };
    let used = |id: &str| (id == image.id).then(|| user(false));
    let short = &image.id["sha256:".len()..][..12];
    let by_name = store.remove("app", GENTLY, used).unwrap_err();
    assert_eq!(
        by_name.to_string(),
        format!(
            "conflict: unable to remove repository reference \"app\" (must force) - container 0123456789ab is using its referenced image {short}"
        )
    );
    let by_id = store.remove(short, GENTLY, used).unwrap_err();
    let running = store.remove(short, BY_FORCE, |_| Some(user(true))).unwrap_err();
    for (error, how) in [
        (&by_id, "must be forced) - image is being used by stopped"),
        (&running, "cannot be forced) - image is being used by running"),
    ] {
        assert_eq!(
            error.to_string(),
            format!("conflict: unable to delete {short} ({how} container 0123456789ab")
        );
    }
    for error in [by_name, by_id] {
        assert_eq!(error.kind(), ImageErrorKind::Conflict);
    }
    assert_eq!(
        store.remove("app", BY_FORCE, used).unwrap(),
        [untagged("app:latest")]
    );
    assert!(matches!(
        store.remove(short, BY_FORCE, used).unwrap_err(),
        ImageError::InUse { .. }
    ));
    assert_eq!(
        store.remove(short, GENTLY, |_| None).unwrap(),
        [Removed::Deleted(image.id.clone())]
    );
}

#[test]
fn images_share_layers() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let changes = ["USER a".to_owned()];
    let one = import(&store, "a", Some("one"));
    let two = store
        .import(archive("a").as_slice(), Some("two"), &changes, "")
        .unwrap();
    assert_eq!(one.layers, two.layers);
    assert_ne!(one.id, two.id);
    assert_eq!(parts(place.path()), (2, 1, 0));
    store.remove("one", GENTLY, |_| None).unwrap();
    store.sweep();
    assert_eq!(parts(place.path()), (1, 1, 0));
    let layers = store
        .container_layers("two", &place.path().join("container"))
        .unwrap();
    assert_eq!(fs::read_to_string(layers.lower[1].join("file")).unwrap(), "a");
}

#[test]
fn a_container_gets_layers_of_its_own() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(&place.path().join("images")).unwrap();
    let image = import(&store, "a", None);
    let directory = place.path().join("containers/one");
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
fn what_was_left_half_done_is_removed() {
    let place = tempfile::tempdir().unwrap();
    let image = import(&ImageStore::open(place.path()).unwrap(), "a", Some("app"));
    fs::create_dir_all(place.path().join("tmp/0/diff/x")).unwrap();
    let unused = place.path().join("layers").join("0".repeat(64));
    fs::create_dir_all(unused.join("diff")).unwrap();
    fs::write(unused.join("size"), "0").unwrap();
    // What a power cut leaves of a layer that was on its way.
    let torn = place.path().join("layers").join("1".repeat(64));
    fs::create_dir_all(torn.join("diff")).unwrap();
    fs::write(torn.join("size"), "").unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    assert_eq!(parts(place.path()), (1, 1, 0));
    assert_eq!(store.resolve("app").unwrap(), image);
}

#[test]
fn a_layer_that_is_missing_is_named_and_can_be_put_back() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path().join("images");
    let store = ImageStore::open(&root).unwrap();
    let below = import(&store, "a", Some("app"));
    let directory = place.path().join("container");
    let commit = |store: &ImageStore| {
        store.commit(Commit {
            image: &below.id,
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
    let upper = store.container_layers(&below.id, &directory).unwrap().upper;
    fs::write(upper.join("new"), "b").unwrap();
    let above = commit(&store).unwrap();
    let lost = root.join("layers").join(&below.layers[0]["sha256:".len()..]);
    let (aside, files) = (place.path().join("aside"), lost.join("diff"));
    fs::rename(&lost, &aside).unwrap();
    let check = |store: &ImageStore| {
        for id in [&below.id, &above.id] {
            let error = store.container_layers(id, &directory).unwrap_err();
            assert_eq!(error.kind(), ImageErrorKind::Internal);
            assert!(
                matches!(&error, ImageError::LayerMissing { image, layer, path, .. }
                    if image == id && *layer == below.layers[0] && *path == files),
                "{error}"
            );
        }
        assert!(matches!(commit(store), Err(ImageError::LayerMissing { .. })));
        assert!(store.differences(&below.id, &directory).is_err());
    };
    check(&store);
    // The next one keeps what is there: the names, and the other layer.
    let store = ImageStore::open(&root).unwrap();
    check(&store);
    fs::rename(&aside, &lost).unwrap();
    let store = ImageStore::open(&root).unwrap();
    let layers = store.container_layers("more", &directory).unwrap().lower;
    assert_eq!(fs::read_to_string(layers[1].join("new")).unwrap(), "b");
    assert_eq!(fs::read_to_string(layers[2].join("file")).unwrap(), "a");
    // The same files once more are as good, also for what is left of them.
    for all in [true, false] {
        fs::remove_dir_all(if all { &lost } else { &files }).unwrap();
        import(&store, "a", None);
        store.container_layers("more", &directory).unwrap();
    }
    fs::remove_dir_all(&lost).unwrap();
    store.remove("more", BY_FORCE, |_| None).unwrap();
    store.remove(&below.id, BY_FORCE, |_| None).unwrap();
}

#[test]
fn a_damaged_configuration_costs_its_image_only() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    let store = ImageStore::open(root).unwrap();
    let (damaged, whole) = (
        import(&store, "a", Some("app")),
        import(&store, "b", Some("other")),
    );
    drop(store);
    let config = root.join("configs").join(&damaged.id["sha256:".len()..]);
    let bytes = fs::read(&config).unwrap();
    fs::write(&config, [&bytes, &b" "[..]].concat()).unwrap();
    let store = ImageStore::open(root).unwrap();
    assert_eq!(store.resolve("app").unwrap_err().kind(), ImageErrorKind::NotFound);
    assert_eq!(store.list().unwrap(), [whole]);
    import(&store, "c", Some("new"));
    drop(store);
    // Put back, it has its layer and its name.
    fs::write(&config, bytes).unwrap();
    let store = ImageStore::open(root).unwrap();
    assert_eq!(store.resolve("app").unwrap(), damaged);
    store.container_layers("app", &root.join("container")).unwrap();
}

#[test]
fn damaged_names_can_be_deleted_and_cost_the_names() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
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
fn other_formats_are_named() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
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
fn what_an_image_was_made_of_goes_with_it() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let directory = place.path().join("container");
    let build = |below: &str, file: &str, name: Option<&str>| {
        let upper = store.container_layers(below, &directory).unwrap().upper;
        fs::write(upper.join(file), file).unwrap();
        let commit = Commit {
            image: below,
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
    let between = build(&base.id, "one", None);
    let last = build(&between.id, "two", Some("app"));
    let never = |_: &str| None;
    assert_eq!(
        store
            .remove(&between.id, BY_FORCE, never)
            .unwrap_err()
            .to_string(),
        format!(
            "conflict: unable to delete {} (cannot be forced) - image has dependent child images",
            &between.id["sha256:".len()..][..12]
        )
    );
    // Its name may go; then it is one of those that nobody calls.
    assert_eq!(
        store.remove("base", GENTLY, never).unwrap(),
        [untagged("base:latest")]
    );
    store.tag(&base.id, "base").unwrap();
    let removed = store.remove("app", GENTLY, never).unwrap();
    let deleted = |id: &str| Removed::Deleted(id.to_owned());
    assert_eq!(
        removed,
        [untagged("app:latest"), deleted(&last.id), deleted(&between.id)]
    );
    assert_eq!(store.list().unwrap().len(), 1);
    let above = build(&base.id, "three", None);
    let keep = Removal {
        keep_parents: true,
        ..GENTLY
    };
    store.remove("base", GENTLY, never).unwrap();
    assert_eq!(
        store.remove(&above.id, keep, never).unwrap(),
        [deleted(&above.id)]
    );
    assert_eq!(store.list().unwrap()[0].id, base.id);
}

#[test]
fn imports_at_the_same_time_do_not_meet() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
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
    let (_, layers, unfinished) = parts(place.path());
    assert_eq!((layers, unfinished), (2, 0));
}

#[test]
fn saved_images_are_no_root() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let mut archive = tar::Builder::new(Vec::new());
    let list = br#"[{"Config":"a.json","RepoTags":["a:b"],"Layers":["c/layer.tar"]}]"#;
    let mut header = tar::Header::new_gnu();
    header.set_size(u64::try_from(list.len()).unwrap());
    header.set_mode(0o644);
    archive
        .append_data(&mut header, "manifest.json", &list[..])
        .unwrap();
    let archive = archive.into_inner().unwrap();
    let refused = store
        .import(archive.as_slice(), None, &[], "")
        .unwrap_err()
        .to_string();
    assert!(refused.contains("docker export CONTAINER"), "{refused}");
    assert!(store.list().unwrap().is_empty());
}

/// What the first version of the format has left, written by an engine at commit c8a7093: an import and a commit that removes a
/// file, with names.
#[test]
fn a_directory_of_the_first_format_opens_whole() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format-1.tar.gz");
    let unpacked = std::process::Command::new("tar")
        .args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "-xzpf"])
        .arg(archive)
        .arg("-C")
        .arg(here.path())
        .status();
    assert!(unpacked.unwrap().success());
    let root = here.path().join("images");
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
            .container_layers("old:2", &here.path().join("container"))
            .unwrap()
            .lower;
        assert_eq!(fs::read_to_string(lower[1].join("etc/app/new")).unwrap(), "two\n");
        assert!(crate::merged::find(&lower, Path::new("etc/gone")).is_none());
        assert_eq!(
            fs::read_to_string(root.join("format")).unwrap(),
            "berth images 2\n"
        );
    }
    // Others get it too; a layer whose own archive was not kept has another name there, the same each time.
    let store = ImageStore::open(&root).unwrap();
    let save = || {
        let mut archive = Vec::new();
        store
            .saving(&["old".to_owned()])
            .unwrap()
            .write(&mut archive)
            .unwrap();
        archive
    };
    let saved = save();
    assert!(saved == save());
    let other = ImageStore::open(there.path()).unwrap();
    assert_eq!(other.load(saved.as_slice(), |_| ()).unwrap().len(), 2);
    let lower = other
        .container_layers("old:2", &there.path().join("container"))
        .unwrap()
        .lower;
    assert_eq!(
        fs::read_to_string(lower[2].join("etc/app/file")).unwrap(),
        "one\n"
    );
    assert!(crate::merged::find(&lower, Path::new("etc/gone")).is_none());
}

/// Counts how often it is asked.
#[derive(Debug, Default)]
struct Counting(AtomicUsize);

impl Pauses for Counting {
    fn pause(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn unpacking_may_pause_before_every_file() {
    const FILES: usize = 100;
    let place = tempfile::tempdir().unwrap();
    let counting = Arc::new(Counting::default());
    let pauses: Arc<dyn Pauses> = Arc::<Counting>::clone(&counting);
    let store = ImageStore::open(place.path()).unwrap().with_pauses(pauses);
    let mut tar = Tar::default();
    for number in 0..FILES {
        tar = tar.file(&number.to_string(), "");
    }
    let root = store.temporary();
    store.unpack_plain_layer(tar.finish().as_slice(), &root).unwrap();
    assert!(counting.0.load(Ordering::Relaxed) >= FILES);
}

#[test]
fn an_image_tells_when_it_got_a_name() {
    let place = tempfile::tempdir().unwrap();
    let store = ImageStore::open(place.path()).unwrap();
    let image = import(&store, "content", None);
    assert_eq!(store.named_at(&image.id).unwrap(), None);
    let old = SystemTime::UNIX_EPOCH;
    let file = fs::File::open(store.config_path(&image.id)).unwrap();
    file.set_modified(old).unwrap();
    store.tag(&image.id, "app").unwrap();
    let first = store.named_at("app").unwrap();
    assert!(first.unwrap() > old);
    store.tag("app", "other").unwrap();
    assert_eq!(store.named_at("app").unwrap(), first);
    assert!(store.named_at("other").unwrap() > first && store.named_at(&image.id).unwrap() > first);
}
