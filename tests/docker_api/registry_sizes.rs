//! Very large layers are pulled intact, and the engine's memory use does not grow with their size.
#![allow(clippy::print_stdout, reason = "time and memory per layer belong in the test log")]

use std::fs::File;
use std::io::{BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use berth_harness::{Registry, run, short_or_full};

use crate::registry_formats::OciLayout;
use crate::{TestBench, skip_on_reference};

/// Timeout for a pull, which may write a million files.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Maximum growth of the engine's memory use while it pulls two layers at once, in KiB. It has reached 8.2 MiB
/// with an optimized build and a layer of 5 GiB, and also counts the program's pages that the kernel had dropped.
const MAX_MEMORY_GROWTH_KIB: u64 = 12 << 10;

/// Builds a tar header for a regular file.
fn tar_header(name: &str, size: u64) -> [u8; 512] {
    let mut head = [0; 512];
    let mut put = |offset: usize, text: &str| head[offset..offset + text.len()].copy_from_slice(text.as_bytes());
    put(0, name);
    put(100, "0000644");
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{size:011o}"));
    put(136, "00000000000");
    put(148, "        0");
    put(257, "ustar");
    put(263, "00");
    let sum: u64 = head.iter().map(|byte| u64::from(*byte)).sum();
    head[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
    head[154] = 0;
    head
}

/// Writes a tar archive of many small files, 1000 per directory. Most are empty, because some disks are slow
/// to free blocks.
fn write_many_files_tar(archive: &Path, count: usize) {
    let mut archive = BufWriter::new(File::create(archive).unwrap());
    let mut content = [0; 512];
    content[0] = b'x';
    for number in 0..count {
        let name = format!("large/{}/{number}", number / 1000);
        let is_empty = number % 100 > 0;
        archive.write_all(&tar_header(&name, u64::from(!is_empty))).unwrap();
        if !is_empty {
            archive.write_all(&content).unwrap();
        }
    }
    archive.write_all(&[0; 1024]).unwrap();
    archive.flush().unwrap();
}

/// Writes a sparse tar archive with one large file of zeros.
fn write_large_file_tar(archive: &Path, mebibytes: usize) {
    let size = (mebibytes as u64) << 20;
    let mut archive = File::create(archive).unwrap();
    archive.write_all(&tar_header("large/zeros", size)).unwrap();
    let end = archive.seek(SeekFrom::Current(size.cast_signed())).unwrap();
    archive.set_len(end + 1024).unwrap();
}

/// Reads a memory field from the engine's `/proc/PID/status`, in KiB.
fn memory_kib(bench: &TestBench, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", bench.engine.id())).unwrap();
    let found = status.lines().find_map(|text| text.strip_prefix(field)).unwrap();
    found.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Pulls an image and returns how far the engine's peak RSS rose, in KiB.
fn pull_and_measure_memory(bench: &TestBench, name: &str) -> u64 {
    // Reset the peak RSS (`VmHWM`).
    std::fs::write(format!("/proc/{}/clear_refs", bench.engine.id()), "5").unwrap();
    let (before, started) = (memory_kib(bench, "VmRSS"), Instant::now());
    run(&mut bench.docker.command(&["pull", "-q", name]), TIMEOUT).ok();
    let growth = memory_kib(bench, "VmHWM").saturating_sub(before);
    println!("{name}: {:.1} s, {growth} KiB", started.elapsed().as_secs_f64());
    growth
}

/// Pushes and pulls an image with `archive` as its second layer, then runs `script` in it. Returns the
/// script's output and the engine's memory growth.
fn push_pull_and_run(
    bench: &TestBench,
    registry: &Registry,
    (kind, archive): (&str, &Path),
    script: &str,
) -> (String, u64) {
    let layout = OciLayout::new(bench, kind);
    layout.add_layer(&bench.scratch.join("rootfs.tar"));
    layout.add_layer(archive);
    std::fs::remove_file(archive).unwrap();
    let name = format!("{}/{kind}:1", registry.address());
    layout.push(&name);
    let growth = pull_and_measure_memory(bench, &name);
    let mut command = bench.docker.command(&["run", "--rm", &name, "sh", "-c", script]);
    let found = run(&mut command, TIMEOUT).ok().to_owned();
    run(&mut bench.docker.command(&["rmi", &name]), TIMEOUT).ok();
    (found, growth)
}

#[test]
fn large_layers_are_pulled_intact_in_constant_memory() {
    if skip_on_reference("it is about the memory of Berth's engine") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let archive = bench.scratch.join("large.tar");
    let (files, mebibytes) = (short_or_full(20_000, 1_000_000), short_or_full(100, 5 << 10));
    let count = "find /large -type f | wc -l";
    // Warm-up pull, so that one-time allocations are not counted.
    write_many_files_tar(&archive, 1000);
    push_pull_and_run(&bench, &registry, ("small", &archive), count);
    write_many_files_tar(&archive, files);
    let (found, growth) = push_pull_and_run(&bench, &registry, ("many", &archive), count);
    assert_eq!(found, files.to_string());
    assert!(growth < MAX_MEMORY_GROWTH_KIB, "{growth} KiB more for many files");
    write_large_file_tar(&archive, mebibytes);
    let (found, growth) = push_pull_and_run(&bench, &registry, ("long", &archive), "stat -c %s /large/zeros");
    assert_eq!(found, (mebibytes << 20).to_string());
    assert!(growth < MAX_MEMORY_GROWTH_KIB, "{growth} KiB more for a long file");
    drop(registry);
    bench.finish();
}
