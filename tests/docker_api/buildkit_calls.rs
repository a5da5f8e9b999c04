//! Unsupported BuildKit RPCs fail immediately with an error that names the method.

use std::process::Command;
use std::time::Duration;

use berth_harness::run;

use crate::{TestBench, skip_on_reference};

/// Client timeout. A rejected build takes only a moment.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A Node.js script that calls `ListenBuildHistory` as buildx does, using an independent HTTP/2 implementation.
const BUILD_HISTORY_SCRIPT: &str = r#"
const http = require('http'), http2 = require('http2');
const headers = { Connection: 'Upgrade', Upgrade: 'h2c' };
const asked = http.request({ socketPath: process.argv[1], method: 'POST', path: '/grpc', headers });
asked.on('upgrade', (answer, socket) => {
  const client = http2.connect('http://buildkit', { createConnection: () => socket });
  const call = client.request({ ':method': 'POST', ':path': '/moby.buildkit.v1.Control/ListenBuildHistory', 'content-type': 'application/grpc' });
  call.resume(); call.on('trailers', (headers) => { console.log(headers['grpc-status'], headers['grpc-message']); client.destroy(); process.exit(0); });
  call.end();
});
asked.end();
"#;

#[test]
fn unsupported_buildkit_rpc_is_named_in_error() {
    if skip_on_reference("dockerd builds") {
        return;
    }
    let bench = TestBench::new();
    let mut node = Command::new("node");
    let output = run(
        node.args(["-e", BUILD_HISTORY_SCRIPT]).arg(bench.engine.socket()),
        TIMEOUT,
    );
    assert_eq!(
        output.ok(),
        "12 /moby.buildkit.v1.Control/ListenBuildHistory is not supported by this engine"
    );
    bench.finish();
}

/// A Node.js script that submits a BuildKit LLB (low-level build) graph. LLB clients may abandon a build
/// without notifying the server.
const LLB_SOLVE_SCRIPT: &str = r#"
const http = require('http'), http2 = require('http2');
const field = (number, bytes) => Buffer.concat([Buffer.from([number << 3 | 2, bytes.length]), Buffer.from(bytes)]);
const asked = http.request({ socketPath: process.argv[1], method: 'POST', path: '/grpc', headers: { Connection: 'Upgrade', Upgrade: 'h2c' } });
asked.on('upgrade', async (answer, socket) => {
  const client = http2.connect('http://buildkit', { createConnection: () => socket });
  const ask = (method, message) => new Promise((done) => {
    const head = Buffer.alloc(5);
    head.writeUInt32BE(message.length, 1);
    const details = { 'content-type': 'application/grpc', te: 'trailers', 'buildkit-controlapi-buildid': 'one' };
    const call = client.request({ ':method': 'POST', ':path': `/moby.buildkit.v1.${method}`, ...details });
    const note = (headers) => headers['grpc-status'] && done(`${headers['grpc-status']} ${headers['grpc-message']}`);
    call.on('response', note); call.on('trailers', note); call.resume();
    call.end(Buffer.concat([head, message]));
  });
  const graph = field(1, field(3, field(1, 'docker-image://docker.io/library/app:latest')));
  const begun = ask('Control/Solve', Buffer.concat([field(1, 'one'), field(5, 'session')]));
  console.log(await ask('frontend.LLBBridge/Solve', field(1, graph)));
  console.log(await begun);
  console.log(await ask('Control/Solve', Buffer.concat([field(1, 'two'), field(2, graph), field(5, 'session')])));
  process.exit(0);
});
asked.end();
"#;

#[test]
fn llb_builds_are_rejected_immediately() {
    if skip_on_reference("dockerd builds") {
        return;
    }
    let bench = TestBench::new();
    let mut node = Command::new("node");
    let output = run(node.args(["-e", LLB_SOLVE_SCRIPT]).arg(bench.engine.socket()), TIMEOUT);
    let error = "12 a build by LLB is not supported by this engine: it builds Dockerfiles only";
    assert_eq!(output.ok(), [error; 3].join("\n"));
    bench.finish();
}
