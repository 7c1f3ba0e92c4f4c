//! The constraints of a namespace hold for all that runs in it, and for its traffic.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::Output;

use http::Method;
use krake_tests::apps::{app, ctl, ctl_with, node, runs_only_at, says, serving, serving_at};
use krake_tests::jobs::{Runs, job};
use krake_tests::{Testnet, refused, succeeded};
use serde_json::{Value, json};

use crate::batches::{LONG, SOON, prints};
use crate::gateways::answers;

fn require(net: &Testnet, text: &str) -> Output {
    let patch = json!({"metadata": {"annotations": {"krake.dev/require": text}}});
    node(net).request(Method::PATCH, "/api/v1/namespaces/default", Some(&patch))
}

fn requiring(mut app: Value, constraint: &str) -> Value {
    app["spec"]["placement"]["require"] = json!([constraint]);
    app
}

#[test]
fn the_constraints_of_a_namespace_move_what_runs_and_users_only_narrow_them() {
    let net = &Testnet::small(&["--sites=3", "--gateways"]);
    let mut web = requiring(serving(app("web", "100m", "carbon")), "eu = true");
    web["spec"]["expose"] = json!([{"service": "web"}]);
    succeeded(&ctl_with(net, "apply", &web));
    runs_only_at(net, "web", "stockholm");
    answers(net, "paris", "web.default.localhost", "site stockholm");

    refused(&require(net, "country in (DE"), &["krake.dev/require"]);
    refused(&require(net, "carbon < 100"), &["constraints on labels"]);
    succeeded(&require(net, "eu = true, country = DE"));
    runs_only_at(net, "web", "dresden");
    let origin = "(set for the namespace)";
    prints(net, "why web", origin);
    answers(net, "dresden", "web.default.localhost", "site dresden");
    answers(net, "paris", "web.default.localhost", "404");
    refused(&ctl(net, "move web --to paris"), &["namespace"]);

    let french = requiring(app("french", "100m", "carbon"), "country = FR");
    let said = succeeded(&ctl_with(net, "apply", &french));
    assert!(said.contains("administrator"), "{said}");
    says(net, "french", "Unplaceable");

    let runs = Runs::record(net);
    succeeded(&node(net).apply(&job("default", "sum", 100, LONG)));
    assert_eq!(runs.until(1, SOON, |_| true)[0].site, "dresden");
}

#[test]
fn a_caller_at_a_site_that_its_callee_excludes_is_not_green() {
    let net = &Testnet::small(&["--sites=3", "--gateways"]);
    let db = serving_at(app("db", "100m", "carbon"), "dresden");
    let mut front = serving_at(app("front", "100m", "carbon"), "paris");
    front["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["containers"][0]["env"] =
        json!([{"name": "DB", "value": "db:80"}]);
    for application in [&db, &front] {
        succeeded(&ctl_with(net, "apply --wait", application));
    }
    says(net, "front", "it can reach db");
    let said = succeeded(&ctl_with(net, "apply", &requiring(db, "country = DE")));
    assert!(said.contains("front calls it from paris"), "{said}");
    says(net, "front", "exclude paris");
    crate::health::prints(net, "doctor", &["default/front", "cannot reach a Service"]);
    succeeded(&ctl(net, "move front --to dresden"));
    says(net, "front", "it can reach db");

    // A new caller starts where its calls work, although stockholm has the better score.
    let mut next = app("next", "100m", "carbon");
    let pod = "/spec/source/manifests/0/spec/template/spec/containers";
    *next.pointer_mut(pod).unwrap() = front.pointer(pod).unwrap().clone();
    succeeded(&ctl_with(net, "apply --wait", &next));
    runs_only_at(net, "next", "dresden");
}
