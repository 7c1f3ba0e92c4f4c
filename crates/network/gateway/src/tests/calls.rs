//! Pods of other namespaces, and the pods of StatefulSets.

use super::*;

/// Gives a gateway routes in which the shop runs at `c`, and is offered to these namespaces.
pub(super) async fn offer(net: &Net, gateway: &str, callers: &[&str]) {
    let mut routes = net.routes(gateway, "c");
    let shop = routes.destinations.get_mut(SHOP).unwrap();
    shop.offered_to = callers.iter().map(ToString::to_string).collect();
    net.at(gateway).take(routes).await;
}

#[tokio::test]
async fn both_gateways_check_an_offer_and_end_its_connections_with_it() {
    let net = Net::start(1000).await;
    // `a` passes the streams on, and has no offer in its routes.
    let from_other = || net.connect("b", 17_600, 3);
    for withdrawing in ["b", "c"] {
        for gateway in ["b", "c"] {
            offer(&net, gateway, &["other"]).await;
        }
        assert!(echoes(from_other(), b"x").await);
        let (mut open, mut own) = (from_other(), net.connect("b", 17_600, 2));
        for stream in [&mut open, &mut own] {
            stream.write_u8(1).await.unwrap();
            stream.read_u8().await.unwrap();
        }
        offer(&net, withdrawing, &["third"]).await;
        let ended = tokio::time::timeout(LIMIT, open.read_u8()).await.unwrap();
        assert!(ended.is_err(), "{withdrawing}");
        assert!(!echoes(from_other(), b"x").await, "{withdrawing}");
        assert!(echoes(own, b"x").await, "{withdrawing}");
    }
}

#[tokio::test]
async fn a_gateway_learns_which_of_the_pods_that_it_mirrors_are_unready() {
    let net = Net::start(1000).await;
    let mut routes = net.routes("a", "c");
    let key = "default/db-999.db:80".to_owned();
    routes.mirrored.insert(key, SHOP.to_owned());
    net.at("a").take(routes).await;
    for (count, expected) in [(1000, "default/db-999.db"), (999, "")] {
        let mut routes = net.routes("c", "c");
        let pods = (600..count).map(|ordinal| format!("default/db-{ordinal}.db"));
        routes.local.as_mut().unwrap().unready = pods.collect();
        net.at("c").take(routes).await;
        until("the news has come", || {
            let pods = net.at("a").poll().unready.remove("c").unwrap_or_default();
            Vec::from_iter(pods).concat() == expected
        })
        .await;
    }
}

#[tokio::test]
async fn only_the_gateways_of_holders_send_pass_on_or_get_a_sealed_call() {
    let net = Net::start(1000).await;
    let as_call = |routes: &mut Routes| {
        let (id, local) = ("default/shop/pods/shop:80", routes.local.as_mut().unwrap());
        let pods = local.endpoints.remove(SHOP);
        local
            .endpoints
            .extend(pods.map(|pods| (id.to_owned(), pods)));
        let destination = routes.destinations[SHOP].clone();
        routes.destinations.insert(id.to_owned(), destination);
        routes
            .mirrored
            .insert("default/shop:80".to_owned(), id.to_owned());
    };
    net.run_changed("c", as_call).await;
    // `b` calls `c` through `a`. Each gateway checks the next one, and the last one.
    for (checking, stranger) in [("b", "a"), ("a", "b"), ("a", "c"), ("c", "a")] {
        for is_holder in [false, true] {
            let mut routes = net.routes(checking, "c");
            as_call(&mut routes);
            let all = routes
                .gateways
                .iter()
                .filter(|(name, _)| is_holder || *name != stranger);
            let keys = all
                .map(|(name, one)| (name.clone(), one.key.clone()))
                .collect();
            routes.sealed.insert("default".to_owned(), keys);
            net.at(checking).take(routes).await;
            let passes = echoes(net.connect("b", 17_600, 2), b"x").await;
            assert_eq!(passes, is_holder, "{checking} {stranger}");
        }
    }
    let intruded = |name| Vec::from_iter(net.at(name).poll().intruded).concat();
    assert_eq!(["a", "b", "c"].map(intruded), ["default", "", "default"]);
}

/// Gives all gateways these bounds. The shop runs at `c`, and the pod `127.0.0.2` is of `front`.
async fn bound(net: &Net, bounds: serde_json::Value) {
    let change = |routes: &mut Routes| {
        let (id, local) = ("default/shop/pods/shop:80", routes.local.as_mut().unwrap());
        let pods = local.endpoints.get(SHOP).cloned();
        local.endpoints.extend(pods.map(|it| (id.to_owned(), it)));
        (local.apps).insert([127, 0, 0, 2].into(), "default/front".to_owned());
        let destination = routes.destinations[SHOP].clone();
        routes.destinations.insert(id.to_owned(), destination);
        (routes.mirrored).insert("default/shop:80".to_owned(), id.to_owned());
        routes.bounds = serde_json::from_value(bounds.clone()).unwrap();
    };
    net.run_changed("c", change).await;
}

#[tokio::test]
async fn no_excluded_gateway_begins_relays_or_ends_a_call_unless_a_copy_is_leaving_it() {
    use serde_json::json;

    use crate::reach::Scope;

    let net = Net::start(1000).await;
    // `a` relays from `b` to `c`.
    let call = || net.connect("b", 17_600, 2);
    let scope = Scope::Private(Some([127, 0, 0, 2].into()));
    for (app, excluded) in [("shop", "a"), ("front", "a"), ("shop", "b"), ("front", "c")] {
        let key = format!("default/{app}");
        bound(&net, json!({"default/blog": {"excluded": ["a", "b", "c"]}})).await;
        let mut open = call();
        open.write_u8(1).await.unwrap();
        open.read_u8().await.unwrap();
        bound(&net, json!({&key: {"excluded": [excluded]}})).await;
        let ended = tokio::time::timeout(LIMIT, open.read_u8()).await.unwrap();
        assert!(ended.is_err(), "{app} {excluded}");
        assert_eq!(net.at("b").hops("default/shop/pods/shop:80", scope), []);
    }
    let leaving = |at: &str| json!({"excluded": ["b", "c"], "leaving": [at]});
    let both = json!({"default/front": leaving("b"), "default/shop": leaving("c")});
    bound(&net, both).await;
    assert!(echoes(call(), b"x").await);
}

#[tokio::test]
async fn a_public_connection_ends_when_its_gateway_is_excluded() {
    let net = Net::start(1000).await;
    let mut open = net.connect("a", 17_080, 1);
    let upgrade = "host: shop.test\r\nconnection: upgrade\r\nupgrade: websocket";
    assert!(ask(&mut open, upgrade).await.contains(" 101 "));
    let bounds = serde_json::json!({"default/shop": {"excluded": ["a"]}});
    bound(&net, bounds).await;
    let ended = tokio::time::timeout(LIMIT, open.read_u8()).await.unwrap();
    assert!(ended.is_err());
}
