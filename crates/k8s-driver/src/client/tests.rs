//! Credentials that change, clusters that ask for patience, and certificates that `kubectl` takes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use krake_driver::{Backend as _, Code, Copies as _};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use serde_json::{Value, json};

use super::*;
use crate::KubernetesBackend;
use crate::testing::{Fault, Objects, SYSTEM, config, config_of};

/// A credential plugin that prints the token in the file `token` beside it, and notes each start.
fn plugin(directory: &Path) -> Value {
    let path = directory.join("plugin");
    let script = r#"#!/bin/sh
cd "$(dirname "$0")" && echo x >> starts
printf '{"kind": "ExecCredential", "status": {"token": "%s"}}' "$(cat token)"
"#;
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": path}})
}

async fn backend(cluster: &Arc<Objects>, directory: &Path, user: &Value) -> KubernetesBackend {
    let address = cluster.serve().await;
    let config = config_of(directory, &address, user);
    KubernetesBackend::new(config).await.unwrap()
}

#[tokio::test]
async fn a_plugin_is_asked_again_when_the_cluster_refuses_its_token() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = Arc::<Objects>::default();
    let tell = |token: &str| std::fs::write(scratch.path().join("token"), token).unwrap();
    let user = plugin(scratch.path());
    let backend = backend(&cluster, scratch.path(), &user).await;
    for token in ["first", "second"] {
        tell(token);
        *cluster.token.lock() = Some(token.to_owned());
        backend.collect_garbage().await.unwrap();
    }
    let starts = || std::fs::read_to_string(scratch.path().join("starts")).unwrap();
    assert_eq!(starts().lines().count(), 2);
    // A plugin that does not help is not started for every request.
    *cluster.token.lock() = Some("other".to_owned());
    for _ in 0..5 {
        assert_eq!(
            backend.collect_garbage().await.unwrap_err().code,
            Code::Unreachable
        );
    }
    assert_eq!(starts().lines().count(), 2);
}

#[tokio::test]
async fn a_plugin_that_fails_is_a_cluster_that_does_not_answer() {
    let scratch = tempfile::tempdir().unwrap();
    let user = json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh",
        "args": ["-c", "echo no identity provider >&2; exit 3"]}});
    let backend = backend(&Arc::default(), scratch.path(), &user).await;
    let error = backend.identity().await.unwrap_err();
    assert_eq!(error.code, Code::Unreachable);
    let why = "the credential plugin `sh` failed with exit status: 3: no identity provider";
    assert!(error.message.contains(why), "{error}");
}

#[tokio::test]
async fn a_token_file_may_end_with_a_line_end() {
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("token");
    std::fs::write(&file, "secret\n").unwrap();
    let cluster = Arc::<Objects>::default();
    *cluster.token.lock() = Some("secret".to_owned());
    let backend = backend(&cluster, scratch.path(), &json!({"tokenFile": file})).await;
    backend.identity().await.unwrap();
}

#[tokio::test]
async fn a_busy_cluster_is_asked_again_when_it_says_and_is_not_lost() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = Arc::<Objects>::default();
    let address = cluster.serve().await;
    let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
    let backend = backend.unwrap();
    let busy = |seconds: u32| Fault {
        code: 429,
        retry_after: Some(seconds),
        ..Fault::default()
    };
    cluster
        .faults
        .lock()
        .insert(SYSTEM.to_owned(), vec![busy(1)]);
    backend.identity().await.unwrap();
    let asked = cluster.asked.lock().clone();
    assert_eq!(asked.iter().filter(|path| *path == SYSTEM).count(), 2);

    // A cluster that wants a longer pause answers all the same.
    let namespaces = "/api/v1/namespaces".to_owned();
    cluster
        .faults
        .lock()
        .insert(namespaces, vec![busy(3600); 2]);
    let error = backend.collect_garbage().await.unwrap_err();
    assert_eq!(error.code, Code::Busy, "{error}");
    backend.inventory().await.unwrap();
}

