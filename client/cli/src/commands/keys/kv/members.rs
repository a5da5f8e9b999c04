//! `member` and `cluster-health`: cluster membership and member health.

use std::time::Duration;

use berth_sdk::{Endpoint, MembersError, Method, SdkError, key_path};
use berth_wire::access::KEYS_URL;
use berth_wire::etcd::{Health, Member, Standing, StandingsBody};
use berth_wire::grants::KEYS_PORT;
use berth_wire::message;
use berth_wire::message::Remedy;

use super::{CliStyle, KeyFormat, StoreSession, failures};
use crate::args::{HealthArgs, MemberCommand};
use crate::plumbing::exit::{CLUSTER_UNHEALTHY, Failure, Outcome, STORE_ERROR};
use crate::plumbing::terminal::{StopSignals, print, print_entry, print_line, print_message};

/// Poll interval of `cluster-health --forever`.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run_member_command(session: &StoreSession, command: MemberCommand) -> Outcome {
    match command {
        MemberCommand::List => list(session).await,
        MemberCommand::Add { name, peer_url } => add(session, &name, &peer_url).await,
        MemberCommand::Remove { id } => remove(session, &id).await,
        MemberCommand::Update { id, peer_urls } => update(session, &id, &peer_urls).await,
        MemberCommand::MoveLeader { member } => move_leader(session, member).await,
    }
}

async fn list(session: &StoreSession) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);
    // Honour the output format only when invoked as `berth`: etcdctl ignores it when listing members.
    if session.style() == CliStyle::Berth && session.key_format() != &KeyFormat::Simple {
        let members = client.standings().await.map_err(failed)?;
        return print_member_statuses(members, session.key_format() == &KeyFormat::Json);
    }
    let members = client.members().await.map_err(failed)?;
    // Without a leader, still print the list, with no member marked as leader.
    let leader = client.leader().await.map(|leader| leader.id).unwrap_or_default();
    for member in &members {
        print_entry(&format_member(member, &leader))?;
    }
    Ok(0)
}

/// Prints the members with status that etcd v2 does not report, such as the learner flag.
fn print_member_statuses(members: Vec<Standing>, json: bool) -> Outcome {
    if json {
        let body = StandingsBody { members };
        print_line(&serde_json::to_string(&body).unwrap_or_default())?;
        return Ok(0);
    }
    for Standing {
        member,
        is_leader,
        is_learner,
    } in &members
    {
        let leader = if *is_leader { &member.id } else { "" };
        print_entry(&format!("{} isLearner={is_learner}", format_member(member, leader)))?;
    }
    Ok(0)
}

/// A member as etcdctl lists it; one without a name has not started yet.
fn format_member(member: &Member, leader: &str) -> String {
    let Member {
        id,
        name,
        peer_urls,
        client_urls,
    } = member;
    let peers = peer_urls.join(",");
    if name.is_empty() {
        return format!("{id}[unstarted]: peerURLs={peers}");
    }
    let is_leader = id == leader;
    format!(
        "{id}: name={name} peerURLs={peers} clientURLs={} isLeader={is_leader}",
        client_urls.join(",")
    )
}

async fn add(session: &StoreSession, name: &str, peer_url: &str) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);
    let added = client.add_member(&[peer_url.to_owned()]).await.map_err(failed)?;
    print_line(&format!("Added member named {name} with ID {} to cluster", added.id))?;
    let members = client.members().await.map_err(failed)?;
    print(&format_new_member_env(name, &added.id, &members))?;
    if session.style() == CliStyle::Berth {
        let cluster = format_initial_cluster(name, &added.id, &members);
        print_line(&format!(
            "\nNext, on its host:\n{}",
            new_member_command_line(name, peer_url, &cluster)
        ))?;
    }
    Ok(0)
}

/// Builds the `berth store` command line with which the user can start a newly added member.
fn new_member_command_line(name: &str, peer_url: &str, cluster: &str) -> String {
    let address = peer_url.split_once("://").map_or(peer_url, |(_, address)| address);
    format!(
        "berth store --name {name} --initial-cluster-state existing --initial-cluster {cluster} \
         --listen-peer {address} --initial-advertise-peer-urls {peer_url}"
    )
}

