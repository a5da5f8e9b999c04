//! Exec sessions, tunnels and terminal resizing.

use berth_wire::docker::{ExecConfig, ExecInspect, ExecStart, IdResponse};
use http::Method;

use super::{API_PREFIX, EngineClient, check_status, percent_encode_name, to_json};
use crate::console::Size;
use crate::error::SdkError;
use crate::etcd::Query;
use crate::streams::Attached;
use crate::transport::Call;

impl EngineClient {
    /// Creates an exec instance in a running container and returns its ID.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container is not running or is paused.
    pub async fn create_exec(&self, container: &str, config: &ExecConfig) -> Result<String, SdkError> {
        let path = format!("{API_PREFIX}/containers/{}/exec", percent_encode_name(container));
        let call = Call::new(Method::POST, path).body("application/json", to_json(config)?);
        let created: IdResponse = self.request_json(call).await?;
        Ok(created.id)
    }

    /// Starts an exec instance and attaches to it.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn start_exec(&self, id: &str, start: &ExecStart) -> Result<Attached, SdkError> {
        let call = Call::new(
            Method::POST,
            format!("{API_PREFIX}/exec/{}/start", percent_encode_name(id)),
        );
        self.upgrade(call.body("application/json", to_json(start)?)).await
    }

    /// Connects to a TCP port of a container, through its host. The frames are the bytes as they arrive.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container does not accept the connection.
    #[doc(hidden)]
    pub async fn tunnel(&self, container: &str, port: u16) -> Result<Attached, SdkError> {
        let path = format!(
            "{API_PREFIX}/containers/{}/tunnel/{port}",
            percent_encode_name(container)
        );
        Ok(self.upgrade(Call::new(Method::POST, path)).await?.raw(true))
    }

    /// Starts an exec instance in detached mode.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn start_exec_detached(&self, id: &str) -> Result<(), SdkError> {
        let start = ExecStart {
            detach: true,
            ..ExecStart::default()
        };
        let call = Call::new(
            Method::POST,
            format!("{API_PREFIX}/exec/{}/start", percent_encode_name(id)),
        );
        let call = call.body("application/json", to_json(&start)?);
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }

    /// Returns an exec instance's state and exit code.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn inspect_exec(&self, id: &str) -> Result<ExecInspect, SdkError> {
        self.get(&format!("/exec/{}/json", percent_encode_name(id)), &Query::new())
            .await
    }

    /// Resizes a container's TTY.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container is not running or has no TTY.
    pub async fn resize(&self, container: &str, size: Size) -> Result<(), SdkError> {
        self.post_container_action(container, "/resize", &terminal_size_query(size))
            .await
    }

    /// Resizes an exec instance's TTY.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn resize_exec(&self, id: &str, size: Size) -> Result<(), SdkError> {
        let path =
            terminal_size_query(size).append_to(&format!("{API_PREFIX}/exec/{}/resize", percent_encode_name(id)));
        let reply = self.transport.send(Call::new(Method::POST, path)).await?;
        check_status(&self.transport, &reply)
    }
}

fn terminal_size_query(size: Size) -> Query {
    let mut query = Query::new();
    query.add_optional("h", Some(size.rows));
    query.add_optional("w", Some(size.columns));
    query
}
