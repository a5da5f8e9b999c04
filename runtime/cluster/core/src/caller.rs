//! Who has sent a request to the cluster socket, as the Docker port names it.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use berth_access_port::CLIENT_HEADER;
use berth_cluster_model::State;
use berth_cluster_model::deployers::Deployer;
use berth_wire::access::{ClientInfo, Identity, Person};
use berth_wire::grants::Projects;
use http::HeaderMap;
use http::request::Parts;

/// The person at the access port, or else this host. `header` is the value of [`CLIENT_HEADER`].
pub(crate) fn client_in(header: Option<&[u8]>) -> ClientInfo {
    let client = header.and_then(|json| serde_json::from_slice(json).ok());
    client.unwrap_or_else(ClientInfo::host)
}

pub(crate) fn client_of(headers: &HeaderMap) -> ClientInfo {
    client_in(headers.get(CLIENT_HEADER).map(http::HeaderValue::as_bytes))
}

/// The person behind a request, if the grant is for some projects only.
#[derive(Debug, Clone, Default)]
pub(crate) struct Limit(pub(crate) Option<Person>);

impl Limit {
    pub(crate) fn of(client: ClientInfo) -> Self {
        match client.identity {
            Identity::Person(person) if person.projects().is_some() => Self(Some(person)),
            Identity::Person(_)
            | Identity::Anonymous
            | Identity::Host
            | Identity::Certified(_)
            | Identity::Container(_) => Self(None),
        }
    }

    pub(crate) fn projects(&self) -> Option<&Projects> {
        self.0.as_ref()?.projects()
    }

    /// Whether the caller sees an object that records this project, if any.
    pub(crate) fn sees(&self, project: Option<&str>) -> bool {
        self.projects().is_none_or(|projects| projects.owns(project))
    }

    /// The rules for the caller's work on a project, without the hosts' volumes. `None` if there are none.
    pub(crate) fn deployer<'a>(&'a self, state: &'a State, project: &'a str) -> Option<Deployer<'a>> {
        self.0.as_ref().map(|person| Deployer {
            state,
            scope: &person.scope,
            project,
            volumes: &[],
        })
    }
}

impl<S: Sync> FromRequestParts<S> for Limit {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(client_of(&parts.headers)))
    }
}
