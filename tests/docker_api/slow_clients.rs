//! Clients that stall during an archive transfer: other clients are still served, and the stalled clients'
//! resources are released.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use berth_harness::{request_unix, until};

use crate::TestBench;
use crate::kills::RawApiClient;

/// Number of stalled archive transfers in each direction. Together they outnumber the threads in the engine's
/// blocking pool.
const STALLED_TRANSFERS: usize = 300;

/// Timeout for waits, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// File size too large for a download to fit in the socket and pipe buffers.
const LARGE_FILE_BYTES: usize = 16 * 1024 * 1024;

/// Opens a connection and sends only the request line and `Host` header, so that the caller can stall it.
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

/// Starts a chunked archive upload to a container and leaves it open.
fn start_upload(bench: &TestBench, name: &str, first_chunk: &[u8]) -> UnixStream {
    let mut connection = start_request(bench, &format!("PUT /containers/{name}/archive?path=/tmp"));
    connection
        .write_all(b"Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n")
        .unwrap();
    send_chunk(&mut connection, first_chunk);
    connection
}

/// Builds a POSIX ustar entry for one file.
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
        // The checksum field counts as spaces while the checksum is computed.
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
    if crate::skip_on_reference("the limits are specific to Berth") {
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
    // Operations that need the blocking thread pool still work: start, exec, tag and remove.
    assert_eq!(docker.ok(&["run", "--rm", "app", "echo", "served"]), "served");
    assert_eq!(docker.ok(&["exec", "box", "echo", "served"]), "served");
    docker.ok(&["tag", "app", "other"]);
    docker.ok(&["rmi", "other"]);
    docker.ok(&["diff", "box"]);
    // Archive transfers work again once the stalled clients disconnect.
    drop(stalled);
    let copied = bench.scratch.join("copied");
    docker.ok(&["cp", "box:/big", &copied.to_string_lossy()]);
    assert_eq!(std::fs::metadata(&copied).unwrap().len(), LARGE_FILE_BYTES as u64);
    docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn start_waits_for_upload_into_the_container() {
    if crate::skip_on_reference("reads Berth's data directory") {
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
    let api = RawApiClient::new(&bench);
    std::thread::scope(|scope| {
        let start = scope.spawn(|| api.expect_status("POST", "/containers/box/start", "", 204));
        // Let time pass by running three other containers. The start of `box` would finish meanwhile if it
        // were not waiting for the archive upload.
        for _ in 0..3 {
            docker.ok(&["run", "--rm", "app", "true"]);
        }
        assert!(
            !start.is_finished(),
            "the container started with its layers mounted twice"
        );
        // Finish the archive upload, which lets the pending container start proceed.
        send_chunk(&mut copy, &[tar_entry("second", b"2"), vec![0; 1024]].concat());
        copy.write_all(b"0\r\n\r\n").unwrap();
        let mut response = [0; 15];
        copy.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"HTTP/1.1 200 OK");
        start.join().unwrap();
    });
    assert_eq!(docker.ok(&["exec", "box", "cat", "/tmp/first", "/tmp/second"]), "12");
    // Once the container is removed, an archive request returns 404.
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
