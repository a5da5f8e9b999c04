//! Flags of `berth notify`.

use berth_sdk::Endpoint;
use clap::{ArgGroup, Args};

/// Send alerts to a command or webhook when a problem begins or ends, or a service loses instances.
///
/// It reports what `berth status` lists, with the delays of the cluster's own alerts and without details, and a store
/// that it cannot reach. Events within one second share one JSON alert: `text` is a readable summary, and `notices` has
/// the fields of each event. Delivery is attempted five times. Restarts, finished jobs and the tasks that a deploy or
/// drain replaces are not reported. It reconnects for ever, also over ssh. For a chat, the cluster needs no such
/// process: see --notify-url of `berth cluster set`.
///
/// Example: berth notify --url "$CHAT_HOOK"
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("receiver").required(true).multiple(true))]
pub(crate) struct NotifyArgs {
    /// Command to run for each alert; it gets the JSON on standard input
    #[arg(long, value_name = "COMMAND", group = "receiver")]
    pub(crate) command: Option<String>,
    /// Webhook URL to POST each JSON alert to
    #[arg(long, value_name = "URL", value_parser = parse_url, group = "receiver")]
    pub(crate) url: Option<HookUrl>,
    /// Services to report on; defaults to all
    #[arg(long, value_name = "NAME[,..]", value_delimiter = ',')]
    pub(crate) service: Vec<String>,
    /// Key prefix under which engines register containers
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
}

/// The webhook URL that alerts are sent to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HookUrl {
    pub(crate) server: Endpoint,
    /// The webhook URL's path, including the query string.
    pub(crate) path: String,
}

fn parse_url(text: &str) -> Result<HookUrl, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let port = match scheme {
        "http" => 80,
        "https" => 443,
        _ => return Err("it must begin with http:// or https://".to_owned()),
    };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (server, path) = rest.split_at(end);
    let server = Endpoint::parse(&format!("{scheme}://{server}"), Some(port));
    let path = path.split('#').next().unwrap_or_default();
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok(HookUrl {
        server: server.map_err(|error| error.reason.to_owned())?,
        path: format!("{slash}{path}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_webhook_urls() {
        for (text, server, path) in [
            (
                "https://a.example/hooks/x?y=z#top",
                "https://a.example:443",
                "/hooks/x?y=z",
            ),
            ("http://[::1]:8080", "http://[::1]:8080", "/"),
            ("http://h?x", "http://h:80", "/?x"),
        ] {
            let parsed = parse_url(text).expect("a URL");
            assert_eq!(
                (parsed.server.to_string().as_str(), parsed.path.as_str()),
                (server, path)
            );
        }
        for text in ["", "a.example", "ftp://h", "http://", "http://u:p@h/", "http://h:x/"] {
            assert!(parse_url(text).is_err(), "{text}");
        }
    }
}
