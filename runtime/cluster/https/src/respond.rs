//! Decides what happens to a request, and builds its response.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::clients::{Busy, Clients};
use crate::durations::Stopwatch;
use crate::forward::forward;
use crate::gate::Gate;
use crate::head::{Head, Origin, Scheme};
use crate::path;
use crate::pool::Lease;
use crate::reason::{Fault, Reason};
use crate::reply::{Content, Reply};
use crate::routing::{self, Counters, Router, Routing, Rule};
use crate::table::{Action, Route};
use crate::task_counts::Outcome;
use crate::upload::Upload;

const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
const READY_PATH: &str = "/.well-known/berth/ready";
/// The statuses that usually come from a proxy. If a task sends one, the operator needs to know that.
const GATEWAY_STATUSES: RangeInclusive<u16> = 502..=504;
/// What each field adds to the size of a head in HTTP/2 (RFC 9113, section 6.5.2).
const FIELD_OVERHEAD_BYTES: usize = 32;

/// Responds to the requests of one connection.
pub(crate) struct Responder {
    pub(crate) router: Arc<Router>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) origin: Origin,
}

enum Decision {
    Respond(Own),
    Forward(Head, Arc<Route>, Option<Login>),
}

/// The password check that a request must pass first.
struct Login {
    gate: Arc<Gate>,
    visitor: Option<IpAddr>,
}

/// A response of the proxy itself, with its reason.
struct Own(Response<Content>, Fault);

/// Where a response is counted.
struct Account {
    route: Option<Arc<Route>>,
    counters: Arc<Counters>,
}

impl Responder {
    /// Responds to one request, itself or with a task's response. The connection stays `busy` until the reply is
    /// dropped.
    pub(crate) async fn respond(self: Arc<Self>, request: Request<Incoming>, busy: Busy) -> Response<Reply> {
        let (mut parts, body) = request.into_parts();
        let version = parts.version;
        let is_head = parts.method == Method::HEAD;
        let upgrade = parts.extensions.remove::<OnUpgrade>();

        let (mut decision, account) = self.decide(parts, !body.is_end_stream());
        if let Decision::Forward(head, _, Some(Login { gate, visitor })) = &decision
            && let Err(reason) = gate.admit(head.authorization(), *visitor).await
        {
            decision = Decision::Respond(deny(reason));
        }

        let outcome = match decision {
            Decision::Respond(own) => Err(own),
            Decision::Forward(head, route, _) => {
                let stopwatch = Stopwatch::start(&account.counters.durations);
                let upload = Upload::new(body, &head.method, version, &busy, self.router.limits.stall);
                let outcome = forward(&self.router, &route, &head, upload).await;
                let relayed = outcome.and_then(|(response, lease)| {
                    let (status, task) = (response.status(), lease.pool.endpoint.address);
                    let response = relay(&head, response, lease, upgrade, &busy);
                    let response = response.ok_or(Reason::InvalidResponse.at(task))?;
                    if GATEWAY_STATUSES.contains(&status.as_u16()) {
                        self.count(&account, &Reason::SentByTask(status).at(task));
                    }
                    Ok(response)
                });
                let status = relayed
                    .as_ref()
                    .map_or_else(|fault| fault.reason.status(), Response::status);
                stopwatch.stop(status);
                relayed.map_err(own)
            }
        };
        let mut response = outcome.unwrap_or_else(|Own(response, fault)| {
            self.count(&account, &fault);
            response
        });
        let status = response.status();
        account.counters.count(status);

        let mut should_close = self.clients.is_draining() && status != StatusCode::SWITCHING_PROTOCOLS;
        if let Content::Text(text) = response.body_mut() {
            // What follows a malformed request is not to be trusted either.
            should_close |= matches!(status, StatusCode::BAD_REQUEST | StatusCode::REQUEST_TIMEOUT);
            if is_head {
                text.clear();
            }
        }

        *response.version_mut() = Version::HTTP_11;
        if should_close && version != Version::HTTP_2 {
            *response.version_mut() = version;
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }

        response.map(|content| Reply { content, busy })
    }

    fn count(&self, account: &Account, fault: &Fault) {
        let route = account.route.as_ref().map(ToString::to_string);
        self.router.reasons.count(route, fault);
    }

    fn decide(&self, parts: Parts, has_body: bool) -> (Decision, Account) {
        let routing = self.router.load();
        let is_too_large = parts.version == Version::HTTP_2 && size(&parts) > self.router.limits.header_bytes as usize;
        let (decision, rule) = match Head::check(parts, has_body) {
            Err(reason) => (Decision::Respond(own(reason)), None),
            Ok(head) if is_too_large => (
                Decision::Respond(own(Reason::HeadTooLarge)),
                closest_rule(&routing, &head),
            ),
            Ok(head) => self.route(&routing, head),
        };
        let account = Account {
            route: rule.map(|rule| rule.route.clone()),
            counters: rule.map_or(&routing.unrouted, |rule| &rule.counters).clone(),
        };
        (decision, account)
    }

