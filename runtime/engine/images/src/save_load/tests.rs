//! Round-trip tests for image save and load.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use berth_wire::docker::ImageConfig;
use serde_json::{Value, json};

use super::*;
use crate::diff::CommitOptions;
use crate::unpack::tests::RawTarBuilder;

fn save_to_bytes(store: &ImageStore, references: &[&str]) -> Vec<u8> {
    let references: Vec<String> = references.iter().map(|name| (*name).to_owned()).collect();
    let mut archive = Vec::new();
    store.prepare_save(&references).unwrap().write(&mut archive).unwrap();
    archive
}

/// Returns an archive's files by name.
fn archive_files(archive: &[u8]) -> BTreeMap<String, Vec<u8>> {
    let mut archive = tar::Archive::new(archive);
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (entry.path().unwrap().display().to_string(), bytes)
    });
    entries.collect()
}

/// Builds a pre-OCI `docker save` archive with uncompressed layers.
fn docker_save_archive(layers: &[Vec<u8>], name: &str) -> Vec<u8> {
    let config = serde_json::to_vec(&json!({
        "architecture": "amd64", "os": "linux", "config": null, "created": null,
        "rootfs": {"type": "layers", "diff_ids": layers.iter().map(|layer| berth_archive::digest::sha256(layer)).collect::<Vec<_>>()},
        "history": [{"created_by": "/bin/sh -c #(nop) ADD x", "created": "2026-01-02T03:04:05Z"}, {"created_by": "ENV A=1", "empty_layer": true}],
    }))
    .unwrap();
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, bytes).unwrap();
    };
    let paths: Vec<String> = (0..layers.len())
        .map(|number| format!("layer{number}/layer.tar"))
        .collect();
    for (path, layer) in paths.iter().zip(layers) {
        add(path, layer);
    }
    add("config.json", &config);
    add(
        "manifest.json",
        &serde_json::to_vec(&json!([{"Config": "config.json", "RepoTags": [name], "Layers": paths}])).unwrap(),
    );
    archive.into_inner().unwrap()
}

