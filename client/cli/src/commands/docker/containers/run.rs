//! `run` and `create`; messages and exit codes match docker's.

use std::fs::File;
use std::io::Write;

use berth_sdk::{AttachStreams, EngineClient, SdkError, Size, WaitCondition};
use berth_wire::docker::{CreateResponse, DetachKeys};
use serde_json::json;

use super::engine_client;
use super::session::{AttachSession, SessionEnd, SessionTarget, lacks_terminal};
use crate::args::{GlobalFlags, Output, RunArgs};
use crate::commands::docker::proxies;
use crate::commands::docker::registry::pull_for_create;
use crate::commands::docker::run_request::{AttachedStreams, ClientEnvironment, create_request};
use crate::config_file::read_text_file;
use crate::plumbing::exit::{self, ENGINE_ERROR, Failure, Outcome};
use crate::plumbing::terminal::{ForwardedSignals, print_line, print_warning};

/// docker's error message for `-it` without a terminal.
const NO_TTY_MESSAGE: &str = "the input device is not a TTY";

fn engine_failure(error: impl Into<anyhow::Error>) -> Failure {
    Failure::new(ENGINE_ERROR, error)
}

pub(crate) async fn run(global: &GlobalFlags, args: RunArgs) -> Outcome {
    let keys = DetachKeys::parse(args.detach_keys.as_deref().unwrap_or_default()).map_err(engine_failure)?;
    if !args.detach && lacks_terminal(args.tty, args.interactive) {
        return Err(engine_failure(anyhow::Error::msg(NO_TTY_MESSAGE)));
    }
    let (client, created) = create_container(global, &args).await?;
    if !args.detach {
        return run_in_foreground(&client, &created.id, &args, keys).await;
    }
    client.start(&created.id).await.map_err(exit::start_failure)?;
    print_created(global, &created)
}

pub(crate) async fn create(global: &GlobalFlags, args: RunArgs) -> Outcome {
    let (_, created) = create_container(global, &args).await.map_err(|failure| Failure {
        code: exit::FAILED,
        ..failure
    })?;
    print_created(global, &created)
}

fn print_created(global: &GlobalFlags, created: &CreateResponse) -> Outcome {
    match global.output {
        Output::Json => print_line(&json!({ "Id": created.id }).to_string())?,
        Output::Text => print_line(&created.id)?,
    }
    Ok(0)
}

/// Creates the container, and pulls its image as `--pull` says.
async fn create_container(global: &GlobalFlags, args: &RunArgs) -> Result<(EngineClient, CreateResponse), Failure> {
    let local_env = ClientEnvironment {
        variable: &|name| std::env::var(name).ok(),
        file: &|path| read_text_file(path),
    };
    let mut request = create_request(args, &local_env).map_err(engine_failure)?;
    if let Some(size) = Size::of_stdout().filter(|_| args.tty) {
        request.host_config.console_size = vec![size.rows.into(), size.columns.into()];
    }

    let client = engine_client(global).map_err(with_engine_exit_code)?;
    proxies::add_to_environment(&client, &mut request.config.env);

    // Create the cidfile first, so that no container is left behind if it already exists.
    let cidfile = args
        .cidfile
        .as_ref()
        .map(File::create_new)
        .transpose()
        .map_err(engine_failure)?;

    if args.more.pull == "always" {
        pull_for_create(&client, args.image(), args.more.quiet)
            .await
            .map_err(with_engine_exit_code)?;
    }
    let created = match client.create(args.name.as_deref(), &request).await {
        Err(error) if args.more.pull == "missing" && is_missing_image(&error) => {
            pull_for_create(&client, args.image(), args.more.quiet)
                .await
                .map_err(with_engine_exit_code)?;
            client.create(args.name.as_deref(), &request).await
        }
        created => created,
    };
    let created = created.map_err(engine_failure)?;

    for warning in &created.warnings {
        print_warning(created.remedies.message(warning));
    }
    if let Some(mut file) = cidfile {
        file.write_all(created.id.as_bytes()).map_err(engine_failure)?;
    }
    Ok((client, created))
}

/// Whether the error is a 404 for a missing image; other 404s have different messages.
fn is_missing_image(error: &SdkError) -> bool {
    error.engine_status() == Some(404) && error.to_string().contains("No such image")
}

fn with_engine_exit_code(failure: Failure) -> Failure {
    Failure {
        code: ENGINE_ERROR,
        ..failure
    }
}

/// Runs the container in the foreground. Attach and wait precede the start, so neither output nor the exit
/// can be missed.
pub(crate) async fn run_in_foreground(client: &EngineClient, id: &str, args: &RunArgs, keys: DetachKeys) -> Outcome {
    let signals = args.more.sig_proxy.then(ForwardedSignals::new);
    let mut signals = signals.transpose().map_err(engine_failure)?;

    let requested = AttachedStreams::from_args(args);
    let streams = AttachStreams {
        stdin: requested.stdin && args.interactive,
        stdout: requested.stdout,
        stderr: requested.stderr,
    };
    let attached = client
        .attach(id, streams, args.detach_keys.as_deref())
        .await
        .map_err(engine_failure)?;

    let condition = if args.rm {
        WaitCondition::Removed
    } else {
        WaitCondition::NextExit
    };
    let wait = client.wait(id, condition).await.map_err(engine_failure)?;
    client.start(id).await.map_err(exit::start_failure)?;

    let session = AttachSession {
        client,
        target: SessionTarget::Container(id),
        tty: args.tty,
        stdin: streams.stdin,
        keys,
    };
    if session.run(attached, signals.as_mut()).await? == SessionEnd::Detached {
        return Ok(0);
    }

    // The container may outlive its output, so signals are forwarded until it exits.
    let mut code = std::pin::pin!(wait.code());
    loop {
        let signal = async {
            match &mut signals {
                Some(signals) => signals.next().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            code = &mut code => return code.map(exit::from_container_code).map_err(engine_failure),
            signal = signal => session.forward_signal(signal).await,
        }
    }
}