    /// Decides about a well-formed request, and returns the rule under which it counts.
    fn route<'a>(&self, routing: &'a Routing, mut head: Head) -> (Decision, Option<&'a Rule>) {
        let Some(name) = head.name() else {
            return (Decision::Respond(own(Reason::InvalidHost)), None);
        };
        let path = head.target.path();
        if let Some(response) = self.well_known(routing, path) {
            return (Decision::Respond(response), None);
        }
        let rule = match self.find_rule(routing, &name, path) {
            Ok(rule) => rule,
            Err(reason) => return (Decision::Respond(own(reason)), closest_rule(routing, &head)),
        };

        let is_trusted = self.origin.address.is_some_and(|address| routing.trusts(address));
        let is_secure = self.origin.scheme == Scheme::Https || (is_trusted && head.claims_https());
        let decision = match rule.map(|rule| (&rule.route, &rule.route.action)) {
            Some((_, Action::Redirect(target))) => Decision::Respond(redirect(Reason::RedirectToName, target, &head)),
            _ if !is_secure => Decision::Respond(redirect(Reason::RedirectToHttps, &name, &head)),
            Some((route, Action::Forward(_))) => {
                head.add_origin(&self.origin, is_trusted);
                let login = rule.and_then(Rule::gate).map(|gate| Login {
                    gate: gate.clone(),
                    visitor: routing.visitor(head.senders()),
                });
                Decision::Forward(head, route.clone(), login)
            }
            None => Decision::Respond(own(Reason::UnknownPath)),
        };
        (decision, rule)
    }

    /// `None` if the name has routes, but none for this path.
    fn find_rule<'a>(&self, routing: &'a Routing, name: &str, path: &str) -> Result<Option<&'a Rule>, Reason> {
        let find = |reading: &str| {
            let normal = path::normalize(reading).ok_or(Reason::DotSegment)?;
            let site = routing.site(name).ok_or(match self.origin.scheme {
                Scheme::Http => Reason::UnknownName,
                Scheme::Https => Reason::Misdirected,
            })?;
            routing::find(site, path, &normal)
        };

        let rule = find(path)?;
        // A servlet drops the parameters before it decodes, so for it an encoded slash does not end them.
        if path.contains(';') {
            find(&path::without_parameters(path))?;
        }
        Ok(rule)
    }

    /// The paths that the proxy serves under every name.
    fn well_known(&self, routing: &Routing, path: &str) -> Option<Own> {
        if self.origin.scheme == Scheme::Http && path == READY_PATH {
            return Some(own(if routing.is_ready {
                Reason::Ready
            } else {
                Reason::NotReady
            }));
        }
        let proof = routing.challenges.get(path.strip_prefix(CHALLENGE_PREFIX)?)?;
        Some(Own(text(StatusCode::OK, proof.clone()), Reason::Challenge.into()))
    }
}

/// The rule that a refused request has most likely meant. It only counts that request, and never serves it.
fn closest_rule<'a>(routing: &'a Routing, head: &Head) -> Option<&'a Rule> {
    let path = head.target.path();
    let path = path::normalize(path).unwrap_or(path.as_bytes().into());
    let mut site = routing.site(&head.name()?)?;
    site.find(|rule| path::is_below(&path, rule.route.prefix.as_bytes()))
}

/// The size of a head in HTTP/2, without its short pseudo-headers.
fn size(parts: &Parts) -> usize {
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let fields = parts.headers.iter();
    let fields = fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD_BYTES);
    target + fields.sum::<usize>()
}

/// Turns a task's response into the client's. Fails if the client could not read it.
fn relay(
    head: &Head,
    mut response: Response<Incoming>,
    lease: Lease,
    upgrade: Option<OnUpgrade>,
    busy: &Busy,
) -> Option<Response<Content>> {
    let status = response.status();
    let checked = head.check_response(status, response.headers_mut());
    lease.pool.count(match checked {
        Some(()) if status < StatusCode::INTERNAL_SERVER_ERROR => Outcome::Served,
        Some(()) | None => Outcome::Failed,
    });
    checked?;

    if status != StatusCode::SWITCHING_PROTOCOLS {
        return Some(response.map(|body| Content::stream(body, lease)));
    }
    berth_futures::spawn(tunnel(upgrade?, hyper::upgrade::on(&mut response), lease, busy.clone()));
    Some(response.map(|_| Content::Text(Bytes::new())))
}

/// Copies both ways after a 101.
async fn tunnel(client: OnUpgrade, task: OnUpgrade, lease: Lease, busy: Busy) {
    let (Ok(client), Ok(task)) = (client.await, task.await) else {
        return;
    };
    let (mut client, mut task) = (TokioIo::new(client), TokioIo::new(task));
    let copying = tokio::io::copy_bidirectional(&mut client, &mut task);
    tokio::select! {
        () = lease.pool.host.clone().until_lost(copying) => {}
        () = busy.client().abort.notified() => {}
    }
}

fn redirect(reason: Reason, name: &str, head: &Head) -> Own {
    let Ok(location) = HeaderValue::try_from(format!("https://{name}{}", head.target)) else {
        return own(Reason::InvalidTarget);
    };
    let mut redirect = own(reason);
    redirect.0.headers_mut().insert(LOCATION, location);
    redirect
}

/// The response to a request that has not passed its password check.
fn deny(reason: Reason) -> Own {
    let (name, value) = match reason.status() {
        StatusCode::UNAUTHORIZED => (WWW_AUTHENTICATE, r#"Basic realm="restricted", charset="UTF-8""#),
        StatusCode::TOO_MANY_REQUESTS => (RETRY_AFTER, "5"),
        _ => return own(reason),
    };
    let mut denial = own(reason);
    denial.0.headers_mut().insert(name, HeaderValue::from_static(value));
    denial
}

/// A response that names its status. Only the sender of a bad request also learns the reason, because the others
/// would show visitors the state of the cluster.
fn own(fault: impl Into<Fault>) -> Own {
    let fault = fault.into();
    let status = fault.reason.status();
    let body = match status {
        StatusCode::BAD_REQUEST => format!("{status}: {}\n", fault.reason.text()),
        _ => format!("{status}\n"),
    };
    Own(text(status, body), fault)
}

fn text(status: StatusCode, text: String) -> Response<Content> {
    let mut response = Response::new(Content::Text(text.into()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