#[test]
fn certificates_that_kubectl_takes_are_taken() {
    let root = include_bytes!("../../../base/tls/certificates/self-signed.crt");
    let root = CertificateDer::from_pem_slice(root).unwrap();
    let mut config = kube::Config::new(http::Uri::from_static("https://127.0.0.1:6443"));
    config.root_cert = Some(vec![root.to_vec()]);
    let certificates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../base/tls/certificates");
    let file = |name: &str| Some(certificates.join(name).display().to_string());
    let user = AuthInfo {
        client_certificate: file("version-1.crt"),
        client_key: file("version-1.key"),
        ..AuthInfo::default()
    };
    let identity = credentials::identity_of(&user).unwrap();
    let settings = tls::settings(&config, identity.as_ref()).unwrap();
    assert!(settings.client_auth_cert_resolver.has_certs());

    let verifier = krake_tls::Verifier::new(std::slice::from_ref(&root)).unwrap();
    let verify = |name: &'static str, year: u64| {
        let name = ServerName::try_from(name).unwrap();
        let then = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
        verifier.verify_server_cert(&root, &[], &name, &[], then)
    };
    verify("127.0.0.1", 2030).unwrap();
    verify("kubernetes", 2030).unwrap();
    verify("other", 2030).unwrap_err();
    verify("127.0.0.1", 2020).unwrap_err();
    verify("127.0.0.1", 2200).unwrap_err();
}

/// Whether a client with these settings completes a handshake with a server that is its own CA.
fn accepts(
    client: &Arc<rustls::ClientConfig>,
    server: &rcgen::CertifiedKey<rcgen::KeyPair>,
) -> bool {
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(server.signing_key.serialize_der().into());
    let provider = Arc::clone(client.crypto_provider());
    let settings = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![server.cert.der().clone()], key)
        .unwrap();
    let mut server = rustls::ServerConnection::new(Arc::new(settings)).unwrap();
    let name = ServerName::try_from("kubernetes").unwrap();
    let mut client = rustls::ClientConnection::new(Arc::clone(client), name).unwrap();
    let (mut hello, mut answer) = (Vec::new(), Vec::new());
    client.write_tls(&mut hello).unwrap();
    server.read_tls(&mut &hello[..]).unwrap();
    server.process_new_packets().unwrap();
    server.write_tls(&mut answer).unwrap();
    client.read_tls(&mut &answer[..]).unwrap();
    client.process_new_packets().is_ok() && !client.is_handshaking()
}

#[test]
fn a_pod_accepts_an_api_server_that_is_its_own_ca_and_follows_the_file() {
    let [first, second] = [(); 2].map(|()| {
        let mut settings = rcgen::CertificateParams::new(["kubernetes".to_owned()]).unwrap();
        settings.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let signing_key = rcgen::KeyPair::generate().unwrap();
        let cert = settings.self_signed(&signing_key).unwrap();
        rcgen::CertifiedKey { cert, signing_key }
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, first.cert.pem()).unwrap();
    let mut config = kube::Config::new(http::Uri::from_static("https://kubernetes"));
    config.root_cert = Some(vec![first.cert.der().to_vec()]);
    config.root_cert_file = Some(file.path().to_owned());
    let client = Arc::new(tls::settings(&config, None).unwrap());
    assert!(accepts(&client, &first) && !accepts(&client, &second));
    std::fs::write(&file, second.cert.pem()).unwrap();
    assert!(accepts(&client, &second) && !accepts(&client, &first));
}

#[tokio::test]
async fn only_a_read_is_sent_again_after_a_closed_connection() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for answers in [false, true].into_iter().cycle() {
            let mut stream = listener.accept().await.unwrap().0;
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            if answers {
                let answer = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        }
    });
    let client = client(kube::Config::new(server.parse().unwrap()), None).unwrap();
    for (method, is_answered) in [("GET", true), ("DELETE", false)] {
        let request = Request::builder().method(method).uri("/api");
        let answer = client.request_text(request.body(Vec::new()).unwrap()).await;
        assert_eq!(answer.is_ok(), is_answered, "{method}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_silent_connection_is_probed() {
    let scratch = tempfile::tempdir().unwrap();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let backend = KubernetesBackend::new(config(scratch.path(), &address.to_string())).await;
    let backend = backend.unwrap();
    let probed = async {
        let (_stream, client) = server.accept().await.unwrap();
        let ends = [client, address]
            .map(|end| format!("0100007F:{:04X}", end.port()))
            .join(" ");
        // The kernel shows a socket's timer for keepalive as `02`.
        let has_timer = |line: &str| line.contains(&ends) && line.contains(" 02:");
        while !std::fs::read_to_string("/proc/net/tcp")
            .unwrap()
            .lines()
            .any(has_timer)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = probed => {}
        answer = backend.identity() => panic!("no probe is planned: {answer:?}"),
    }
}
