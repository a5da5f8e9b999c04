//! Probes of health, each with a limit of time: another process in the container, a port, or a file.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_exec::Attach;
use bytes::BytesMut;
use futures_util::future::join_all;

use super::reach::{connect, get};
use super::{Actions, report};
use crate::host::attached::AttachedOutput;
use crate::model::clock;
use crate::model::container::Container;
use crate::model::error::Failure;
use crate::model::health::{MAX_OUTPUT, NO_CODE, ProbeResult, span, too_long};
use crate::model::inputs::{Begun, Input};

const SIGKILL: i32 = 9;

/// The exit code that stands for a port or a file that is not as it should be.
const FAILED: i64 = 1;

/// One thing to try now.
#[derive(Debug)]
pub(crate) enum DueProbe {
    /// Launch this in the container.
    Run(Box<Begun>),
    /// Open a connection.
    Connect(SocketAddr),
    /// Ask for a path by HTTP.
    Get { address: SocketAddr, path: String },
    /// Look whether a file of the container has been written to within so many nanoseconds.
    Report {
        container: Arc<Container>,
        within: i64,
        path: String,
    },
    /// It cannot be tried, for this reason.
    Refused(String),
}

impl DueProbe {
    /// The exec that it is.
    fn exec(&self) -> Option<String> {
        match self {
            Self::Run(begun) => Some(begun.found.exec.id.clone()),
            Self::Connect(_) | Self::Get { .. } | Self::Report { .. } | Self::Refused(_) => None,
        }
    }
}

impl Actions {
    /// Reports `ProbeDue` after so many nanoseconds.
    pub(crate) fn arm_probe(&self, id: &str, number: u64, nanos: i64) {
        let (inputs, id) = (self.shared.inputs.clone(), id.to_owned());
        self.shared.runtime.spawn(async move {
            tokio::time::sleep(duration(nanos)).await;
            report(&inputs, Input::ProbeDue { id, number }).await;
        });
    }

    /// Reports `DampingOver` after so long.
    pub(crate) fn arm_damping(&self, id: &str, rest: Duration) {
        let (inputs, id) = (self.shared.inputs.clone(), id.to_owned());
        self.shared.runtime.spawn(async move {
            tokio::time::sleep(rest).await;
            report(&inputs, Input::DampingOver { id }).await;
        });
    }

    /// Runs the probes of a check side by side; `Probed` comes back, with the first failure if there is one.
    pub(crate) fn probe(&self, id: &str, number: u64, timeout: i64, due: Vec<DueProbe>) {
        let (actions, id) = (self.clone(), id.to_owned());
        self.shared.runtime.spawn(async move {
            let start = clock::now();
            let execs = due.iter().filter_map(DueProbe::exec).collect();
            let results = join_all(due.into_iter().map(|probe| actions.carry_out(probe, timeout))).await;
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
            report(&actions.shared.inputs, input).await;
        });
    }

    /// The exit code and the output of a probe, or what stands for them.
    async fn carry_out(&self, probe: DueProbe, limit: i64) -> (i64, String) {
        let reached = async {
            match probe {
                DueProbe::Run(begun) => Err(begun),
                DueProbe::Connect(address) => Ok(connect(address).await),
                DueProbe::Get { address, path } => Ok(get(address, &path).await),
                DueProbe::Report {
                    container,
                    within,
                    path,
                } => Ok(self.report_of(container, within, path).await),
                DueProbe::Refused(reason) => Ok(Err(reason)),
            }
        };
        match tokio::time::timeout(duration(limit), reached).await {
            Ok(Ok(Ok(words))) => (0, words),
            Ok(Ok(Err(words))) => (FAILED, words),
            Ok(Err(begun)) => self.carry_out_exec(*begun, limit).await,
            Err(_) => (NO_CODE, too_long(limit, "")),
        }
    }

    async fn carry_out_exec(&self, begun: Begun, limit: i64) -> (i64, String) {
        let exec = begun.found.exec.id.clone();
        let mut output = Vec::new();
        let run = self.run_probe(begun, &mut output);
        let ended = tokio::time::timeout(duration(limit), run).await;
        let text = String::from_utf8_lossy(&output).into_owned();
        match ended {
            Ok(Ok(code)) => (code, text),
            Ok(Err(failure)) => (NO_CODE, failure.to_string()),
            Err(_) => {
                self.signal(&exec, SIGKILL, None);
                (NO_CODE, too_long(limit, &text))
            }
        }
    }

    /// Whether a container, or somebody else, has written to its file lately.
    async fn report_of(
        &self,
        container: Arc<Container>,
        within: i64,
        path: String,
    ) -> Result<String, String> {
        let actions = self.clone();
        let file = path.clone();
        let looked = self.blocking(move || -> Result<_, Failure> {
            let look = actions
                .root_of_process(&container)?
                .look(Path::new(&file), true)?;
            Ok(look.map(|look| {
                let nanos = i64::try_from(look.stat.st_mtime_nsec).unwrap_or_default();
                let seconds = look.stat.st_mtime.saturating_mul(clock::NANOS_PER_SECOND);
                seconds.saturating_add(nanos)
            }))
        });
        match looked.await.and_then(|looked| looked) {
            Ok(Some(written)) if clock::now().saturating_sub(written) < within => {
                Ok(format!("{path}: written to in time"))
            }
            Ok(Some(_)) => Err(format!("{path}: not written to within {}", span(within))),
            Ok(None) => Err(format!("{path}: not there yet")),
            Err(failure) => Err(format!("{path}: {failure}")),
        }
    }

    async fn run_probe(&self, begun: Begun, output: &mut Vec<u8>) -> Result<i64, Failure> {
        let Begun {
            container,
            found,
            spec,
        } = begun;
        let attach = Attach {
            stdin: false,
            stdout: true,
            stderr: true,
            raw: true,
        };
        let exec = &found.exec.id;
        let (mut live, _input) = match self.attach(exec, attach).await {
            Ok(attached) => attached.into_split(),
            Err(failure) => {
                self.exec_failed(exec).await;
                return Err(failure);
            }
        };
        self.launch_exec(&container, spec).await?;
        keep(&mut live, output).await?;
        let mut state = found.state;
        let ended = state.wait_for(|state| state.exit_code.is_some()).await;
        let code = ended.ok().and_then(|state| state.exit_code);
        Ok(code.unwrap_or(NO_CODE))
    }
}

/// Reads to the end, and keeps the beginning.
async fn keep(live: &mut AttachedOutput, output: &mut Vec<u8>) -> Result<(), Failure> {
    let mut piece = BytesMut::new();
    while live.read(&mut piece).await? > 0 {
        let room = MAX_OUTPUT - output.len();
        output.extend_from_slice(&piece[..piece.len().min(room)]);
        piece.clear();
    }
    Ok(())
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or_default())
}
