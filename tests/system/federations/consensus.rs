//! Tests what operators do with the catalog's groups, and that a user sees at one node what was
//! written at another.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::{Site, Testnet, succeeded, unplaceable_app, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);
/// Time limit until other sites vote instead of one that is down. Replacing a voter begins after a
/// minute.
const REPLACED: Duration = Duration::from_secs(180);
const APPS: &str = "/apis/krake.dev/v1/namespaces/default/applications";
const ROUNDS: usize = 20;

/// Each group with its leader, or `None` if a group has no leader.
fn leaders(net: &Testnet) -> Option<Vec<(String, String)>> {
    let status = net.krakectl(&["consensus", "status", "-o", "json"]);
    let status: Value = serde_json::from_slice(&status.stdout).ok()?;
    let groups = status["groups"].as_array()?.iter();
    let text = |value: &Value| value.as_str().map(ToOwned::to_owned);
    groups
        .map(|group| Some((text(&group["group"])?, text(&group["leader"])?)))
        .collect()
}

fn led_by(net: &Testnet, site: &str) -> Option<usize> {
    Some(leaders(net)?.iter().filter(|(_, by)| by == site).count())
}

#[test]
fn leaders_go_where_an_operator_wants_them_and_away_from_who_stops() {
    let net = Testnet::up(&["--sites", "3"]);
    let [first, second, third] = net.sites() else {
        panic!("three sites")
    };
    wait_for("each site leads some groups", SOON, || {
        let all = net.sites().iter();
        let mut counts = all.map(|site| led_by(&net, &site.name));
        counts
            .all(|count| count.is_some_and(|count| count > 0))
            .then_some(())
    });
    let peers = succeeded(&net.krakectl(&["consensus", "peers"]));
    assert!(
        net.sites().iter().all(|site| peers.contains(&site.name)),
        "{peers}"
    );

    let (group, _) = leaders(&net)
        .unwrap()
        .into_iter()
        .find(|(_, by)| *by == first.name)
        .unwrap();
    succeeded(&net.krakectl(&["consensus", "transfer", &group, &second.name]));
    wait_for("it leads the group", SOON, || {
        let mut leaders = leaders(&net)?.into_iter();
        leaders.find(|one| *one == (group.clone(), second.name.clone()))
    });

    succeeded(&net.krakectl(&["site", "cordon", &third.name]));
    wait_for("who is cordoned leads nothing", SOON, || {
        (led_by(&net, &third.name)? == 0).then_some(())
    });
    // The operator lets the site leave, and then cancels that.
    succeeded(&third.node(&["leave", "--no-wait"], SOON));
    let kept = succeeded(&net.krakectl(&["site", "uncordon", &third.name]));
    assert!(kept.contains("no longer leaves the federation"), "{kept}");
    wait_for("it leads again", SOON, || {
        (led_by(&net, &third.name)? > 0).then_some(())
    });

    krake_tests::signal(third.pid, nix::sys::signal::SIGTERM);
    wait_for("others lead what it led", SOON, || {
        (led_by(&net, &third.name)? == 0).then_some(())
    });
    let log = std::fs::read_to_string(&third.log).unwrap();
    assert!(log.contains("told to stop"), "{log}");
    assert!(
        !log.contains("not all leadership could be handed over"),
        "{log}"
    );
}

/// An application that fits any site.
fn placeable_app(name: &str) -> Value {
    let mut app = unplaceable_app(name);
    app["spec"].as_object_mut().unwrap().remove("placement");
    app
}

/// The site where an application runs, as `seen` knows it.
fn runs_at(seen: &Site, name: &str) -> Option<String> {
    let app = seen.get(&["applications", name])?;
    let copies = app["status"]["copies"].as_array()?;
    let active = copies.iter().find(|copy| copy["role"] == "active")?;
    let runs = active["state"] == "Ready";
    runs.then(|| active["site"].as_str().unwrap().to_owned())
}