#[test]
#[ignore = "needs root"]
fn save_and_load_round_trip() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = ImageStore::open(source_dir.path()).unwrap();
    let archive = RawTarBuilder::default().file("a/file", "one").finish();
    let base = store.import(archive.as_slice(), Some("base:1"), &[], "").unwrap();
    let directory = source_dir.path().join("container");
    let upper = store.container_layers("base:1", &directory).unwrap().upper;
    fs::write(upper.join("new"), "two").unwrap();
    rustix::fs::mknodat(
        rustix::fs::CWD,
        upper.join("gone"),
        rustix::fs::FileType::CharacterDevice,
        rustix::fs::Mode::empty(),
        0,
    )
    .unwrap();
    let committed = store.commit(CommitOptions {
        image: &base.id,
        container_dir: &directory,
        ids: None,
        reference: Some("localhost:5000/app"),
        config: ImageConfig::default(),
        changes: &["ENV A=1".to_owned()],
        comment: "",
        author: "",
        created_by: "",
    });
    let committed = committed.unwrap();
    let saved = save_to_bytes(&store, &["base", "localhost:5000/app:latest"]);
    assert!(
        saved == save_to_bytes(&store, &["base", "localhost:5000/app:latest"]),
        "save must be deterministic"
    );
    let found = archive_files(&saved);
    let listed: Value = serde_json::from_slice(&found["manifest.json"]).unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 2);
    let index: Index = serde_json::from_slice(&found["index.json"]).unwrap();
    for manifest in &index.manifests {
        assert_eq!(
            berth_archive::digest::sha256(&found[&blob_name(&manifest.digest)]),
            manifest.digest
        );
    }
    let other = ImageStore::open(target_dir.path()).unwrap();
    let mut reported = Vec::new();
    let loaded = other
        .load(saved.as_slice(), |layer| reported.push(layer.diff_id.to_owned()))
        .unwrap();
    assert_eq!(reported.len(), 2, "each layer is loaded once");
    assert_eq!(loaded.len(), 2);
    assert_eq!(other.resolve("localhost:5000/app").unwrap(), committed);
    assert_eq!(other.resolve("base:1").unwrap(), base);
    assert!(
        save_to_bytes(&other, &["base:1", "localhost:5000/app"]) == saved,
        "saving loaded images must reproduce the archive"
    );
    let lower = other
        .container_layers("localhost:5000/app", &target_dir.path().join("container"))
        .unwrap()
        .lower;
    assert_eq!(fs::read_to_string(lower[1].join("new")).unwrap(), "two");
    assert_eq!(lower[1].join("gone").symlink_metadata().unwrap().rdev(), 0);
    // Loading the archive again unpacks no layers.
    let again = other.load(saved.as_slice(), |layer| panic!("{layer:?} already exists"));
    assert_eq!(again.unwrap().len(), 2);
    assert_eq!(fs::read_dir(target_dir.path().join("tmp")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root"]
fn local_layers_are_compressed_only_for_push() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = ImageStore::open(source_dir.path()).unwrap();
    let text = "the same again ".repeat(10_000);
    let archive = RawTarBuilder::default().file("a/file", &text).finish();
    let image = store.import(archive.as_slice(), Some("app"), &[], "").unwrap();
    let saved = save_to_bytes(&store, &["app"]);
    // The layer is saved uncompressed, under its diff ID.
    assert!(archive_files(&saved)[&blob_name(&image.layers[0])].len() > text.len());
    let other = ImageStore::open(target_dir.path()).unwrap();
    other.load(saved.as_slice(), |_| ()).unwrap();
    for temp_dir in [&source_dir, &target_dir] {
        let layer = temp_dir.path().join("layers").join(digest_hex(&image.layers[0]));
        assert!(
            !layer.join("archive").exists(),
            "a reproducible archive must not be stored"
        );
    }
    let pushed = store.prepare_push("app").unwrap();
    assert!(pushed.layers[0].archive.size < 10_000);
    assert_eq!(pushed.manifest, other.prepare_push("app").unwrap().manifest);
    // After the push, save reuses the compressed archive instead of reading the layer's files.
    assert!(save_to_bytes(&store, &["app"]).len() < 20_000);
}

#[test]
#[ignore = "needs root"]
fn implicit_directories_keep_lower_layer_metadata() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let mut below = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(0o1777);
    header.set_uid(7);
    header.set_size(0);
    below.append_data(&mut header, "tmp/", &b""[..]).unwrap();
    let layers = [
        below.into_inner().unwrap(),
        RawTarBuilder::default().file("tmp/new/file", "x").finish(),
    ];
    let loaded = store
        .load(docker_save_archive(&layers, "app:old").as_slice(), |_| ())
        .unwrap();
    assert_eq!(loaded[0].names[0].familiar_string(), "app:old");
    let lower = store
        .container_layers("app:old", &temp_dir.path().join("container"))
        .unwrap()
        .lower;
    let found = |path: &str| {
        let found = lower[1].join(path).metadata().unwrap();
        (found.permissions().mode() & 0o7777, found.uid())
    };
    assert_eq!(found("tmp"), (0o1777, 7));
    assert_eq!(found("tmp/new"), (0o755, 0));
    let history = store.history("app:old").unwrap();
    let layers: Vec<bool> = history.iter().map(|(step, _)| step.layer.is_some()).collect();
    assert_eq!(layers, [true, false]);
    assert_eq!(history[0].0.created_by, "/bin/sh -c #(nop) ADD x");
}

