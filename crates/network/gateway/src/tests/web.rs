//! Proxies, affinity, causes, and the corners of HTTP/1.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;

/// A server that reads one head, and sends this.
async fn pod_saying(answer: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await.unwrap().0;
            head(&mut stream).await;
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    address
}

async fn whole(net: &Net, name: &str, request: &str) -> String {
    let (mut stream, mut answer) = (net.connect(name, 17_080, 1), String::new());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let _ = tokio::time::timeout(LIMIT, stream.read_to_string(&mut answer))
        .await
        .unwrap();
    answer
}

#[tokio::test]
async fn only_trusted_proxies_are_believed() {
    let net = Net::with(1000, &json!({"trusted_proxies": ["127.0.0.8/31"]})).await;
    net.run_changed("c", |routes| {
        routes.hosts.get_mut("blog.test").unwrap()[0].redirect = true
    })
    .await;
    let fields = "x-forwarded-for: 203.0.113.5, 192.0.2.1, 127.0.0.9\r\nx-forwarded-proto: https\r\n\
        x-forwarded-port: 444\r\nx_forwarded_ssl: on\r\nproxy-connection: 1";
    let from = async |from, first: &str, host: &str| {
        let mut stream = net.connect("a", 17_080, from);
        stream.write_all(first.as_bytes()).await.unwrap();
        ask(&mut stream, &format!("host: {host}\r\n{fields}")).await
    };
    let answer = from(8, "", "blog.test").await;
    for field in [
        "|x-forwarded-for: 192.0.2.1, 127.0.0.9, 127.0.0.8|",
        "|x-real-ip: 192.0.2.1",
        "|x-forwarded-proto: https",
        "|x-forwarded-port: 444",
        "|via: 1.1 krake",
    ] {
        assert!(answer.contains(field), "{field} in {answer}");
    }
    let header = "PROXY TCP4 198.51.100.7 127.0.0.1 9 80\r\n";
    for (address, first, client) in [(7, "", "127.0.0.7"), (8, header, "198.51.100.7")] {
        let answer = from(address, first, "shop.test").await;
        assert!(
            answer.contains(&format!("x-forwarded-for: {client}|")),
            "{answer}"
        );
        let made_up = ["https", ": 444", "ssl", "192.0.2.1", "proxy-connection"];
        assert!(
            made_up.iter().all(|text| !answer.contains(text)),
            "{answer}"
        );
        assert!(
            from(address, first, "blog.test")
                .await
                .contains("location: https://blog.test/x?y")
        );
    }
    assert!(from(7, header, "shop.test").await.contains(" 400 "));

    let (mut stream, hello) = (net.connect("a", 17_443, 8), hello("shop.test"));
    stream.write_all(header.as_bytes()).await.unwrap();
    assert!(echoes(stream, &hello).await);
}

#[tokio::test]
async fn health_is_for_hosts_of_no_application_and_names_with_only_tls_redirect() {
    let net = Net::start(1000).await;
    net.run_changed("c", |routes| {
        drop(routes.hosts.get_mut("blog.test").unwrap().remove(0))
    })
    .await;
    for (head, expected) in [
        ("HTTP/1.0", "\r\n\r\nok\n"),
        ("HTTP/1.1\r\nhost: 192.0.2.1", "\r\n\r\nok\n"),
        ("HTTP/1.1\r\nhost: shop.test", "pod: c"),
        (
            "HTTP/1.1\r\nhost: blog.test",
            "location: https://blog.test/healthz",
        ),
        (
            "HTTP/1.1\r\nhost: blog.test:17080",
            "location: https://blog.test:17443/healthz",
        ),
    ] {
        // Each of these clients ends its half of the connection at once.
        let answer = whole(&net, "a", &format!("GET /healthz {head}\r\n\r\n")).await;
        assert!(answer.contains(expected), "{answer}");
    }
}