#[test]
fn either_of_two_sites_can_be_stopped_once_it_is_drained() {
    let net = Testnet::up(&["--sites", "2"]);
    for site in net.sites() {
        succeeded(&net.krakectl(&["site", "drain", &site.name]));
        net.run(&["chaos", "kill", &site.name, "--node-only"]);
        // This reads all shards with a majority's consent, and writes to the meta group.
        succeeded(&net.krakectl(&["get", "apps", "-A"]));
        let left = net.sites().iter().find(|other| other.name != site.name);
        let left = left.unwrap();
        wait_for("it hears that it is alone", SOON, || {
            let status = left.raw("/v1/status");
            let status: Value = serde_json::from_slice(&status.stdout).ok()?;
            (status["isolated"] == true).then_some(())
        });
        succeeded(&left.apply(&placeable_app("late")));
        let at = wait_for("a new app runs", SOON, || runs_at(left, "late"));
        assert_eq!(at, left.name);
        left.delete(&["applications", "late"]);
        succeeded(&net.krakectl(&["site", "uncordon", &site.name]));
        net.run(&["chaos", "restart", &site.name]);
        succeeded(&net.krakectl(&["status", "--wait"]));
    }
}

#[test]
fn two_of_four_sites_can_be_lost_one_after_the_other() {
    let net = Testnet::up(&["--sites", "4"]);
    succeeded(&net.sites()[0].apply(&placeable_app("shop")));
    let home = wait_for("the app runs", SOON, || runs_at(&net.sites()[0], "shop"));
    let others = net.sites().iter().filter(|site| site.name != home);
    let [seen, lost, _] = others.collect::<Vec<_>>()[..] else {
        panic!("three other sites")
    };
    net.run(&["chaos", "kill", &lost.name, "--node-only"]);
    wait_for("the others vote", REPLACED, || {
        let status = seen.raw("/v1/consensus");
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        let groups = status["groups"].as_array()?;
        let mut voters = groups.iter().filter_map(|group| group["voters"].as_array());
        let votes = |voters: &Vec<Value>| voters.iter().any(|voter| *voter == *lost.name);
        (!voters.any(votes)).then_some(())
    });
    net.run(&["chaos", "kill", &home, "--node-only"]);
    wait_for("the app runs elsewhere", SOON, || {
        runs_at(seen, "shop").filter(|at| *at != home)
    });
    succeeded(&net.krakectl(&["delete", "site", &lost.name, "--force", "--wait"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_node_has_taken_every_other_one_shows_to_who_asks_for_it() {
    let net = Testnet::up(&["--sites", "3"]);
    let http = reqwest::Client::new();
    let token = net.sites()[0].token();
    let send = async |request: reqwest::RequestBuilder| {
        let request = request.bearer_auth(&token).timeout(SOON);
        let answer = request.send().await.unwrap();
        let revision = answer.headers().get("krake-revision").cloned();
        let revision = revision.map(|revision| revision.to_str().unwrap().to_owned());
        let code = answer.status().as_u16();
        (code, revision, answer.json::<Value>().await.unwrap())
    };
    for round in 0..ROUNDS {
        let sites = net.sites();
        let at = |turn: usize| &sites[(round + turn) % sites.len()].api;
        let app = unplaceable_app(&format!("app-{round}"));
        let (code, made, _) = send(http.post(format!("{}{APPS}", at(0))).json(&app)).await;
        assert_eq!(code, 201);
        let read = |turn: usize, revision: &str| {
            let api = at(turn);
            let asked = format!("consistency=session&resourceVersion={revision}");
            http.get(format!("{api}{APPS}/app-{round}?{asked}"))
        };
        assert_eq!(send(read(1, &made.unwrap())).await.0, 200);
        let gone = http.delete(format!("{}{APPS}/app-{round}", at(1)));
        let (code, gone, _) = send(gone).await;
        assert_eq!(code, 200);
        // The site is marked as leaving, or already gone.
        let (code, _, left) = send(read(2, &gone.unwrap())).await;
        let is_marked = left["metadata"]["deletionTimestamp"].is_string();
        assert!(code == 404 || code == 200 && is_marked, "{code}: {left}");
    }
}
