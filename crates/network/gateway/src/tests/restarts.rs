//! What a gateway that stops owes its clients, and those of other gateways.

use super::*;

/// A server that is always in the middle of a request.
async fn slow_pod() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                while head(&mut stream).await.is_some() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn no_write_is_sent_to_a_gateway_that_is_about_to_end() {
    let (net, pod) = (Net::start(1000).await, slow_pod().await);
    net.run_changed("c", |routes| set_pods(routes, &[pod]))
        .await;
    let mut client = net.connect("a", 17_080, 1);
    let mut write = async || {
        let request = b"POST / HTTP/1.1\r\nhost: shop.test\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.unwrap();
        let answer = head(&mut client).await.unwrap();
        assert!(answer.contains(" 204 "), "{answer}");
    };
    write().await;
    let old = net.at("c");
    let restart = async {
        old.stop().await;
        assert!(old.slots.is_idle(), "the end of the process cuts a request");
        Gateway::start(old.config.clone(), &old.directory, 1000).unwrap()
    };
    let writes = async {
        while !old.ended.is_cancelled() {
            write().await;
        }
    };
    tokio::join!(restart, writes);
}

#[tokio::test]
async fn a_gateway_that_stops_answers_one_more_request_on_each_connection() {
    let net = Net::start(1000).await;
    let (mut clients, gateway) = ([(); 10].map(|()| net.connect("a", 17_080, 1)), net.at("a"));
    until("all are accepted", || {
        gateway.poll().traffic["http"].open == 10
    })
    .await;
    assert!(!gateway.slots.is_idle());
    assert!(
        !ask(&mut clients[0], "host: shop.test")
            .await
            .contains("close")
    );
    let late = async {
        until("the port is closed", || {
            std::net::TcpListener::bind(gateway.config.http[0]).is_ok()
        })
        .await;
        // These need new links from a site that only dials out.
        futures::future::join_all(clients.iter_mut().map(|one| ask(one, "host: shop.test"))).await
    };
    for answer in tokio::join!(gateway.stop(), late).1 {
        assert!(
            answer.contains("pod: c") && answer.contains("connection: close"),
            "{answer}"
        );
    }
}

async fn echoes_a_byte(stream: &mut TcpStream) -> bool {
    let echo = async { stream.write_u8(1).await.is_ok() && stream.read_u8().await.is_ok() };
    tokio::time::timeout(LIMIT, echo).await.unwrap()
}

/// Has a gateway retire, and starts its successor. Returns the task that ends with the old one.
async fn renew(net: &mut Net, name: &str) -> tokio::task::JoinHandle<()> {
    let old = Arc::clone(net.at(name));
    let (config, directory) = (old.config.clone(), old.directory.clone());
    let retiring = Arc::clone(&old);
    let task = tokio::spawn(async move { retiring.retire().await });
    old.ended.cancelled().await;
    let new = Gateway::start(config, &directory, 1000).unwrap();
    new.hears_node(true);
    net.gateways.get_mut(name).unwrap().0 = new;
    task
}

#[tokio::test]
async fn a_stream_outlasts_both_of_its_gateways_and_they_end_with_it() {
    let mut net = Net::start(1000).await;
    let mut open = net.connect("a", 17_500, 1);
    assert!(echoes_a_byte(&mut open).await);
    let old = [renew(&mut net, "c").await, renew(&mut net, "a").await];
    assert!(net.get("a", "shop.test").await.contains("pod: c"));
    assert!(old.iter().all(|task| !task.is_finished()));
    assert!(echoes(open, b"still there").await);
    let ended = tokio::time::timeout(LIMIT, futures::future::try_join_all(old));
    ended.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_retired_gateway_obeys_an_offer_that_is_withdrawn() {
    let mut net = Net::start(1000).await;
    for gateway in ["a", "c"] {
        calls::offer(&net, gateway, &["other"]).await;
    }
    let mut open = net.connect("a", 17_600, 3);
    assert!(echoes_a_byte(&mut open).await);
    let old = renew(&mut net, "a").await;
    assert!(echoes_a_byte(&mut open).await);
    calls::offer(&net, "a", &[]).await;
    tokio::time::timeout(LIMIT, old).await.unwrap().unwrap();
    assert!(!echoes_a_byte(&mut open).await);
}

#[tokio::test]
async fn a_retired_gateway_ends_after_its_time_and_writes_no_file() {
    let net = Net::with(1000, &serde_json::json!({"drain_time": "1s"})).await;
    let (mut open, old) = (net.connect("a", 17_500, 1), net.at("a"));
    assert!(echoes_a_byte(&mut open).await);
    std::fs::remove_dir_all(&old.directory).unwrap();
    std::fs::create_dir(&old.directory).unwrap();
    tokio::time::timeout(LIMIT, old.retire()).await.unwrap();
    assert!(echoes_a_byte(&mut open).await);
    assert_eq!(old.directory.read_dir().unwrap().count(), 0);
}
