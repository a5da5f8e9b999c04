//! `lookup`: where a service answers, from the keys that engines keep below `PREFIX/NAME`.

use std::convert::Infallible;
use std::time::Duration;

use berth_sdk::{KeysCall, SdkError};
use serde::Serialize;

use super::Session;
use super::chosen::Choice;
use super::watch::ended_by;
use crate::args::{LookupArgs, PortChoice};
use crate::exit::{self, Failure, Outcome};
use crate::format::Format;
use crate::terminal::{StopSignals, print, report};
use berth_discovery::announce::{parse_place, services_directory, why_no_segment};
use berth_discovery::error_codes::KEY_NOT_FOUND;
use berth_discovery::follow::{Follower, Patience, Wait};
use berth_discovery::places;

/// Each list is printed as it was.
const AT_ONCE: Wait = Wait {
    quiet: Duration::ZERO,
    longest: Duration::ZERO,
};

/// One port of a running container. Those that have the service's key come before those beside them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Place {
    /// The port inside the container.
    port: u16,
    protocol: String,
    /// The short id, which only keys beside that of the service have.
    container: Option<String>,
    /// `ip:port`
    address: String,
}

/// What is looked for, and how it is shown.
struct Question<'a> {
    session: &'a Session,
    directory: String,
    choice: Choice<'a>,
    port: Option<PortChoice>,
    format: Option<Format>,
}

pub(crate) async fn lookup(session: &Session, args: LookupArgs) -> Outcome {
    let LookupArgs { service, port, .. } = &args;
    if let Some(reason) = why_no_segment(service) {
        return Err(Failure::usage(format!(
            "{service:?} cannot be the name of a service: {reason}"
        )));
    }
    let services = services_directory(&args.prefix);
    let question = Question {
        session,
        directory: format!("{services}/{service}"),
        choice: Choice {
            store: session.client(),
            directory: &services,
            service,
            tag: args.tag.as_deref(),
        },
        port: port.clone(),
        format: args.template.as_deref().map(Format::new).transpose()?,
    };
    if args.watch {
        let mut end = StopSignals::new()?;
        return tokio::select! {
            never = question.follow() => match never? {},
            signal = end.next() => Ok(ended_by(session, signal)),
        };
    }
    let all = question.ask().await?;
    let is_registered = !all.is_empty() && args.tag.is_none();
    let places = question.chosen(all).await.map_err(exit::keys)?;
    if places.is_empty() {
        let tag = args.tag.as_ref().map(|tag| format!(" with the tag {tag:?}"));
        let port = port.as_ref().map(|port| format!(" with port {port}"));
        let (tag, port) = (tag.unwrap_or_default(), port.unwrap_or_default());
        let found = if is_registered {
            "reached from here"
        } else {
            "registered"
        };
        return Err(Failure::usage(format!(
            "no running container{tag}{port} is {found} as {service:?}: berth why says more"
        )));
    }
    print(&question.text(&places)?)?;
    Ok(0)
}

