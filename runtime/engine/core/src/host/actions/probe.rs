//! Runs health probes (exec, TCP, HTTP, gRPC or heartbeat file), each with a timeout.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_exec::AttachStreams;
use berth_futures::boxed;
use berth_probe::Request;
use bytes::BytesMut;
use futures_util::future::join_all;

use super::{Actions, send_to_event_loop};
use crate::host::attached::AttachedOutput;
use crate::model::clock;
use crate::model::container::Container;
use crate::model::error::Failure;
use crate::model::health::{MAX_PROBE_OUTPUT_BYTES, NO_EXIT_CODE, ProbeResult, format_duration, timeout_message};
use crate::model::inputs::{Input, PendingExec};

const SIGKILL: i32 = 9;

/// Exit code reported for a failed TCP, HTTP or file probe.
const FAILURE_EXIT_CODE: i64 = 1;

/// A probe that is due to run.
#[derive(Debug)]
pub(crate) enum DueProbe {
    /// A health probe that runs a command in the container.
    Run(Box<PendingExec>),
    /// A health probe that opens a TCP connection to this address.
    Connect(SocketAddr),
    /// A health probe that sends an HTTP GET to `path` at `address`.
    Get { address: SocketAddr, path: String },
    /// A health probe that asks gRPC's health service at `address`.
    Grpc { address: SocketAddr, service: String },
    /// Check that a file in the container was modified in the last `within` nanoseconds.
    HeartbeatFile {
        container: Arc<Container>,
        within: i64,
        path: String,
    },
    /// The probe cannot run, for this reason.
    Unavailable(String),
}

impl DueProbe {
    /// The exec ID, for an exec probe.
    fn exec_id(&self) -> Option<String> {
        match self {
            Self::Run(pending) => Some(pending.handle.exec.id.clone()),
            Self::Connect(_)
            | Self::Get { .. }
            | Self::Grpc { .. }
            | Self::HeartbeatFile { .. }
            | Self::Unavailable(_) => None,
        }
    }
}

/// Both `Ok` and `Err` have the probe's output.
async fn over_network(address: SocketAddr, request: Request<'_>) -> Result<String, String> {
    let outcome = berth_probe::probe(address, request).await;
    if outcome.is_healthy {
        Ok(outcome.output)
    } else {
        Err(outcome.output)
    }
}

