//! The events of all hosts as one stream.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::head::{API_VERSION, Head};
use super::{Door, refuse};
use crate::refusal::Refusal;

/// Events on their way to a client that reads slowly; then the hosts wait.
const WAITING: usize = 64;
/// The longest event.
const LONGEST: usize = 1 << 20;

impl Door {
    /// Ends when all hosts have said everything, which they do if the client named an end.
    pub(super) async fn events(self: &Arc<Self>, head: &Head, mut client: UnixStream) -> io::Result<()> {
        let (sender, mut events) = mpsc::channel(WAITING);
        let mut hosts = JoinSet::new();
        // What the engine of this host refuses, it says itself.
        let begin = head.parameter("since").unwrap_or_else(|| "1".to_owned());
        let check = head.with_parameter("until", &begin);
        match self.host.ask(&self.host.id, &check, super::LONGEST_ANSWER).await {
            Ok(answer) if answer.status.is_client_error() => {
                return super::answer(
                    &mut client,
                    answer.status,
                    &answer.document::<Value>().unwrap_or_default(),
                )
                .await;
            }
            Ok(_) => {}
            Err(refusal) => return refuse(&mut client, &refusal).await,
        }
        for host in self.hosts() {
            let (door, target, sender) = (Arc::clone(self), head.target.clone(), sender.clone());
            hosts.spawn(async move {
                if let Err(refusal) = door.listen(&host.id, &host.name, &target, sender).await {
                    tracing::debug!(
                        host = host.name,
                        reason = refusal.message,
                        "the events of a host are missing"
                    );
                }
            });
        }
        drop(sender);
        let begin = format!(
            "HTTP/1.1 200 OK\r\nApi-Version: {API_VERSION}\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\
             Connection: close\r\n\r\n"
        );
        client.write_all(begin.as_bytes()).await?;
        let disconnected = super::forward::disconnected(&client)?;
        let sending = async {
            while let Some(event) = events.recv().await {
                let event: String = event;
                let chunk = format!("{:x}\r\n{event}\r\n", event.len());
                client.write_all(chunk.as_bytes()).await?;
            }
            client.write_all(b"0\r\n\r\n").await?;
            client.shutdown().await
        };
        tokio::select! {
            sent = sending => sent,
            () = disconnected => Ok(()),
        }
    }

    async fn listen(
        &self,
        id: &str,
        name: &str,
        target: &str,
        events: mpsc::Sender<String>,
    ) -> Result<(), Refusal> {
        let failed = |error: hyper::Error| Refusal::failed("hearing of events", &error);
        let engine = self.host.connect(id).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(engine)).await.map_err(failed)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { drop(connection.await) });
        let request = Request::builder().uri(target).header(header::HOST, "berth");
        let request = request.body(Empty::<Bytes>::new());
        let request = request.map_err(|error| Refusal::failed("asking for events", &error))?;
        let mut body = sender.send_request(request).await.map_err(failed)?.into_body();
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(failed)?.into_data() else {
                continue;
            };
            buffer.extend_from_slice(&data);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                let Some(event) = named(&line, name) else { continue };
                if events.send(event).await.is_err() {
                    return Ok(());
                }
            }
            if buffer.len() > LONGEST {
                return Err(Refusal::unavailable("an event has no end"));
            }
        }
        Ok(())
    }
}

/// An event with the name of its host, as classic Swarm had it.
fn named(line: &[u8], host: &str) -> Option<String> {
    let mut event: Value = serde_json::from_slice(line).ok()?;
    if let Some(attributes) = event["Actor"]["Attributes"].as_object_mut() {
        attributes.insert("node.name".to_owned(), json!(host));
    }
    Some(format!("{event}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_names_its_host() {
        let line = br#"{"Action":"start","Actor":{"Attributes":{"name":"web"}}}"#;
        let event = named(line, "b").expect("an event");
        assert_eq!(
            event,
            "{\"Action\":\"start\",\"Actor\":{\"Attributes\":{\"name\":\"web\",\"node.name\":\"b\"}}}\n"
        );
        assert_eq!(named(b"\r\n", "b"), None);
    }
}
