//! Applications at several sites.

use std::net::SocketAddr;

use krake_traffic::routes::Several;
use tokio::net::TcpListener;

use super::{LIMIT, Net, SHOP, ask, echoes, until};
use crate::links::Onward;
use crate::reach::{Hop, Scope};

impl Net {
    /// Gives `shop` a copy at each gateway, with these pods.
    async fn share(&self, pods: [&[SocketAddr]; 3]) {
        for ((name, (gateway, _)), pods) in self.gateways.iter().zip(pods) {
            let mut routes = self.routes(name, "nowhere");
            let shop = routes.destinations.get_mut(SHOP).unwrap();
            shop.copies = ["c", "b", "a"].map(str::to_owned).into();
            shop.several = Some(Several {
                equals: 3,
                ready: 3,
            });
            let local = routes.local.as_mut().unwrap();
            local.endpoints.insert(SHOP.to_owned(), pods.to_vec());
            gateway.take(routes).await;
        }
    }

    /// Asks at a gateway until the pod of that name answers. No request may fail meanwhile.
    async fn comes_to(&self, gateway: &str, pod: &str) {
        let asking = async {
            loop {
                let answer = self.get(gateway, "shop.test").await;
                assert!(answer.contains(" 200 "), "{answer}");
                if answer.contains(&format!("pod: {pod}")) {
                    break;
                }
            }
        };
        tokio::time::timeout(LIMIT, asking).await.expect(pod);
    }

    fn first_hop(&self, gateway: &str) -> Hop {
        self.at(gateway).hops(SHOP, Scope::Public).remove(0)
    }
}

#[tokio::test]
async fn clients_get_the_nearest_copy_that_has_a_pod_and_return_to_it() {
    let net = Net::start(1000).await;
    let [a, b, c] = ["a", "b", "c"].map(|name| [net.gateways[name].1]);
    net.share([&a, &b, &c]).await;
    for name in ["a", "b", "c"] {
        net.comes_to(name, name).await;
    }
    // `b` has a link with `a`, and reaches `c` only through that.
    let direct = Hop::Gateway("a".into(), Onward::No);
    net.share([&a, &[], &c]).await;
    assert_eq!(net.first_hop("b"), direct);
    net.share([&[], &[], &c]).await;
    assert!(net.get("b", "shop.test").await.contains("pod: c"));
    assert_ne!(net.first_hop("b"), direct);
    assert!(
        ask(&mut net.connect("b", 17_600, 2), "host: shop")
            .await
            .contains("pod: c")
    );
    net.share([&a, &[], &c]).await;
    until("a probe gets through", || net.first_hop("b") == direct).await;
    net.comes_to("b", "a").await;
}

#[tokio::test]
async fn no_connection_fails_while_one_copy_is_alive() {
    let net = Net::start(1000).await;
    let [b, c] = ["b", "c"].map(|name| [net.gateways[name].1]);
    let closed = TcpListener::bind((net.at("a").config.http[0].ip(), 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    net.share([&[closed], &b, &c]).await;
    assert!(echoes(net.connect("a", 17_500, 1), b"x").await);
    assert_ne!(net.first_hop("a"), Hop::Pod(closed));
    net.at("b").stop().await;
    net.comes_to("a", "c").await;
    assert!(echoes(net.connect("a", 17_500, 1), b"x").await);
}

#[tokio::test]
async fn a_step_that_hangs_is_overtaken_and_avoided() {
    let net = Net::start(1000).await;
    let [b, c] = ["b", "c"].map(|name| [net.gateways[name].1]);
    net.share([&[], &[], &c]).await;
    let hops = Vec::from(["b", "c"].map(|name| Hop::Gateway(name.into(), Onward::No)));
    let attempt = |hop: Hop| {
        let hangs = hop == hops[0];
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }
            Ok(hop)
        }
    };
    let reached = net
        .at("a")
        .race(SHOP, hops.clone(), &attempt, &mut None)
        .await;
    assert_eq!(reached.as_ref(), Some(&hops[1]));
    assert_eq!(net.first_hop("a"), hops[1]);
    net.share([&[], &b, &[]]).await;
    net.comes_to("a", "b").await;
}
