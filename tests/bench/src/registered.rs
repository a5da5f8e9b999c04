//! Registers service names in the store as container engines do: a host's names are attached to its lease, so
//! one small write renews them all.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use berth_harness::{Cluster, EtcdCluster, Scratch, request};
use serde_json::{Value, json};

use crate::stats::{cpu_seconds, print_table};

const CONTAINERS_PER_HOST: usize = 100;
/// The lease TTL in seconds, longer than the benchmark runs.
const LEASE_TTL_SECS: u64 = 3600;
/// How often a container engine renews its host lease in the store when the default TTL is used.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The simulated clock skew between two hosts.
const CLOCK_SKEW: Duration = Duration::from_micros(500);
/// The number of renewal intervals to measure.
const MEASURED_RENEW_INTERVALS: usize = 3;

fn host_lease_key(host: usize) -> String {
    format!("/_berth/leases/host{host}")
}

/// Sends all writes in one transaction.
fn send_transaction(member: SocketAddr, writes: &[Value]) -> anyhow::Result<()> {
    let json = [("Content-Type", "application/json")];
    let body = json!({ "writes": writes }).to_string();
    let response = request(member, "POST", "/berth/transaction", &json, body.as_bytes())?;
    ensure!(response.status < 300, "a transaction: {}", response.text());
    Ok(())
}

/// Registers service names and addresses through the store member at `member`, in one batch per simulated
/// host, each with its own lease.
pub(crate) fn register_service_names(member: SocketAddr, names: &[(String, Ipv4Addr)]) -> anyhow::Result<()> {
    for (host, names) in names.chunks(CONTAINERS_PER_HOST).enumerate() {
        let lease = host_lease_key(host);
        send_transaction(
            member,
            &[json!({"action": "set", "key": lease, "value": "own", "ttl": LEASE_TTL_SECS})],
        )?;
        let write = |(name, address): &(String, Ipv4Addr)| {
            let key = format!("/services/{name}/80-tcp");
            json!({"action": "set", "key": key, "value": format!("{address}:80"), "lease": lease})
        };
        send_transaction(member, &names.iter().map(write).collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Registers instances of services with their documents, as the engines of other hosts would.
pub(crate) fn register_instances(member: SocketAddr, instances: &[(String, Ipv4Addr)]) -> anyhow::Result<()> {
    // A transaction has at most 100 writes.
    for (host, instances) in instances.chunks(50).enumerate() {
        let writes = instances.iter().flat_map(|(service, ip)| {
            let (id, address) = (format!("{:012x}", ip.to_bits()), format!("{ip}:80"));
            let document = json!({
                "service": service, "name": format!("c{id}"), "id": id, "host": format!("h{host}"), "state": "healthy",
                "ports": [{"port": 80, "protocol": "tcp", "address": address}],
            });
            [
                json!({"action": "set", "key": format!("/services/_instances/{service}/{id}"), "value": document.to_string()}),
                json!({"action": "set", "key": format!("/services/{service}/80-tcp.{id}"), "value": address}),
            ]
        });
        send_transaction(member, &Vec::from_iter(writes))?;
    }
    Ok(())
}

/// A cluster's members, whose CPU time is summed.
struct Members {
    clients: Vec<SocketAddr>,
    ids: Vec<u32>,
}

impl Members {
    fn put_host_lease(&self, host: usize, body: &str) -> anyhow::Result<()> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let target = format!("/v2/keys{}", host_lease_key(host));
        let member = self.clients[host % self.clients.len()];
        let response = request(member, "PUT", &target, &form, body.as_bytes())?;
        ensure!(response.status < 300, "{target}: {}", response.text());
        Ok(())
    }

    /// The members' CPU usage during `work`, in percent of one CPU.
    fn cpu_percent(&self, work: impl FnOnce(Instant) -> anyhow::Result<()>) -> anyhow::Result<f64> {
        let used = || self.ids.iter().copied().map(cpu_seconds).sum::<f64>();
        let (before, started) = (used(), Instant::now());
        work(started)?;
        Ok((used() - before) / started.elapsed().as_secs_f64() * 100.0)
    }

    /// Measures the store members' CPU usage when idle, and the extra usage when `hosts` hosts renew their leases.
    fn idle_and_renewal_cpu(&self, hosts: usize) -> anyhow::Result<[f64; 2]> {
        let idle = self.cpu_percent(|started| {
            wait_until(started + RENEW_INTERVAL);
            Ok(())
        })?;
        let per_second = hosts.div_ceil(usize::try_from(RENEW_INTERVAL.as_secs())?);
        let all: Vec<usize> = (0..hosts).collect();
        let renewing = self.cpu_percent(|started| {
            let mut second = started;
            for _ in 0..MEASURED_RENEW_INTERVALS {
                for due in all.chunks(per_second) {
                    wait_until(second);
                    self.renew_host_leases(due)?;
                    second += Duration::from_secs(1);
                }
            }
            wait_until(second);
            Ok(())
        })?;
        Ok([idle, renewing - idle])
    }

    /// Renews the leases of `hosts` almost simultaneously, like real hosts, which renew on whole seconds of
    /// their slightly skewed clocks.
    fn renew_host_leases(&self, hosts: &[usize]) -> anyhow::Result<()> {
        let body = format!("ttl={LEASE_TTL_SECS}&refresh=true&prevValue=own");
        thread::scope(|scope| {
            let renew = |host: usize| {
                thread::park_timeout(CLOCK_SKEW * u32::try_from(host % hosts.len())?);
                self.put_host_lease(host, &body)
            };
            let renewals: Vec<_> = hosts.iter().map(|host| scope.spawn(move || renew(*host))).collect();
            renewals
                .into_iter()
                .try_for_each(|renewal| renewal.join().map_err(|_| anyhow!("a renewal panicked"))?)
        })
    }
}

fn wait_until(time: Instant) {
    while let Some(remaining) = time
        .checked_duration_since(Instant::now())
        .filter(|remaining| !remaining.is_zero())
    {
        thread::park_timeout(remaining);
    }
}

/// Compares the CPU usage of Berth and of three etcd members, idle and while each host renews its lease
/// through one member.
pub(crate) fn measure_lease_renewal_cpu(cluster: &Cluster, names: usize) -> anyhow::Result<()> {
    let hosts = names.div_ceil(CONTAINERS_PER_HOST);
    let ours = Members {
        clients: cluster.clients(),
        ids: cluster.pids(),
    };
    let own_shares = ours.idle_and_renewal_cpu(hosts)?;
    let scratch = Scratch::new();
    let etcd = EtcdCluster::start(&scratch, ours.clients.len());
    let theirs = Members {
        clients: (0..ours.clients.len()).map(|at| etcd.client(at)).collect(),
        ids: etcd.pids(),
    };
    for host in 0..hosts {
        theirs.put_host_lease(host, &format!("ttl={LEASE_TTL_SECS}&value=own"))?;
    }
    let their_shares = theirs.idle_and_renewal_cpu(hosts)?;
    let title = format!("{names} names of {hosts} hosts on three members, share of one core");
    let row = |label: &str, at: usize| {
        let (own, their) = (own_shares[at], their_shares[at]);
        let share = |share: f64| format!("{share:.1} %");
        vec![
            label.to_owned(),
            share(own),
            share(their),
            format!("{:.2}", own / their),
        ]
    };
    print_table(
        &[&title, "Berth", "etcd", "ratio"],
        &[row("idle", 0), row("renewals", 1)],
    );
    Ok(())
}