/// The `--initial-cluster` value for the new member.
fn format_initial_cluster(name: &str, id: &str, members: &[Member]) -> String {
    let mut cluster = Vec::new();
    for member in members {
        let name = if member.id == id { name } else { &member.name };
        for url in &member.peer_urls {
            cluster.push(format!("{name}={url}"));
        }
    }
    cluster.join(",")
}

/// The `ETCD_*` environment variables to start the new member with.
fn format_new_member_env(name: &str, id: &str, members: &[Member]) -> String {
    let cluster = format_initial_cluster(name, id, members);
    format!("\nETCD_NAME={name:?}\nETCD_INITIAL_CLUSTER={cluster:?}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n")
}

async fn remove(session: &StoreSession, id: &str) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);
    let members = client.members().await.map_err(failed)?;
    if !members.iter().any(|member| member.id == id) {
        let mut text = format!("Couldn't find a member in the cluster with an ID of {id}.");
        if let Some(named) = members.iter().find(|member| member.name == id) {
            text = format!(
                "the member named {id} has the ID {}, which is needed here\n{text}",
                named.id
            );
        }
        return Err(Failure::usage(text));
    }
    client.remove_member(id).await.map_err(failed)?;
    print_line(&format!("Removed member {id} from cluster"))?;
    Ok(0)
}

async fn update(session: &StoreSession, id: &str, peer_urls: &str) -> Outcome {
    let urls: Vec<String> = peer_urls.split(',').map(str::to_owned).collect();
    let updated = session.client().update_member(id, &urls).await;
    updated.map_err(|error| session.members_api_failure(error))?;
    print_line(&format!("Updated member with ID {id} in cluster"))?;
    Ok(0)
}

async fn move_leader(session: &StoreSession, member: Option<String>) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);
    let members = client.members().await.map_err(failed)?;
    let id = match &member {
        None => None,
        Some(wanted) => Some(resolve_member_id(&members, wanted)?),
    };
    client.move_leader(id).await.map_err(failed)?;
    let leader = client.leader().await.map_err(failed)?;
    print_line(&format!("Member {} ({}) leads", leader.id, leader.name))?;
    Ok(0)
}

/// Resolves a member ID or name to its ID.
fn resolve_member_id<'a>(members: &'a [Member], wanted: &str) -> Result<&'a str, Failure> {
    let named: Vec<&Member> = members
        .iter()
        .filter(|member| member.id == wanted || member.name == wanted)
        .collect();
    match named.as_slice() {
        [one] => Ok(&one.id),
        [] => Err(Failure::usage(format!("no member has the id or name {wanted:?}"))),
        [_, _, ..] => Err(Failure::usage(format!("several members have the name {wanted:?}"))),
    }
}

pub(crate) async fn run_cluster_health(session: &StoreSession, args: HealthArgs) -> Outcome {
    let mut stop_signals = StopSignals::new()?;
    loop {
        let code = tokio::select! {
            code = check_cluster_health(session) => code?,
            _ = stop_signals.next() => return Ok(0),
        };
        if !args.forever {
            return Ok(code);
        }
        print(&format!(
            "\nnext check after {} second...\n\n",
            HEALTH_POLL_INTERVAL.as_secs()
        ))?;
        tokio::select! {
            () = tokio::time::sleep(HEALTH_POLL_INTERVAL) => {}
            _ = stop_signals.next() => return Ok(0),
        }
    }
}

/// Prints the health of each member, then that of the cluster. Exits with 0 only if all members are healthy.
async fn check_cluster_health(session: &StoreSession) -> Outcome {
    let members = match session.client().members().await {
        Ok(members) => members,
        Err(error) => {
            print_line("cluster may be unhealthy: failed to list members")?;
            return Err(match (session.style(), error) {
                (CliStyle::Etcdctl, MembersError::Unanswered(failures)) => {
                    failures::etcdctl_request_error(STORE_ERROR, &failures, false)
                }
                (CliStyle::Etcdctl, error @ MembersError::Refused { .. }) => {
                    failures::etcdctl_error(STORE_ERROR, &error.to_string())
                }
                (CliStyle::Berth, error) => session.members_api_failure(error),
            });
        }
    };

    // A container's keys socket lists itself in place of the real members.
    let is_keys_socket = |member: &Member| member.client_urls == [KEYS_URL] && member.peer_urls.is_empty();
    if members.first().is_some_and(is_keys_socket) {
        return check_health_from_container(session).await;
    }

    // Skip the cluster ID check if the server does not report one, which may be the case with etcd.
    let cluster = session.client().cluster_id(None).await.ok().flatten();
    let mut healthy = 0;
    for member in &members {
        let is_healthy = if session.client().endpoints().any(Endpoint::is_behind_ssh) {
            check_member_through_host(session, member, members.len()).await?
        } else if shares_client_urls(member, &members) {
            check_member_with_shared_urls(session, member, cluster.as_deref()).await?
        } else {
            check_member(session, member, cluster.as_deref()).await?
        };
        healthy += usize::from(is_healthy);
    }

    let (verdict, code) = match healthy {
        healthy if healthy == members.len() => ("healthy", 0),
        0 => ("unavailable", CLUSTER_UNHEALTHY),
        _ => ("degraded", CLUSTER_UNHEALTHY),
    };
    print_line(&format!("cluster is {verdict}"))?;
    Ok(code)
}

