//! `berth access containers`: shows or changes whether containers can use the keys API.

use berth_sdk::EngineClient;
use berth_wire::operations::{ContainerAccess, ContainerAccessChange};

use crate::args::{ContainerAccessArgs, Output};
use crate::commands::documents;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::print_line;

const PATH: &str = "/berth/access/containers";

pub(super) async fn run(engine: &EngineClient, args: &ContainerAccessArgs, output: Output) -> Result<(), Failure> {
    let access: ContainerAccess = match &args.setting {
        None => documents::get(engine, PATH).await?,
        Some(setting) => {
            let change = ContainerAccessChange {
                enabled: setting == "on",
                force: args.force,
            };
            documents::post(engine, PATH, &change).await?
        }
    };
    match output {
        Output::Text => print_line(if access.enabled { "on" } else { "off" })?,
        Output::Json => print_line(&serde_json::to_string(&access)?)?,
    }
    access
        .warnings
        .iter()
        .for_each(crate::plumbing::terminal::eprint_message);
    Ok(())
}
