//! The commands logs, events, wait, port, rename and update.

use berth_sdk::{EventsOptions, LogsOptions, WaitCondition};
use berth_wire::clock;
use berth_wire::docker::{EventMessage, Stream};
use serde_json::json;

use super::time_args::to_unix_timestamp;
use super::{engine_client, for_each_name, parse_filters};
use crate::args::{
    EventsArgs, GlobalFlags, LogsArgs, MaintenanceArgs, Output, PortArgs, RenameArgs, UpdateContainerArgs, WaitArgs,
};
use crate::commands::docker::run_request::update_request;
use crate::commands::log_search;
use crate::plumbing::clock::now_unix_nanos;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::terminal::{print_diagnostic, print_entry, print_line, print_warning, write_frame};

/// Converts a time argument to the engine's timestamp format.
pub(crate) fn parse_time_flag(flag: &str, text: Option<&str>) -> Result<Option<String>, Failure> {
    let read = |text: &str| {
        to_unix_timestamp(text, now_unix_nanos()).ok_or_else(|| {
            Failure::usage(format!(
                "{flag} {text:?}: it must be Unix seconds, a date such as 2026-11-25T10:30:00Z, or an age such as 10m or 1d"
            ))
        })
    };
    text.map(read).transpose()
}

/// Parses `--tail`; `None` means all lines, as does a negative number in docker.
pub(crate) fn parse_tail(text: &str) -> Result<Option<u64>, Failure> {
    match text.parse::<i64>() {
        Ok(lines) => Ok(u64::try_from(lines).ok()),
        Err(_) if text == "all" => Ok(None),
        Err(_) => Err(Failure::usage(format!("--tail {text:?}: it must be a number or all"))),
    }
}

/// `berth logs`. With JSON output, each frame is an object on a line of its own.
pub(crate) async fn logs(global: &GlobalFlags, args: LogsArgs) -> Outcome {
    let tail = parse_tail(&args.tail)?;
    let options = LogsOptions {
        stdout: true,
        stderr: true,
        follow: args.follow,
        timestamps: args.timestamps,
        details: args.details,
        tail,
        since: parse_time_flag("--since", args.since.as_deref())?,
        until: parse_time_flag("--until", args.until.as_deref())?,
    };

    let client = engine_client(global)?;
    let Some(container) = &args.container else {
        return log_search::run(global, &client, &args, &options).await;
    };
    let inspected = client.inspect(container).await?;
    let frames = client.logs(&inspected.id, &options).await?;
    if let Some(begins) = frames.rotated_until() {
        print_warning(berth_wire::logs::rotation_notice(begins));
    }
    let mut frames = frames.raw(inspected.config.tty);

    while let Some(frame) = frames.next().await? {
        match global.output {
            Output::Text => write_frame(&frame)?,
            Output::Json => print_line(
                &json!({
                    "stream": if frame.stream == Stream::Stderr { "stderr" } else { "stdout" },
                    "log": String::from_utf8_lossy(&frame.payload),
                })
                .to_string(),
            )?,
        }
    }
    Ok(0)
}

pub(crate) async fn events(global: &GlobalFlags, args: EventsArgs) -> Outcome {
    let options = EventsOptions {
        filters: parse_filters(&args.filter)?,
        since: parse_time_flag("--since", args.since.as_deref())?,
        until: parse_time_flag("--until", args.until.as_deref())?,
    };
    let mut events = engine_client(global)?.events_of(&options).await?;
    let format = args.template.as_deref().map(OutputTemplate::new).transpose()?;
    while let Some(line) = events.next_line().await? {
        if let Some(format) = &format {
            format.print_entry(&berth_wire::json::from_str::<serde_json::Value>(&line)?)?;
            continue;
        }
        match global.output {
            Output::Json => print_line(&line)?,
            Output::Text => print_entry(&format_event(&berth_wire::json::from_str(&line)?))?,
        }
    }
    Ok(0)
}