impl Actions {
    /// Starts a timer that tells the event loop to run the container's next health probe (`ProbeDue`).
    pub(crate) fn schedule_health_probe(&self, id: &str, number: u64, nanos: i64) {
        let (inputs, id) = (self.shared.inputs.clone(), id.to_owned());
        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(duration_from_nanos(nanos)).await;
            send_to_event_loop(&inputs, Input::ProbeDue { id, number }).await;
        }));
    }

    /// Starts a timer that notifies the event loop (`DampingOver`) when a flapping container may return to
    /// service discovery.
    pub(crate) fn schedule_flap_damping_end(&self, id: &str, rest: Duration) {
        let (inputs, id) = (self.shared.inputs.clone(), id.to_owned());
        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(rest).await;
            send_to_event_loop(&inputs, Input::DampingOver { id }).await;
        }));
    }

    /// Runs a health check's probes concurrently, then sends `Probed` with the first failure, if any.
    pub(crate) fn probe(&self, id: &str, number: u64, timeout: i64, due: Vec<DueProbe>) {
        let (actions, id) = (self.clone(), id.to_owned());
        self.shared.runtime.spawn(boxed(async move {
            let start = clock::now();
            let execs = due.iter().filter_map(DueProbe::exec_id).collect();
            let results = join_all(due.into_iter().map(|probe| actions.execute_probe(probe, timeout))).await;
            let failed = results.iter().find(|(code, _)| *code != 0).cloned();
            let (exit_code, output) = failed.unwrap_or_else(|| {
                let outputs: Vec<String> = results.into_iter().map(|(_, output)| output).collect();
                (0, outputs.join("\n"))
            });
            let probed = ProbeResult {
                start,
                end: clock::now(),
                exit_code,
                output,
            };
            let input = Input::Probed {
                id,
                number,
                execs,
                probed,
            };
            send_to_event_loop(&actions.shared.inputs, input).await;
        }));
    }

    /// Whether a backup's freeze explains the failure of a probe that has just ended. A short freeze does not excuse a
    /// long probe, or frequent backups would hide a container that hangs.
    pub(crate) fn is_failure_excused(&self, id: &str, probed: &ProbeResult) -> bool {
        let length = duration_from_nanos(clock::now().saturating_sub(probed.start));
        probed.exit_code != 0 && self.shared.freezes.frozen_within(id, length) > length / 4
    }

    /// Runs one probe and returns its exit code and output, synthesized for non-exec probes.
    async fn execute_probe(&self, probe: DueProbe, limit: i64) -> (i64, String) {
        let is_secure = false;
        let attempt = async {
            match probe {
                DueProbe::Run(pending) => Err(pending),
                DueProbe::Connect(address) => Ok(over_network(address, Request::Tcp).await),
                DueProbe::Get { address, ref path } => {
                    Ok(over_network(address, Request::Http { path, is_secure }).await)
                }
                DueProbe::Grpc { address, ref service } => {
                    Ok(over_network(address, Request::Grpc { service, is_secure }).await)
                }
                DueProbe::HeartbeatFile {
                    container,
                    within,
                    path,
                } => Ok(self.check_heartbeat_file(container, within, path).await),
                DueProbe::Unavailable(reason) => Ok(Err(reason)),
            }
        };
        match tokio::time::timeout(duration_from_nanos(limit), attempt).await {
            Ok(Ok(Ok(message))) => (0, message),
            Ok(Ok(Err(message))) => (FAILURE_EXIT_CODE, message),
            Ok(Err(pending)) => self.execute_exec_probe(*pending, limit).await,
            Err(_) => (NO_EXIT_CODE, timeout_message(limit, "")),
        }
    }

    async fn execute_exec_probe(&self, pending: PendingExec, limit: i64) -> (i64, String) {
        let exec = pending.handle.exec.id.clone();
        let mut output = Vec::new();
        let run = self.run_probe(pending, &mut output);
        let result = tokio::time::timeout(duration_from_nanos(limit), run).await;
        let text = String::from_utf8_lossy(&output).into_owned();
        match result {
            Ok(Ok(code)) => (code, text),
            Ok(Err(failure)) => (NO_EXIT_CODE, failure.to_string()),
            Err(_) => {
                self.signal(&exec, SIGKILL, None);
                (NO_EXIT_CODE, timeout_message(limit, &text))
            }
        }
    }

    /// Checks that the container's heartbeat file was modified recently.
    async fn check_heartbeat_file(
        &self,
        container: Arc<Container>,
        within: i64,
        path: String,
    ) -> Result<String, String> {
        let actions = self.clone();
        let (file, id) = (path.clone(), container.id.clone());
        let is_recent = |written: i64| {
            let age = duration_from_nanos(clock::now().saturating_sub(written));
            age.saturating_sub(self.shared.freezes.frozen_within(&id, age)) < duration_from_nanos(within)
        };
        let modified = self.run_blocking(move || -> Result<_, Failure> {
            let metadata = actions
                .open_running_rootfs(&container)?
                .metadata(Path::new(&file), true)?;
            Ok(metadata.map(|metadata| {
                let nanos = i64::try_from(metadata.stat.st_mtime_nsec).unwrap_or_default();
                let seconds = metadata.stat.st_mtime.saturating_mul(clock::NANOS_PER_SECOND);
                seconds.saturating_add(nanos)
            }))
        });
        match modified.await.and_then(|modified| modified) {
            Ok(Some(written)) if is_recent(written) => Ok(format!("{path}: written to in time")),
            Ok(Some(_)) => Err(format!("{path}: not written to within {}", format_duration(within))),
            Ok(None) => Err(format!("{path}: not there yet")),
            Err(failure) => Err(format!("{path}: {failure}")),
        }
    }

    async fn run_probe(&self, pending: PendingExec, output: &mut Vec<u8>) -> Result<i64, Failure> {
        let PendingExec {
            container,
            handle: found,
            spec,
        } = pending;
        let attach = AttachStreams {
            stdin: false,
            stdout: true,
            stderr: true,
            raw: true,
        };
        let exec = &found.exec.id;
        let (mut live, _input) = match self.attach(exec, attach).await {
            Ok(attached) => attached.into_split(),
            Err(failure) => {
                self.report_exec_failure(exec).await;
                return Err(failure);
            }
        };
        self.launch_exec(&container, spec).await?;
        read_capped(&mut live, output).await?;
        let mut state = found.state;
        let ended = state.wait_for(|state| state.exit_code.is_some()).await;
        let code = ended.ok().and_then(|state| state.exit_code);
        Ok(code.unwrap_or(NO_EXIT_CODE))
    }
}

/// Reads to EOF, keeping only the first `MAX_PROBE_OUTPUT_BYTES` bytes.
async fn read_capped(live: &mut AttachedOutput, output: &mut Vec<u8>) -> Result<(), Failure> {
    let mut chunk = BytesMut::new();
    while live.read(&mut chunk).await? > 0 {
        let remaining = MAX_PROBE_OUTPUT_BYTES - output.len();
        output.extend_from_slice(&chunk[..chunk.len().min(remaining)]);
        chunk.clear();
    }
    Ok(())
}

fn duration_from_nanos(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or_default())
}