/// BuildKit repeats a layer when two instructions give identical output, but overlayfs rejects duplicate
/// lower directories.
#[test]
#[ignore = "needs root"]
fn duplicate_layer_is_mounted_at_its_topmost_position() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = ImageStore::open(source_dir.path()).unwrap();
    let base = RawTarBuilder::default().file("etc/gone", "base").finish();
    let twice = RawTarBuilder::default()
        .file("etc/word", "twice")
        .file("etc/.wh.gone", "")
        .finish();
    let between = RawTarBuilder::default()
        .file("etc/word", "between")
        .file("etc/gone", "back")
        .file("kept", "")
        .finish();
    let archive = docker_save_archive(&[base, twice.clone(), between, twice], "app");
    store.load(archive.as_slice(), |_| ()).unwrap();
    let saved = save_to_bytes(&store, &["app"]);
    let other = ImageStore::open(target_dir.path()).unwrap();
    other.load(saved.as_slice(), |_| ()).unwrap();
    for (store, temp_dir) in [(&store, &source_dir), (&other, &target_dir)] {
        let image = store.resolve("app").unwrap();
        assert_eq!(image.layers.len(), 4, "the image must keep all its layers");
        assert_eq!(image.layers[1], image.layers[3]);
        let directory = temp_dir.path().join("container");
        let lower = store.container_layers("app", &directory).unwrap().lower;
        assert_eq!(lower.iter().collect::<BTreeSet<_>>().len(), lower.len());
        assert_eq!(lower.len(), 4, "including the init layer");
        assert_eq!(fs::read_to_string(lower[1].join("etc/word")).unwrap(), "twice");
        let exists = |path: &str| crate::merged::lookup_in_layers(&lower, Path::new(path)).is_some();
        assert!(exists("etc/word") && exists("kept") && !exists("etc/gone"));
    }
}

