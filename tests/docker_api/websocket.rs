//! Attaching to a container over a WebSocket, as a browser console does.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::TestBench;

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(60);

fn open_websocket(bench: &TestBench, origin: &str) -> (UnixStream, String) {
    let mut stream = UnixStream::connect(bench.engine.socket()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // `Sec-WebSocket-Key` and the expected `Sec-WebSocket-Accept` are the example values from RFC 6455.
    let request = format!(
        "GET /v1.41/containers/box/attach/ws?stream=1&stdin=1&stdout=1&stderr=1 HTTP/1.1\r\nHost: engine\r\n\
         Origin: {origin}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut headers = Vec::new();
    while !headers.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        assert_eq!(
            stream.read(&mut byte).unwrap(),
            1,
            "{}",
            String::from_utf8_lossy(&headers)
        );
        headers.push(byte[0]);
    }
    (stream, String::from_utf8(headers).unwrap().to_lowercase())
}

/// Reads short WebSocket frames until their text contains `expected`.
fn read_until(stream: &mut UnixStream, expected: &str) {
    const FINAL_BINARY_FRAME: u8 = 0x82;
    let mut text = String::new();
    while !text.contains(expected) {
        let mut header = [0; 2];
        stream.read_exact(&mut header).unwrap();
        assert_eq!(header[0], FINAL_BINARY_FRAME);
        let mut bytes = vec![0; usize::from(header[1])];
        stream.read_exact(&mut bytes).unwrap();
        text += &String::from_utf8_lossy(&bytes);
    }
}

#[test]
fn websocket_attach_works_and_checks_origin() {
    let bench = TestBench::new();
    for flags in ["-dit", "-di"] {
        bench.docker.ok(&["run", flags, "--name", "box", "app", "sh"]);
        let (mut stream, headers) = open_websocket(&bench, "http://engine");
        assert!(headers.starts_with("http/1.1 101 "), "{headers}");
        assert!(
            headers.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo="),
            "{headers}"
        );
        let input = b"echo a$((1+1))b\n";
        let (mask, length) = ([1, 2, 3, 4], u8::try_from(input.len()).unwrap());
        let mut message = vec![0x82, 0x80 | length];
        message.extend(mask);
        message.extend(input.iter().zip(mask.iter().cycle()).map(|(byte, key)| byte ^ key));
        stream.write_all(&message).unwrap();
        read_until(&mut stream, "a2b");
        drop(stream);
        let (_, headers) = open_websocket(&bench, "http://elsewhere");
        assert!(headers.starts_with("http/1.1 400 "), "{headers}");
        bench.docker.ok(&["rm", "-f", "box"]);
    }
    bench.finish();
}
