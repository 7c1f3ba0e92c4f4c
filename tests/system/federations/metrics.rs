//! Placement follows metrics: latency from where the users are, and the day of the testnet.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app_with, site_of};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::json;

const SOON: Duration = Duration::from_secs(30);

#[test]
fn latency_is_that_from_where_the_users_are() {
    let net = Testnet::small(&["--sites", "3"]);
    let node = &net.sites()[0];
    let users = |place: &str| json!({"weights": {"latency": 1}, "near": [place]});
    refused(
        &node.apply(&app_with("shop", &users("XX"))),
        &["spec.placement.near[0]", "`XX` is no place"],
    );
    // Paris is the site next to Portugal.
    for (name, place, expected, why) in [
        ("fado", "PT", "paris", "(estimated from PT)"),
        (
            "hygge",
            "site/stockholm",
            "stockholm",
            "latency 0 (measured from site/stockholm)",
        ),
    ] {
        let placed = || {
            succeeded(&node.apply(&app_with(name, &users(place))));
            wait_for("it is placed", SOON, || site_of(node, name))
        };
        assert_eq!(placed(), expected, "{name}");
        let text = succeeded(&net.krakectl(&["why", name, "--details"]));
        assert!(text.contains(why), "{text}");
    }
    let mut far = users("site/stockholm");
    far["require"] = json!(["latency > 1", "site = stockholm"]);
    succeeded(&node.apply(&app_with("far", &far)));
    node.watch(
        &["applications", "far"],
        "the reason is known",
        SOON,
        |app| {
            let text = app["status"].to_string();
            text.contains("`latency > 1`: latency is 0").then_some(())
        },
    );
}

#[test]
fn an_application_follows_the_day_of_the_testnet() {
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("day.csv");
    let day = "hour,site,carbon\n0,dresden,10\n0,SE,900\n12,dresden,900\n12,SE,10\n";
    std::fs::write(&file, day).unwrap();
    let file = file.display().to_string();
    let day = ["--day", &file, "--day-length", "4s"];
    let soon = ["--set", "defaults.hold_for=1s"];
    let net = Testnet::small(&[&["--sites", "2", "--demo"], &day[..], &soon].concat());
    let node = &net.sites()[0];
    wait_for("the shop has moved", SOON * 2, || {
        (site_of(node, "shop")? == "stockholm").then_some(())
    });
    let why = succeeded(&net.krakectl(&["why", "shop", "--details"]));
    assert!(why.contains("carbon 10 (day,"), "{why}");
    let log = std::fs::read_to_string(net.directory().join("day.log")).unwrap();
    assert!(
        log.starts_with("00:00  shop at dresden (carbon 10)"),
        "{log}"
    );
}