/// Whether another member has the same client URLs. A cluster's hosts all advertise 127.0.0.1, which reaches only the
/// local member.
fn shares_client_urls(member: &Member, members: &[Member]) -> bool {
    let has_same_urls = |other: &Member| other.id != member.id && other.client_urls == member.client_urls;
    !member.client_urls.is_empty() && members.iter().any(has_same_urls)
}

/// Like [`check_member`], for a member whose client URLs may lead to another one. Returns whether it is healthy.
async fn check_member_with_shared_urls(
    session: &StoreSession,
    member: &Member,
    cluster: Option<&str>,
) -> Result<bool, Failure> {
    let id = &member.id;

    // A person behind NAT or a tunnel reaches no peer port.
    let is_access_port = member
        .client_urls
        .iter()
        .any(|url| url.ends_with(&format!(":{KEYS_PORT}")));
    if !is_access_port && !is_peer_port_responsive(member).await {
        let urls = member.peer_urls.join(" ");
        print_line(&format!("member {id} is unreachable: [{urls}] are all unreachable"))?;
        return Ok(false);
    }

    if let Some(problem) = remote_health_problem(session, member).await {
        print_line(&format!("member {id} is {problem} host {}", member.name))?;
        return Ok(false);
    }
    check_member(session, member, cluster).await
}

/// A container cannot choose a member, so it learns only whether the store serves it.
async fn check_health_from_container(session: &StoreSession) -> Outcome {
    let mut is_available = false;
    for endpoint in session.client().endpoints() {
        is_available |= session.client().health(endpoint).await.unwrap_or(false);
    }
    let (verdict, code) = if is_available {
        ("available", 0)
    } else {
        ("unavailable", CLUSTER_UNHEALTHY)
    };
    print_line("a container cannot check each member: run `berth cluster-health` on a host")?;
    print_line(&format!("cluster is {verdict}"))?;
    Ok(code)
}

/// Checks the health of a store member on another host, using the local member as a proxy. etcd does not
/// support this.
async fn remote_health_problem(session: &StoreSession, member: &Member) -> Option<&'static str> {
    health_problem(&fetch_health(session, &health_path(member)).await?)
}

/// Behind ssh, a member's URLs may lead to this machine instead. Returns whether the member is healthy.
async fn check_member_through_host(session: &StoreSession, member: &Member, count: usize) -> Result<bool, Failure> {
    let path = if count == 1 {
        "/health".to_owned()
    } else {
        health_path(member)
    };
    let Member { id, name, .. } = member;
    let Some(health) = fetch_health(session, &path).await else {
        return Err(Failure::usage(format!(
            "member {id} cannot be checked over ssh: run this on a host"
        )));
    };
    let problem = health_problem(&health);
    let result = problem.unwrap_or("healthy: got healthy result from");
    print_line(&format!("member {id} is {result} host {name}"))?;
    Ok(problem.is_none())
}

fn health_path(member: &Member) -> String {
    key_path("/berth/hosts", &format!("{}/health", member.name))
}

async fn fetch_health(session: &StoreSession, path: &str) -> Option<Health> {
    let response = session.client().raw(Method::GET, path, None).await.ok()?;
    serde_json::from_slice(&response.body).ok()
}

fn health_problem(health: &Health) -> Option<&'static str> {
    match health.health.as_str() {
        "false" => Some("unhealthy: got unhealthy result from"),
        "unknown" => Some("unreachable: got no result from"),
        _ => None,
    }
}