/// Formats an event like docker's client, with the time in UTC.
pub(crate) fn format_event(event: &EventMessage) -> String {
    let attributes: Vec<String> = event
        .actor
        .attributes
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let attributes = if attributes.is_empty() {
        String::new()
    } else {
        format!(" ({})", attributes.join(", "))
    };
    format!(
        "{} {} {} {}{attributes}",
        clock::render_fixed(event.time_nano),
        event.kind,
        event.action,
        event.actor.id
    )
}

pub(crate) async fn wait(global: &GlobalFlags, args: WaitArgs) -> Outcome {
    let client = engine_client(global)?;
    let mut code = 0;
    for name in &args.containers {
        let waited = async {
            let pending = client.wait(name, WaitCondition::NotRunning).await?;
            pending.code().await
        };
        match waited.await {
            Ok(exit_code) => match global.output {
                Output::Json => print_line(&json!({ "Name": name, "StatusCode": exit_code }).to_string())?,
                Output::Text => print_line(&exit_code.to_string())?,
            },
            Err(error) if error.is_connection() => return Err(error.into()),
            Err(error) => {
                print_diagnostic(&error);
                code = exit::FAILED;
            }
        }
    }
    Ok(code)
}

/// Prints the host addresses of all ports, or of the requested one, which must be published.
pub(crate) async fn port(global: &GlobalFlags, args: PortArgs) -> Outcome {
    let inspected = engine_client(global)?.inspect(&args.container).await?;
    let requested = args.port.as_ref().map(|port| {
        let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        format!("{port}/{}", protocol.to_ascii_lowercase())
    });
    let ports = inspected.network_settings.ports;
    if global.output == Output::Json {
        print_line(&serde_json::to_string(&ports)?)?;
        return Ok(0);
    }

    let mut is_published = false;
    for (port, bindings) in ports
        .iter()
        .filter(|(port, _)| requested.as_ref().is_none_or(|requested| requested == *port))
    {
        for binding in bindings.iter().flatten() {
            let host = if binding.host_ip.contains(':') {
                format!("[{}]:{}", binding.host_ip, binding.host_port)
            } else {
                format!("{}:{}", binding.host_ip, binding.host_port)
            };
            is_published = true;
            match requested {
                Some(_) => print_line(&host)?,
                None => print_line(&format!("{port} -> {host}"))?,
            }
        }
    }

    match requested {
        Some(requested) if !is_published => Err(Failure::usage(format!(
            "no public port '{requested}' published for {}",
            args.container
        ))),
        Some(_) | None => Ok(0),
    }
}

pub(crate) async fn maintenance(global: &GlobalFlags, args: MaintenanceArgs) -> Outcome {
    let client = engine_client(global)?;
    let reason = (args.state == "on").then_some(args.reason.as_str());
    let set = async |name: &str| client.set_maintenance(name, reason).await;
    let action = format!("maintenance {}", args.state);
    for_each_name(global, std::slice::from_ref(&args.container), &action, set).await
}

pub(crate) async fn rename(global: &GlobalFlags, args: RenameArgs) -> Outcome {
    engine_client(global)?.rename(&args.container, &args.name).await?;
    if global.output == Output::Json {
        print_line(&json!({ "Name": args.name, "Action": "renamed" }).to_string())?;
    }
    Ok(0)
}

pub(crate) async fn update(global: &GlobalFlags, args: UpdateContainerArgs) -> Outcome {
    let request = update_request(&args)?;
    let client = engine_client(global)?;
    let update = async |name: &str| {
        let response = client.update(name, &request).await?;
        for warning in response.warnings.iter().flatten() {
            print_warning(warning);
        }
        Ok(())
    };
    for_each_name(global, &args.containers, "updated", update).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_an_event_as_one_line() {
        let line = r#"{"status":"start","id":"abc","from":"app","Type":"container","Action":"start","Actor":{"ID":"abc",
            "Attributes":{"name":"web","image":"app"}},"scope":"local","time":1795577128,"timeNano":1795577128000000250}"#;
        let message = serde_json::from_str(line).expect("an event");
        assert_eq!(
            format_event(&message),
            "2026-11-25T03:25:28.000000250Z container start abc (image=app, name=web)"
        );
    }
}