#[tokio::test]
async fn a_client_with_affinity_gets_one_pod_at_every_gateway() {
    let (net, pods) = (
        Net::start(1000).await,
        [pod("1").await, pod("2").await, pod("3").await],
    );
    net.run_changed("c", |routes| {
        set_pods(routes, &pods);
        routes.destinations.get_mut(SHOP).unwrap().affinity = true;
    })
    .await;
    let mut used = BTreeSet::new();
    for client in 10..40 {
        let mut own = BTreeSet::new();
        for (name, port) in [("a", 17_080), ("b", 17_080), ("c", 17_080), ("a", 17_500)] {
            let answer = ask(&mut net.connect(name, port, client), "host: shop.test").await;
            own.insert(answer.split_once("pod: ").unwrap().1[..1].to_owned());
        }
        assert_eq!(own.len(), 1, "{client}");
        used.append(&mut own);
    }
    assert!(used.len() > 1);
}

#[tokio::test]
async fn each_failure_has_a_cause_and_its_page_names_no_place() {
    let net = Net::start(1000).await;
    // Bound, so that no other test gets the port, but it does not listen.
    let closed = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    closed
        .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
        .unwrap();
    let cut = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
    let cases = [
        (
            "pod_refused",
            closed.local_addr().unwrap().as_socket().unwrap(),
        ),
        ("pod_closed", pod_saying(String::new()).await),
        ("bad_answer", pod_saying("SSH-2.0\r\n\r\n".to_owned()).await),
        ("answer_broken", pod_saying(cut.to_owned()).await),
    ];
    for (cause, pod) in cases {
        net.run_changed("c", |routes| set_pods(routes, &[pod]))
            .await;
        // At `b`, the cause has come over two links.
        let (mut stream, mut page) = (net.connect("b", 17_080, 1), String::new());
        ask(&mut stream, "host: shop.test").await;
        let _ = stream.read_to_string(&mut page).await;
        let is_told = page.ends_with(&format!("[{cause}]\n")) || cause == "answer_broken";
        assert!(is_told && !page.contains("127."), "{cause}: {page}");
        let poll = net.at("b").poll();
        let usage = &poll.usage["default/shop"];
        assert_eq!(usage.last_error.as_ref().unwrap().cause, cause);
        assert_eq!((usage.errors[cause], poll.causes[cause]), (1, 1));
    }
    let poll = net.at("b").poll();
    let usage = &poll.usage["default/shop"];
    assert_eq!((usage.requests, usage.recent.errors), ([0, 1, 0, 0, 3], 4));
    assert_eq!((poll.errors["unavailable"], poll.errors["broken"]), (1, 3));
    assert!(net.at("c").poll().usage.is_empty());
}

#[tokio::test]
async fn unusual_answers_pass_and_a_pod_can_refuse_an_upload_before_it_is_sent() {
    let net = Net::start(1000).await;
    let fields = String::from_iter((0..110).map(|at| format!("field-{at} : 1\r\n")));
    let refusal = format!("HTTP/1.1 413 Too Large\r\n{fields}content-length: 0\r\n\r\n");
    let pod = pod_saying(refusal).await;
    net.run_changed("a", |routes| set_pods(routes, &[pod]))
        .await;
    let upload = "host: shop.test\r\nexpect: 100-continue\r\ncontent-length: 20000000";
    let answer = ask(&mut net.connect("a", 17_080, 1), upload).await;
    assert!(
        answer.starts_with("HTTP/1.1 413 ") && answer.contains("field-109: 1"),
        "{answer}"
    );
}

#[tokio::test]
async fn connections_that_get_only_the_gateway_s_own_answers_have_a_limit() {
    let (net, mut held) = (Net::start(100).await, Vec::new());
    net.run_at("a").await;
    for _ in 0..90 {
        let mut stream = net.connect("a", 17_080, 1);
        let request = b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n";
        stream.write_all(request).await.unwrap();
        assert!(head(&mut stream).await.unwrap().contains(" 200 "));
        held.push(stream);
    }
    until("some are closed", || {
        net.at("a").poll().traffic["http"].open == 64
    })
    .await;
    assert!(net.get("a", "shop.test").await.contains("pod: a"));
}