#[test]
#[ignore = "needs root"]
fn invalid_archive_leaves_no_files_behind() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let layer = RawTarBuilder::default().file("f", "x").finish();
    let whole = docker_save_archive(std::slice::from_ref(&layer), "app");
    let other = docker_save_archive(&[RawTarBuilder::default().file("f", "y").finish()], "app");
    // Combine one image's config with the other image's layer.
    let mut mixed = tar::Builder::new(Vec::new());
    for (name, bytes) in archive_files(&whole) {
        let bytes = if name == "config.json" {
            archive_files(&other)["config.json"].clone()
        } else {
            bytes
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        mixed.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    let hostile = RawTarBuilder::default().file("../../f", "x").finish();
    let cases = [
        (whole[..whole.len() / 3].to_vec(), "truncated entry"),
        (mixed.into_inner().unwrap(), "digest mismatch"),
        (layer, "berth import"),
        (docker_save_archive(&[hostile], "app"), "escapes the layer"),
        (docker_save_archive(&[], "App"), "must be lowercase"),
    ];
    for (archive, wanted) in cases {
        let error = store.load(archive.as_slice(), |_| ()).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
        for directory in ["configs", "layers", "tmp"] {
            assert_eq!(
                fs::read_dir(temp_dir.path().join(directory)).unwrap().count(),
                0,
                "{error}: {directory}"
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn aborted_pull_keeps_downloads_for_reuse() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let layers = ["x", "y"].map(|text| RawTarBuilder::default().file("f", text).finish());
    let config = archive_files(&docker_save_archive(&layers, "app"))
        .remove("config.json")
        .unwrap();
    let expected = store.start_ingest(config, None).unwrap();
    // Simulate a pull that is aborted after downloading only the first layer.
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(&layers[0]).unwrap();
    let packed = packed.finish().unwrap();
    let partial = store
        .partial_download_path(&berth_archive::digest::sha256(&packed))
        .unwrap();
    fs::write(&partial, &packed).unwrap();
    let layer = &expected.layers()[0];
    let file = File::open(&partial).unwrap();
    store.ingest_layer(layer, file, &partial).unwrap();
    assert!(!partial.exists() && !store.needs_layer(layer));
    // Aborting must keep the layer while `expected` is alive, which stands for another pull of the same image.
    store.abort_pull();
    assert!(!store.needs_layer(layer));
    let layer = layer.clone();
    drop(expected);
    store.abort_pull();
    assert!(store.needs_layer(&layer));
    assert!(fs::read(&partial).unwrap() == packed);
    assert_eq!(fs::read_dir(temp_dir.path().join("layers")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root"]
fn last_duplicate_entry_wins() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let image = docker_save_archive(&[RawTarBuilder::default().file("f", "x").finish()], "app");
    let mut twice = tar::Builder::new(Vec::new());
    let found = archive_files(&image);
    let no_config = ("config.json".to_owned(), b"{}".to_vec());
    for (name, bytes) in std::iter::once(no_config).chain(found) {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        twice.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    let loaded = store.load(twice.into_inner().unwrap().as_slice(), |_| ()).unwrap();
    assert_eq!(loaded[0].image.names, ["app:latest"]);
}

#[test]
fn entry_names_cannot_escape_the_archive() {
    assert_eq!(normalize_entry_name(b"./a//b/../c", ""), "a/c");
    assert_eq!(normalize_entry_name(b"../other/layer.tar", "one"), "other/layer.tar");
    assert_eq!(normalize_entry_name(b"../../../etc/passwd", "one"), "etc/passwd");
    assert!(Path::new("/etc/passwd").exists());
}

/// Builds an archive in the format of Docker before 1.10. Each layer is `(id, parent, tar)`.
fn legacy_archive(layers: &[(&str, &str, Vec<u8>)], names: Option<&Value>) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, bytes).unwrap();
    };
    for (id, parent, layer) in layers {
        let metadata = json!({
            "id": id, "parent": parent, "created": "2014-01-02T03:04:05Z", "Size": 3, "docker_version": "1.6.0",
            "container_config": {"Cmd": ["/bin/sh", "-c", format!("#(nop) {id}")]},
            "config": {"Cmd": ["cat", id], "Env": null}, "architecture": "amd64", "os": "linux",
        });
        add(&format!("{id}/VERSION"), b"1.0");
        add(&format!("{id}/json"), &serde_json::to_vec(&metadata).unwrap());
        add(&format!("{id}/layer.tar"), layer);
    }
    if let Some(names) = names {
        add("repositories", &serde_json::to_vec(names).unwrap());
    }
    archive.into_inner().unwrap()
}

#[test]
#[ignore = "needs root"]
fn loads_legacy_docker_archives() {
    let layer = |name: &str| RawTarBuilder::default().file(name, "x").finish();
    let layers = [
        ("aa", "", layer("low")),
        ("bb", "aa", layer("high")),
        ("cc", "aa", layer("other")),
    ];
    let temp_dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(temp_dir.path()).unwrap();
    let names = json!({"reg.example.org/app": {"1": "bb", "old": "aa"}});
    let loaded = store
        .load(legacy_archive(&layers, Some(&names)).as_slice(), |_| ())
        .unwrap();
    let shown = |loaded: &LoadedImage| {
        let names: Vec<String> = loaded.names.iter().map(Reference::familiar_string).collect();
        (names, loaded.image.config.cmd.clone().unwrap().0)
    };
    let strings = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>();
    assert_eq!(
        loaded.iter().map(shown).collect::<Vec<_>>(),
        [
            (strings(&["reg.example.org/app:old"]), strings(&["cat", "aa"])),
            (strings(&["reg.example.org/app:1"]), strings(&["cat", "bb"])),
            (Vec::new(), strings(&["cat", "cc"])),
        ]
    );
    let image = &loaded[1].image;
    let digests = [&layers[0].2, &layers[1].2].map(|layer| berth_archive::digest::sha256(layer));
    assert_eq!(image.layers, digests);
    let steps = store.history(&image.id).unwrap();
    let steps: Vec<&str> = steps.iter().map(|(step, _)| step.created_by.as_str()).collect();
    assert_eq!(steps, ["/bin/sh -c #(nop) aa", "/bin/sh -c #(nop) bb"]);

    // Without a `repositories` file, only images with no children are loaded.
    let unnamed = store
        .load(legacy_archive(&layers[..2], None).as_slice(), |_| ())
        .unwrap();
    assert_eq!((unnamed.len(), &unnamed[0].image.id), (1, &image.id));
    let circle = [("aa", "bb", layer("low")), ("bb", "aa", layer("high"))];
    for (layers, names, reason) in [
        (&layers[1..], None, "aa/json is missing"),
        (&layers[..], Some(json!({"app": {"1": "dd"}})), "dd/json is missing"),
        (&circle[..], Some(json!({"app": {"1": "aa"}})), "more than 127 layers"),
    ] {
        let refused = store.load(legacy_archive(layers, names.as_ref()).as_slice(), |_| ());
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(reason), "{refused}");
    }
}
