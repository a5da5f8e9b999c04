//! `berth access containers`: shows or changes whether containers can use the keys API.

use berth_sdk::EngineClient;
use serde_json::json;

use crate::args::{ContainerAccessArgs, Output};
use crate::exit::Failure;
use crate::terminal::print_line;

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
    Ok(())
}
