//! Clients that stop in the middle of an archive: everybody else is served, and what they hold is let go.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use berth_harness::{request_unix, until};

use crate::TestBench;
use crate::kills::Api;

/// Uploads and downloads that stand still, each; together more than there are threads for what may block.
const STALLED_TRANSFERS: usize = 300;

/// Longest wait for what a busy machine does.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Of these a download cannot fit into the buffers on the way.
const LARGE_FILE_BYTES: usize = 16 * 1024 * 1024;

/// A connection with a request on it that is not complete, or whose answer nobody reads.
fn start_request(bench: &TestBench, request_line: &str) -> UnixStream {
    let mut connection = UnixStream::connect(bench.engine.socket()).unwrap();
    write!(connection, "{request_line} HTTP/1.1\r\nHost: test\r\n").unwrap();
    connection
}

fn send_chunk(connection: &mut UnixStream, bytes: &[u8]) {
    write!(connection, "{:x}\r\n", bytes.len()).unwrap();
    connection.write_all(bytes).unwrap();
    connection.write_all(b"\r\n").unwrap();
}

/// An upload to a container that has begun.
fn start_upload(bench: &TestBench, name: &str, first_chunk: &[u8]) -> UnixStream {
    let mut connection = start_request(bench, &format!("PUT /containers/{name}/archive?path=/tmp"));
    connection
        .write_all(b"Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n")
        .unwrap();
    send_chunk(&mut connection, first_chunk);
    connection
}

/// One file of an archive, as POSIX writes it.
fn tar_entry(name: &str, content: &[u8]) -> Vec<u8> {
    let mut blocks = vec![0; 1024];
    let size = format!("{:011o}", content.len());
    for (offset, text) in [
        (0, name),
        (100, "0000644"),
        (108, "0000000"),
        (116, "0000000"),
        (124, &size),
        (136, "00000000000"),
        // As long as the sum is not known its place counts as blanks.
        (148, "        "),
        (156, "0"),
        (257, "ustar\x0000"),
    ] {
        blocks[offset..offset + text.len()].copy_from_slice(text.as_bytes());
    }
    let sum: u32 = blocks.iter().map(|byte| u32::from(*byte)).sum();
    blocks[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    blocks[512..512 + content.len()].copy_from_slice(content);
    blocks
}

#[test]
fn stalled_archive_transfers_do_not_starve_other_clients() {
    if crate::skip_on_reference("the bounds are Berth's own") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    let big = bench.scratch.join("big");
    std::fs::write(&big, vec![7; LARGE_FILE_BYTES]).unwrap();
    docker.ok(&["cp", &big.to_string_lossy(), "box:/big"]);
    let mut stalled = Vec::new();
    for _ in 0..STALLED_TRANSFERS {
        stalled.push(start_upload(&bench, "box", &tar_entry("a", b"b")[..512]));
        let mut download = start_request(&bench, "GET /containers/box/archive?path=/big");
        download.write_all(b"\r\n").unwrap();
        stalled.push(download);
        let mut import = start_request(&bench, "POST /images/create?fromSrc=-&repo=slow");
        import
            .write_all(b"Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n")
            .unwrap();
        stalled.push(import);
    }
    // All of what needs a thread that may block: a start, an exec, an image's name, a removal.
    assert_eq!(docker.ok(&["run", "--rm", "app", "echo", "served"]), "served");
    assert_eq!(docker.ok(&["exec", "box", "echo", "served"]), "served");
    docker.ok(&["tag", "app", "other"]);
    docker.ok(&["rmi", "other"]);
    docker.ok(&["diff", "box"]);
    // When they have gone there is room for archives again.
    drop(stalled);
    let copied = bench.scratch.join("copied");
    docker.ok(&["cp", "box:/big", &copied.to_string_lossy()]);
    assert_eq!(std::fs::metadata(&copied).unwrap().len(), LARGE_FILE_BYTES as u64);
    docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn start_waits_for_upload_into_the_container() {
    if crate::skip_on_reference("the files are looked for where Berth keeps them") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let id = docker.ok(&["create", "--name", "box", "app", "sleep", "1000"]);
    let mut copy = start_upload(&bench, "box", &tar_entry("first", b"1"));
    let upper = bench.data_dir().join("containers").join(id).join("upper/tmp");
    until("the first file to be there", TIMEOUT, || {
        upper.join("first").exists().then_some(())
    });
    let api = Api::new(&bench);
    std::thread::scope(|scope| {
        let start = scope.spawn(|| api.expect_status("POST", "/containers/box/start", "", 204));
        // Long enough for three others: whoever does not wait has started by then.
        for _ in 0..3 {
            docker.ok(&["run", "--rm", "app", "true"]);
        }
        assert!(!start.is_finished(), "it runs on layers that are mounted twice");
        // Somebody else who looks meanwhile waits for nobody but the start.
        send_chunk(&mut copy, &[tar_entry("second", b"2"), vec![0; 1024]].concat());
        copy.write_all(b"0\r\n\r\n").unwrap();
        let mut response = [0; 15];
        copy.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"HTTP/1.1 200 OK");
        start.join().unwrap();
    });
    assert_eq!(
        docker.ok(&["exec", "box", "cat", "/tmp/first", "/tmp/second"]),
        "12"
    );
    // A copy out of the run that has ended shares its layers with nobody either.
    docker.ok(&["rm", "-f", "box"]);
    let gone = request_unix(
        &bench.engine.socket(),
        "HEAD",
        "/containers/box/archive?path=/",
        &[],
        b"",
    );
    assert_eq!(gone.unwrap().status, 404);
    bench.finish();
}
