//! `events`.

use berth_compose::names;
use berth_wire::docker::EventMessage;

use super::Scene;
use crate::args::{ComposeEventsArgs, Global, Output};
use crate::docker::containers::operations::event;
use crate::exit::Outcome;
use crate::terminal::print_line;

pub(super) async fn events(global: &Global, scene: &Scene, args: &ComposeEventsArgs) -> Outcome {
    let wanted = [
        ("type".to_owned(), "container".to_owned()),
        ("label".to_owned(), format!("{}={}", names::PROJECT, scene.name)),
    ];
    let mut events = scene.client.events(&wanted).await?;
    while let Some(line) = events.next_line().await? {
        let message: EventMessage = serde_json::from_str(&line)?;
        let service = message.actor.attributes.get(names::SERVICE);
        if !args.services.is_empty() && !service.is_some_and(|name| args.services.contains(name)) {
            continue;
        }
        if args.json || global.output == Output::Json {
            print_line(&line)?;
        } else {
            print_line(&event(&message))?;
        }
    }
    Ok(0)
}