impl Question<'_> {
    /// Where the service answers now.
    async fn ask(&self) -> Result<Vec<Place>, Failure> {
        let call = KeysCall::get(&self.directory, false, true, false);
        let nodes = match self.session.send(&call).await {
            Ok(answer) => answer.event.node.nodes,
            Err(failure) if is_missing(&failure) => Vec::new(),
            Err(failure) => return Err(failure),
        };
        let values = nodes
            .iter()
            .filter_map(|node| Some((&node.key, node.value.as_ref()?)));
        Ok(self.places(values))
    }

    /// The places that fit among keys and their values.
    fn places<'k>(&self, keys: impl Iterator<Item = (&'k String, &'k String)>) -> Vec<Place> {
        let fits = |place: &Place| {
            let port = self.port.as_ref();
            port.is_none_or(|port| port.fits(place.port, &place.protocol))
        };
        let places = keys.filter_map(|(key, value)| {
            let name = key.strip_prefix(&self.directory)?.strip_prefix('/')?;
            place_of(name, value)
        });
        let mut places: Vec<Place> = places.filter(fits).collect();
        places.sort();
        places
    }

    /// Those that are meant.
    async fn chosen(&self, places: Vec<Place>) -> Result<Vec<Place>, SdkError> {
        let known = places.iter().map(|place| places::Place {
            port: place.port,
            protocol: place.protocol.clone(),
            address: place.address.clone(),
            id: place.container.clone().unwrap_or_default(),
        });
        let meant = self.choice.among(known.collect()).await?;
        let places = places.into_iter().zip(meant);
        Ok(places
            .filter(|(_, is_meant)| *is_meant)
            .map(|(place, _)| place)
            .collect())
    }

    /// Prints the list whenever it has changed, each with an empty line behind it, until that fails.
    async fn follow(&self) -> Result<Infallible, Failure> {
        let directories = vec![self.directory.clone()];
        let mut follower = Follower::new(self.session.client(), directories, AT_ONCE).saying(report);
        let mut patience = Patience::saying(report);
        let mut last = None;
        loop {
            let change = follower.next().await;
            let change = change.map_err(|failures| self.session.failed(failures, false))?;
            let places = match self.chosen(self.places(change.files.iter())).await {
                Ok(places) => places,
                Err(error) if error.may_pass() => {
                    patience.wait("no change is seen", &error).await;
                    follower.again();
                    continue;
                }
                Err(error) => return Err(exit::keys(error)),
            };
            patience.answered();
            if last.as_ref() != Some(&places) {
                print(&format!("{}\n", self.text(&places)?))?;
                last = Some(places);
            }
        }
    }

    fn text(&self, places: &[Place]) -> Result<String, Failure> {
        if let Some(format) = &self.format {
            return places.iter().map(|place| format.document(place)).collect();
        }
        if self.session.is_json() {
            return Ok(serde_json::to_string(places)? + "\n");
        }
        Ok(lines(places))
    }
}

/// Each address once: a port may be there for two protocols.
fn lines(places: &[Place]) -> String {
    let mut addresses: Vec<&str> = Vec::new();
    for place in places {
        if !addresses.contains(&place.address.as_str()) {
            addresses.push(&place.address);
        }
    }
    addresses.iter().map(|address| format!("{address}\n")).collect()
}

fn is_missing(failure: &Failure) -> bool {
    let error = failure.error.as_ref().and_then(|error| error.downcast_ref());
    error.and_then(SdkError::store_code) == Some(KEY_NOT_FOUND)
}

/// What a key `PORT-PROTOCOL` or `PORT-PROTOCOL.ID` says; none for keys that are something else.
fn place_of(name: &str, address: &str) -> Option<Place> {
    let (port, protocol, container) = parse_place(name)?;
    is_address(address).then(|| Place {
        port,
        protocol: protocol.to_owned(),
        container: container.map(str::to_owned),
        address: address.to_owned(),
    })
}

/// Whether a value is a host and a port, which can stand in a line of its own.
fn is_address(value: &str) -> bool {
    let strange = |letter: char| letter.is_whitespace() || letter.is_control();
    value.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains(strange) && port.parse::<u16>().is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(key: &str, value: &str) -> Option<String> {
        place_of(key, value).map(|place| serde_json::to_string(&place).expect("a document"))
    }

    #[test]
    fn keys_of_engines_are_places() {
        assert_eq!(
            place("80-tcp", "10.0.0.2:80").as_deref(),
            Some(r#"{"port":80,"protocol":"tcp","container":null,"address":"10.0.0.2:80"}"#)
        );
        assert_eq!(
            place("53-udp.0123456789ab", "[fd00::1]:53").as_deref(),
            Some(r#"{"port":53,"protocol":"udp","container":"0123456789ab","address":"[fd00::1]:53"}"#)
        );
        for (key, value) in [
            ("80", "10.0.0.2:80"),
            ("more/80-tcp", "10.0.0.2:80"),
            ("80-http", "10.0.0.2:80"),
            ("x-tcp", "10.0.0.2:80"),
            ("80-tcp", "10.0.0.2"),
            ("80-tcp", ":80"),
            ("80-tcp", "a\nb:80"),
            ("80-tcp", ""),
        ] {
            assert_eq!(place(key, value), None, "{key} {value:?}");
        }
    }

    #[test]
    fn an_address_is_printed_once() {
        let place = |protocol: &str, address: &str| Place {
            port: 53,
            protocol: protocol.to_owned(),
            container: None,
            address: address.to_owned(),
        };
        let places = [place("tcp", "a:53"), place("udp", "a:53"), place("udp", "b:53")];
        assert_eq!(lines(&places), "a:53\nb:53\n");
    }
}
