//! Tests against scripted registries on the loopback interface.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

use crate::{Credentials, Registries, RegistryOptions, Repository};

struct Server {
    address: SocketAddr,
    /// The path and query of each request, recorded before its response is sent.
    targets: Receiver<String>,
}

/// Starts a server whose `respond` returns the status and headers, and the body, for a request's target.
fn serve(respond: impl Fn(&str) -> (String, &'static str) + Send + 'static) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, targets) = channel();

    std::thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let request = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let target = request[0].split(' ').nth(1).unwrap();
            sender.send(target.to_owned()).unwrap();

            let (head, body) = respond(target);
            let length = body.len();
            let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
            socket.write_all(response.as_bytes()).unwrap();
        }
    });
    Server { address, targets }
}

fn repository_of(server: &Server) -> Repository {
    let credentials = Credentials::from_json(br#"{"username":"ann","password":"secret"}"#);
    let registries = Registries::new(RegistryOptions::default());
    let repository = registries.repository(&server.address.to_string(), "app", credentials);
    repository.upstream().scheme.set("http").unwrap();
    repository
}

#[tokio::test]
async fn tag_list_follows_only_links_to_the_next_page() {
    let registry = serve(|target| {
        let (links, body) = match target.strip_prefix("/v2/app/tags/list").unwrap() {
            "" => (r#"</v2/app/tags/list?page=2>; rel="next""#, r#"{"tags":["a"]}"#),
            "?page=2" => (r#"<list>; rel="prev", <list?page=3>; rel="next""#, r#"{"tags":["b"]}"#),
            "?page=3" => ("<?page=4>; rel=next", r#"{"tags":null}"#),
            _ => (r#"<?page=3>; rel="prev""#, r#"{"tags":["c"]}"#),
        };
        (format!("200 OK\r\nLink: {links}"), body)
    });
    assert_eq!(repository_of(&registry).tags().await.unwrap(), ["a", "b", "c"]);
}

#[tokio::test]
async fn tag_list_of_endless_empty_pages_fails() {
    let registry = serve(|target| (format!("200 OK\r\nLink: <{target}>; rel=\"next\""), r#"{"tags":[]}"#));
    let error = repository_of(&registry).tags().await.unwrap_err();
    let expected = format!("{}: list of tags: more than 100 pages are empty", registry.address);
    assert_eq!(error.to_string(), expected);
}

#[tokio::test]
async fn challenge_of_a_redirect_target_gets_no_password() {
    let token_server = serve(|_| ("200 OK".to_owned(), r#"{"token":"t"}"#));
    let realm = format!("http://{}/token", token_server.address);
    let storage = serve(move |_| (format!("401 No\r\nWWW-Authenticate: Bearer realm=\"{realm}\""), ""));
    let location = format!("http://{}/file", storage.address);
    let registry = serve(move |_| (format!("307 Moved\r\nLocation: {location}"), ""));

    let error = repository_of(&registry).manifest("1").await.unwrap_err();
    assert!(
        error.to_string().contains("it redirects to 127.0.0.1, which"),
        "{error}"
    );
    assert_eq!(token_server.targets.try_iter().count(), 0);

    // The same challenge counts when it is the registry's own.
    repository_of(&storage).manifest("1").await.unwrap_err();
    assert_eq!(token_server.targets.try_iter().count(), 1);
}
