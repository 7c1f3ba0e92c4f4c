//! The pods of a StatefulSet have their names at other sites.

use super::*;

/// `front` at `paris` names `calls`. The StatefulSet `db` runs at `oslo`, with the Service `peers`.
fn with_pods(replicas: u32, calls: &str) -> Directory {
    let (mut directory, mut db) = (federation(), spec("peers", ""));
    db["source"]["manifests"][0]["spec"]["clusterIP"] = "None".into();
    db["source"]["manifests"][1] = json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "db"}, "spec": {"serviceName": "peers", "replicas": replicas}});
    run(&mut directory, "db", &db, "oslo");
    run(&mut directory, "front", &spec("front", calls), "paris");
    directory
}

/// The pods that DNS answers at `paris` have, while the gateway of `oslo` says that these are
/// unready.
fn resolving(directory: &Directory, unready: &[&str]) -> String {
    let unready = unready.iter().map(|pod| format!("shop/{pod}.peers"));
    let poll = Poll {
        unready: [("oslo".to_owned(), unready.collect())].into(),
        ..Poll::default()
    };
    let (_, mirror) = directory.mirrors("paris", &poll, None).pop_first().unwrap();
    let pods = mirror.pods.into_iter().filter(|(_, pod)| pod.resolves);
    Vec::from_iter(pods.map(|(name, _)| name)).join(" ")
}

#[test]
fn each_name_leads_to_one_pod_and_resolves_while_that_is_ready() {
    let directory = with_pods(2, "db-1.peers");
    let message = reach(&directory, "front").findings.remove(0).message;
    assert_eq!(message, "it can reach peers");
    let (mut wiring, pod) = (Wiring::default(), vec!["10.1.0.7:80".parse().unwrap()]);
    let key = (uid("db"), "db-1.peers".to_owned(), 80);
    wiring.endpoints.insert(key, pod.clone());
    let id = &directory.routes("paris", None).mirrored["shop/db-1.peers:80"];
    let local = directory.routes("oslo", Some(&wiring)).local.unwrap();
    assert_eq!(local.endpoints, [(id.clone(), pod)].into());
    assert_eq!(Vec::from_iter(local.unready), ["shop/db-0.peers"]);

    assert_eq!(resolving(&directory, &[]), "db-0 db-1");
    assert_eq!(resolving(&directory, &["db-0"]), "db-1");
    assert_eq!(resolving(&directory, &["db-0", "db-1"]), "db-0 db-1");
}

#[test]
fn both_sides_learn_of_pods_beyond_the_limit() {
    let directory = with_pods(17, "db-16.peers");
    assert!(problems(&directory, "db").starts_with("only the first 16 pods of Service peers"));
    assert!(problems(&directory, "front").contains("pod db-16 has no name at other sites"));
    assert_eq!(resolving(&directory, &[]).split(' ').count(), 16);
    assert_eq!(problems(&with_pods(17, "db-15.peers"), "front"), "");
    assert_eq!(problems(&with_pods(16, ""), "db"), "");
}
