//! A DNS server that a test is itself, with SRV and A records.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// How often the server looks whether it is to end.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

const TYPE_A: u16 = 1;
const TYPE_SRV: u16 = 33;

/// A DNS server. Dropping it ends it.
#[derive(Debug)]
pub struct Dns {
    address: SocketAddr,
    query_count: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// What a name has, by its name and type.
pub type Zone = BTreeMap<(String, u16), Vec<Vec<u8>>>;

fn name_bytes(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.').filter(|label| !label.is_empty()) {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.push(0);
    bytes
}

fn srv(port: u16, target: &str) -> Vec<u8> {
    let mut data = vec![0, 0, 0, 10];
    data.extend_from_slice(&port.to_be_bytes());
    data.extend(name_bytes(target));
    data
}

/// The answer to a query of one question.
fn build_response(zone: &Zone, query: &[u8]) -> Option<Vec<u8>> {
    let mut offset = 12;
    let mut labels = Vec::new();
    loop {
        let length = usize::from(*query.get(offset)?);
        offset += 1;
        if length == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(query.get(offset..offset + length)?).to_lowercase());
        offset += length;
    }
    let record_type = u16::from_be_bytes([*query.get(offset)?, *query.get(offset + 1)?]);
    let question = query.get(12..offset + 4)?;
    let name = labels.join(".");
    let records = zone
        .get(&(name.clone(), record_type))
        .map_or(&[][..], Vec::as_slice);
    let known = zone.keys().any(|(known, _)| *known == name);
    let mut out = query[..2].to_vec();
    // An answer, with authority, and recursion as it was wished; NXDOMAIN for names that are not there.
    out.extend_from_slice(&[0x85, if known { 0x80 } else { 0x83 }]);
    out.extend_from_slice(&[0, 1]);
    out.extend_from_slice(&u16::try_from(records.len()).unwrap().to_be_bytes());
    out.extend_from_slice(&[0, 0, 0, 0]);
    out.extend_from_slice(question);
    for data in records {
        // The name of the question, the type, IN, a minute.
        out.extend_from_slice(&[0xc0, 12]);
        out.extend_from_slice(&record_type.to_be_bytes());
        out.extend_from_slice(&[0, 1, 0, 0, 0, 60]);
        out.extend_from_slice(&u16::try_from(data.len()).unwrap().to_be_bytes());
        out.extend_from_slice(data);
    }
    Some(out)
}

impl Dns {
    /// Starts it on loopback, on a free port.
    ///
    /// # Panics
    /// When there is no port.
    #[must_use]
    pub fn start(zone: Zone) -> Self {
        Self::start_at(SocketAddr::from(([127, 0, 0, 1], 0)), zone)
    }

    /// Starts it at an address.
    ///
    /// # Panics
    /// When the address is in use.
    #[must_use]
    pub fn start_at(address: SocketAddr, zone: Zone) -> Self {
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_read_timeout(Some(STOP_POLL_INTERVAL)).unwrap();
        let address = socket.local_addr().unwrap();
        let (query_count, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (counter, stop_flag) = (Arc::clone(&query_count), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut query = [0; 1500];
            while !stop_flag.load(Ordering::Relaxed) {
                let Ok((length, from)) = socket.recv_from(&mut query) else {
                    continue;
                };
                counter.fetch_add(1, Ordering::Relaxed);
                if let Some(response) = build_response(&zone, &query[..length]) {
                    // Who asked may have gone.
                    drop(socket.send_to(&response, from));
                }
            }
        });
        Self {
            address,
            query_count,
            stop,
            thread: Some(thread),
        }
    }

    /// Where it is asked.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// How often it was asked.
    #[must_use]
    pub fn query_count(&self) -> usize {
        self.query_count.load(Ordering::Relaxed)
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// SRV records of a name, all of them at `localhost`.
#[must_use]
pub fn srv_zone(name: &str, ports: &[u16]) -> Zone {
    let mut zone = Zone::new();
    // A name that members and clients, who ask their system for its address, know as well.
    let records = ports.iter().map(|port| srv(*port, "localhost."));
    zone.insert((name.to_owned(), TYPE_SRV), records.collect());
    zone.insert(("localhost".to_owned(), TYPE_A), vec![vec![127, 0, 0, 1]]);
    zone
}
