//! Work beside the log: it loses nothing, whether it rests or hurries.

use super::*;
use crate::disk::aside::{Aside, HeldFiles};
use crate::disk::files;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

const LARGE: u64 = 5 << 20;

fn large_file(path: &Path) -> fs::File {
    let file = files::create(path).unwrap();
    files::write_zeros(&file, path, 0, LARGE).unwrap();
    file
}

#[test]
fn a_segment_has_all_its_room_and_only_zeros_also_in_a_hurry() {
    for is_awaited in [false, true] {
        let (scratch, aside) = (Scratch::new(), Aside::new(Arc::default()));
        let path = scratch.0.join("segment");
        let file = files::create(&path).unwrap();
        aside.set_awaited(is_awaited);
        aside.write_zeros(&file, &path, 0, LARGE).unwrap();
        let bytes = fs::read(&path).unwrap();
        assert!(bytes.len() as u64 == LARGE && berth_replica::wal::is_blank(&bytes));
        assert!(file.metadata().unwrap().blocks() * 512 >= LARGE, "it has holes");
    }
}

#[test]
fn a_log_that_outruns_the_zeros_comes_back_whole() {
    let scratch = Scratch::new();
    let options = Options {
        segment_bytes: 4 << 20,
        ..small()
    };
    let open = || Disk::open_with(&scratch.data(), &NewMember::default(), options.clone()).unwrap();
    let written: Vec<Entry> = (1..=12)
        .map(|at| entry(at.into(), 1, &vec![at; 1 << 20]))
        .collect();
    for part in written.chunks(7) {
        let mut disk = open().disk;
        part.iter().for_each(|one| persist(&mut disk, vec![one.clone()]));
    }
    assert!(open().recovered.entries == written);
}

#[test]
fn removed_files_shrink_but_a_copy_by_hard_links_stays_whole() {
    let scratch = Scratch::new();
    let (dir, copy) = (scratch.0.join("old"), scratch.0.join("copy"));
    fs::create_dir(&dir).unwrap();
    let [single, linked] = ["single", "linked"].map(|name| large_file(&dir.join(name)));
    fs::hard_link(dir.join("linked"), copy).unwrap();
    let held = HeldFiles::at(&dir);
    fs::remove_dir_all(&dir).unwrap();
    Aside::new(Arc::default()).free(held);
    let lengths = [single, linked].map(|file| file.metadata().unwrap().len());
    assert_eq!(lengths, [1 << 20, LARGE]);
}
