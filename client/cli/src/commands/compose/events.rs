//! `berth compose events`: streams the events of a project's containers.

use berth_compose::names;
use berth_sdk::EventsOptions;
use berth_wire::docker::EventMessage;

use super::ProjectContext;
use crate::args::{ComposeEventsArgs, GlobalFlags, Output};
use crate::commands::docker::containers::operations::{format_event, parse_time_flag};
use crate::plumbing::exit::Outcome;
use crate::plumbing::terminal::{print_entry, print_line};

pub(super) async fn events(global: &GlobalFlags, context: &ProjectContext, args: &ComposeEventsArgs) -> Outcome {
    let filters = [
        ("type".to_owned(), "container".to_owned()),
        ("label".to_owned(), format!("{}={}", names::PROJECT_LABEL, context.name)),
    ];
    let options = EventsOptions {
        filters: filters.into(),
        since: parse_time_flag("--since", args.since.as_deref())?,
        until: parse_time_flag("--until", args.until.as_deref())?,
    };
    let mut events = context.client.events_of(&options).await?;
    while let Some(line) = events.next_line().await? {
        let mut message: EventMessage = berth_wire::json::from_str(&line)?;
        let service = message.actor.attributes.get(names::SERVICE_LABEL);
        if !args.services.is_empty() && !service.is_some_and(|name| args.services.contains(name)) {
            continue;
        }
        if args.json || global.output == Output::Json {
            print_line(&line)?;
        } else {
            let attributes = &mut message.actor.attributes;
            if let Some(alias) = attributes.get(names::ALIAS_LABEL).cloned() {
                attributes.insert("name".to_owned(), alias);
            }
            print_entry(&format_event(&message))?;
        }
    }
    Ok(0)
}
