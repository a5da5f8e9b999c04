//! `berth access containers`: shows or changes whether containers can use the keys API.

use berth_sdk::EngineClient;
use berth_wire::cluster::{ACCESS_ATTRIBUTE, HostRow};
use serde_json::json;
use tokio::time::timeout;

use super::{WARNINGS_TIMEOUT, strings};
use crate::args::{ContainerAccessArgs, Output};
use crate::exit::Failure;
use crate::terminal::{eprint_line, print_line};

const PATH: &str = "/berth/access/containers";

pub(super) async fn run(engine: &EngineClient, args: &ContainerAccessArgs, output: Output) -> Result<(), Failure> {
    let response = match &args.setting {
        None => engine.get_value(PATH).await?,
        Some(setting) => {
            engine
                .post_value(PATH, &json!({ "enabled": setting == "on", "force": args.force }))
                .await?
        }
    };
    match output {
        Output::Text => print_line(if response["enabled"] == true { "on" } else { "off" })?,
        Output::Json => print_line(&response.to_string())?,
    }
    strings(&response["warnings"]).for_each(eprint_line);
    Ok(())
}

/// Names the hosts whose containers lack the keys API although it is on.
pub(super) async fn warn_about_older_hosts(engine: &EngineClient, hosts: &[HostRow]) {
    if hosts.iter().any(|row| !row.host.supports(ACCESS_ATTRIBUTE))
        && let Ok(Ok(response)) = timeout(WARNINGS_TIMEOUT, engine.get_value(PATH)).await
    {
        strings(&response["warnings"]).for_each(eprint_line);
    }
}