/// Checks that a member is alive by connecting to its peer URLs, sending nothing, and waiting for it to close
/// the connection. Connecting alone proves nothing: the kernel accepts connections even for a frozen process.
async fn is_peer_port_responsive(member: &Member) -> bool {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
    for (_, address) in member.peer_urls.iter().filter_map(|url| url.split_once("://")) {
        let probe = async {
            let mut stream = tokio::net::TcpStream::connect(address.trim_end_matches('/')).await?;
            stream.shutdown().await?;
            stream.read(&mut [0]).await
        };
        if matches!(tokio::time::timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(_))) {
            return true;
        }
    }
    false
}

/// Prints a member's health, trying each client URL until one responds, and returns whether it is healthy.
///
/// A member that reports another cluster ID than `cluster` counts as unhealthy.
async fn check_member(session: &StoreSession, member: &Member, cluster: Option<&str>) -> Result<bool, Failure> {
    let id = &member.id;
    if member.client_urls.is_empty() {
        print_line(&format!(
            "member {id} is unreachable: no available published client urls"
        ))?;
        return Ok(false);
    }

    for url in &member.client_urls {
        let result = query_health(session, url).await;
        if result.is_ok()
            && let Some(other_cluster) = mismatched_cluster_id(session, url, cluster).await
        {
            let peer_url = member.peer_urls.first().map_or("URL", String::as_str);
            print_message(message!(
                "member {id} is unhealthy: {url} answers for another cluster ({other_cluster}), as after a restore of \
                 a backup. Stop it, and add it anew: {} {}. Then delete its data directory, and start it as the last \
                 command says",
                Remedy::new("berth member remove").arg(id),
                Remedy::new("berth member add").arg(&member.name).arg(peer_url)
            ))?;
            return Ok(false);
        }

        match result {
            Ok(true) => {
                print_line(&format!("member {id} is healthy: got healthy result from {url}"))?;
                return Ok(true);
            }
            Ok(false) => {
                print_line(&format!("member {id} is unhealthy: got unhealthy result from {url}"))?;
                return Ok(false);
            }
            Err(error) => {
                let reason = format!("Get \"{url}/health\": {}", failures::go_error_message(&error));
                print_line(&format!("failed to check the health of member {id} on {url}: {reason}"))?;
            }
        }
    }

    let urls = member.client_urls.join(" ");
    print_line(&format!("member {id} is unreachable: [{urls}] are all unreachable"))?;
    Ok(false)
}

/// The cluster ID reported by the member at `url`, if it differs from the expected `cluster`.
async fn mismatched_cluster_id(session: &StoreSession, url: &str, cluster: Option<&str>) -> Option<String> {
    let endpoint = Endpoint::parse(url, None).ok()?;
    let cluster = cluster?;
    let reported = session.client().cluster_id(Some(&endpoint)).await.ok()??;
    (reported != cluster).then_some(reported)
}

async fn query_health(session: &StoreSession, url: &str) -> Result<bool, SdkError> {
    let endpoint = Endpoint::parse(url, None)?;
    session.client().health(&endpoint).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_member(id: &str, name: &str) -> Member {
        Member {
            id: id.to_owned(),
            name: name.to_owned(),
            peer_urls: vec![format!("http://{id}:1"), format!("http://{id}:2")],
            client_urls: vec![format!("http://{id}:3")],
        }
    }

    #[test]
    fn members_are_listed() {
        assert_eq!(
            format_member(&sample_member("a1", "one"), "a1"),
            "a1: name=one peerURLs=http://a1:1,http://a1:2 clientURLs=http://a1:3 isLeader=true"
        );
        assert_eq!(
            format_member(&sample_member("b2", ""), "a1"),
            "b2[unstarted]: peerURLs=http://b2:1,http://b2:2"
        );
    }

    #[test]
    fn new_member_gets_etcd_environment() {
        assert_eq!(
            format_new_member_env("new", "b2", &[sample_member("a1", "one"), sample_member("b2", "")]),
            "\nETCD_NAME=\"new\"\nETCD_INITIAL_CLUSTER=\"one=http://a1:1,one=http://a1:2,new=http://b2:1,new=http://b2:2\"\n\
             ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
        );
    }
}
