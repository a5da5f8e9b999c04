//! A gateway in front of a member that offers only `berth-store/1`.

use berth_wire::access::{KeyScope, Person, Role};
use tokio::io::{AsyncReadExt as _, duplex};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::identity::ca::{generate_ca, generate_key_pair};
use crate::identity::local_host::{CA_CERT_FILE, ClusterDir, HOST_PEM_FILE};

const REQUEST: &str = "GET /v2/keys/private HTTP/1.1\r\n\r\n";

fn open_transport(dir: ClusterDir) -> Arc<PeerTransport> {
    let (ca, (private, public)) = (generate_ca().unwrap(), generate_key_pair().unwrap());
    std::fs::create_dir_all(dir.path("")).unwrap();
    dir.write(CA_CERT_FILE, &ca.certificate).unwrap();
    dir.write(
        HOST_PEM_FILE,
        &(private + &ca.sign(&HostId::new("host"), &public).unwrap()),
    )
    .unwrap();
    Arc::new(PeerTransport::open(dir).unwrap())
}

#[tokio::test]
async fn an_older_member_never_gets_the_request_of_an_identified_client() {
    let data = tempfile::tempdir().unwrap();
    let transport = open_transport(ClusterDir::in_data_dir(data.path()));
    let mut config = rustls::ServerConfig::clone(transport.acceptor().config());
    config.alpn_protocols = vec![b"berth-store/1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = vec![listener.local_addr().unwrap().to_string()];
    let key = Arc::new(RwLock::new(HeaderValue::from_static("key")));
    let upstreams = Upstreams::new(transport, members, key, WebPages::default()).unwrap();

    let scope = KeyScope {
        name: "web".to_owned(),
        read: Vec::new(),
        write: Vec::new(),
    };
    let person = Person {
        name: "eve".to_owned(),
        role: Role::ReadOnly,
    };
    for (identity, is_served) in [
        (Identity::Anonymous, true),
        (Identity::Host, true),
        (ClientInfo::container(scope).identity, false),
        (Identity::Person(person), false),
        (Identity::Certified("app".to_owned()), false),
    ] {
        let info = ClientInfo {
            identity,
            ..ClientInfo::host()
        };
        let (mut client, mut gateway) = duplex(4096);
        client.write_all(REQUEST.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let (mut received, mut response) = (String::new(), String::new());
        let member = async {
            // The gateway may hang up during the handshake's last step.
            if let Ok(mut stream) = acceptor.accept(listener.accept().await.unwrap().0).await {
                let mut bytes = Vec::new();
                drop(stream.read_to_end(&mut bytes).await);
                received = String::from_utf8_lossy(&bytes).into_owned();
                drop(stream.shutdown().await);
            }
        };
        let (result, ()) = tokio::join!(upstreams.forward(&mut gateway, &info), member);
        drop(gateway);
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(received, if is_served { REQUEST } else { "" }, "{info:?}: {result:?}");
        let is_rejected = response.starts_with("HTTP/1.1 503") && response.ends_with(OLD_MEMBERS_MESSAGE);
        assert_eq!(is_rejected, !is_served, "{info:?}: {response}");
    }
}
