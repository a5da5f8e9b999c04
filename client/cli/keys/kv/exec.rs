//! `berth exec-watch`: a command for each change of a key, or for each new list of the places of a service.

use std::time::Duration;

use super::Session;
use super::chosen::Choice;
use super::watch::{Changes, ended_by, exec_watch};
use crate::args::{ExecWatchArgs, PortChoice};
use crate::child::{Child, Signals};
use crate::exit::{Failure, Outcome};
use crate::terminal::report;
use berth_discovery::announce::{services_directory, why_no_segment};
use berth_discovery::follow::{Files, Follower, Wait};
use berth_discovery::places::{Holders, services};

/// An instance that takes the place of another one is two changes.
const WAIT: Wait = Wait {
    quiet: Duration::from_millis(50),
    longest: Duration::from_secs(1),
};

pub(crate) async fn run(session: &Session, args: ExecWatchArgs) -> Outcome {
    if let Some(service) = args.service.clone() {
        return on_service(session, &service, args).await;
    }
    let key = args.key.into_string();
    let key =
        key.map_err(|key| Failure::usage(format!("the key is not UTF-8: {}", key.to_string_lossy())))?;
    let changes = Changes::new(session, &key, args.recursive, args.after_index);
    exec_watch(session, changes, &args.command).await
}

/// Runs the command with each list that is another one than before. While it runs the lists go on, and it gets the last one then.
async fn on_service(session: &Session, service: &str, args: ExecWatchArgs) -> Outcome {
    if let Some(reason) = why_no_segment(service) {
        return Err(Failure::usage(format!(
            "{service:?} cannot be the name of a service: {reason}"
        )));
    }
    let directory = services_directory(&args.prefix);
    let mut follower =
        Follower::new(session.client(), vec![format!("{directory}/{service}")], WAIT).saying(report);
    let mut signals = Signals::new()?;
    let (mut told, mut wanted) = (None, None);
    let mut running: Option<Child> = None;
    loop {
        if running.is_none() && wanted != told {
            let addresses = wanted.clone().unwrap_or_default();
            let environment = [
                ("BERTH_SERVICE", service.to_owned()),
                ("BERTH_ADDRESSES", addresses),
            ];
            running = Some(Child::start(&args.key, &args.command, &environment, None)?);
            told.clone_from(&wanted);
        }
        tokio::select! {
            change = follower.next() => {
                let change = change.map_err(|failures| session.failed(failures, false))?;
                let choice = Choice { store: session.client(), directory: &directory, service, tag: None };
                wanted = Some(addresses(choice, &change.files, args.port.as_ref()).await);
            }
            ended = ended(running.as_ref()) => {
                ended?;
                running = None;
            }
            received = signals.next() => {
                let received = received?;
                if let Some(running) = running {
                    running.pass_on(received);
                    // The next watch may begin at once, and its command is not to run beside this one. Whoever asks a second time
                    // does not want to wait.
                    tokio::select! {
                        ended = running.ended() => drop(ended),
                        _ = signals.next() => {}
                    }
                }
                return Ok(ended_by(session, received.signal.as_str()));
            }
        }
    }
}

/// Returns when the command has ended, whatever came of it. One that cannot be run is a failure.
async fn ended(running: Option<&Child>) -> Result<(), Failure> {
    match running {
        Some(running) => running.ended().await.map(drop),
        None => std::future::pending().await,
    }
}

/// Each address once, with spaces between them.
async fn addresses(choice: Choice<'_>, files: &Files, port: Option<&PortChoice>) -> String {
    let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let mut services = services(choice.directory, files, &Holders::default());
    let places = services.remove(choice.service).unwrap_or_default();
    // A store that is away just now tells nothing more, and the places stay as they are.
    let meant = choice.among(places.clone()).await;
    let meant = meant.unwrap_or_else(|_| vec![true; places.len()]);
    let mut addresses: Vec<&str> = Vec::new();
    for (place, is_meant) in places.iter().zip(meant) {
        let fits = port.is_none_or(|port| port.fits(place.port, &place.protocol));
        if is_meant && fits && !addresses.contains(&place.address.as_str()) {
            addresses.push(&place.address);
        }
    }
    addresses.join(" ")
}
