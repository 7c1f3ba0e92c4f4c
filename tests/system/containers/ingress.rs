//! An Ingress is published through a real ingress controller at each site. It moves, has typos
//! that its status must show, and then runs at two sites with a host name for each.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::{Child, Stdio};

use krake_testnet::packages::conda;
use krake_testnet::progress::Progress;
use krake_tests::apps::{add_manifest, ctl, ctl_with, ready_at, runs_only_at};
use krake_tests::{Testnet, succeeded, wait_for, while_asking};
use serde_json::json;

use crate::traffic::{SOON, server};

/// The setting that names the controller. Each site has a loopback address of its own.
pub(crate) const SETTING: &str = "gateway.ingress_http=127.0.0.1:9080";
const HOST: &str = "blog.example.org";
/// Where the manifests have the Service of the Ingress.
const BACKEND: &str = "2/spec/rules/0/http/paths/0/backend/service";
const GERMAN_HOST: &str = "de.blog.example.org";

/// Traefik, beside the cluster of a site.
struct Controller(Child);

impl Controller {
    fn start(net: &Testnet, site: &str) -> Self {
        let traefik = conda("traefik", &["traefik=3.6.12"], &Progress::default()).unwrap();
        let mut command = net.command(&["exec", site, "--"]);
        command.arg(traefik.program("traefik").unwrap()).args([
            "--providers.kubernetesingress",
            "--entrypoints.web.address=127.0.0.1:9080",
            "--global.checknewversion=false",
        ]);
        Self(command.stdin(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `page` calls a host name at a public gateway.
pub(crate) fn an_ingress_loses_no_request_in_a_move(
    net: &Testnet,
    page: impl Fn(&str) -> String + Sync,
) {
    let _controllers = ["dresden", "paris"].map(|site| Controller::start(net, site));
    succeeded(&ctl(net, "namespace grant default example.org"));
    let mut blog = server("blog", "dresden", "true");
    let backend = json!({"service": {"name": "blog", "port": {"number": 80}}});
    let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "blog"},
        "spec": {"rules": [{"host": HOST, "http": {"paths": [path]}}]}});
    add_manifest(&mut blog, ingress);
    blog["spec"]["expose"] = json!([{"ingress": "blog"}]);
    succeeded(&ctl_with(net, "apply --wait", &blog));
    let shows = |text: &str| wait_for(text, SOON, || (page(HOST) == text).then_some(()));
    shows("blog at dresden\n");
    let ask = || {
        let page = page(HOST);
        if page.starts_with("blog at") {
            Ok(())
        } else {
            Err(page)
        }
    };
    while_asking(ask, || {
        succeeded(&ctl(net, "move blog --to paris"));
        runs_only_at(net, "blog", "paris");
        shows("blog at paris\n");
    });

    blog["spec"]["placement"]["pin"]["site"] = "paris".into();
    for (field, typo, state) in [
        (
            "1/spec/ports/0/targetPort".to_owned(),
            json!(8081),
            "Refused",
        ),
        (format!("{BACKEND}/port/number"), json!(81), "NoServicePort"),
        (format!("{BACKEND}/name"), json!("blgo"), "NoService"),
    ] {
        let mut wrong = blog.clone();
        *(wrong["spec"]["source"]["manifests"].pointer_mut(&format!("/{field}"))).unwrap() = typo;
        for (spec, state) in [(&wrong, state), (&blog, "Connected")] {
            succeeded(&ctl_with(net, "apply", spec));
            wait_for(&format!("status and client agree on {state}"), SOON, || {
                let app = succeeded(&ctl(net, "get app blog -o json"));
                let is_shown = app.contains(&format!("\"state\": \"{state}\""));
                (is_shown && ask().is_ok() == (state == "Connected")).then_some(())
            });
        }
    }

    // Without its pin, it would leave for a better site, which has no controller.
    blog["spec"]["placement"] = json!({"home": ["paris"]});
    succeeded(&ctl_with(net, "apply", &blog));
    let mut patch = blog["spec"]["source"]["manifests"][2].clone();
    patch["spec"]["rules"][0]["host"] = GERMAN_HOST.into();
    blog["spec"]["placement"] = json!({"sites": 2, "home": ["paris", "dresden"]});
    blog["spec"]["overrides"] = json!([{"where": ["dresden"], "patch": patch}]);
    succeeded(&ctl(net, "move blog --auto"));
    succeeded(&ctl_with(net, "apply", &blog));
    ready_at(net, "blog", &["dresden", "paris"]);
    wait_for("the host of the override answers", SOON, || {
        (page(GERMAN_HOST) == "blog at dresden\n").then_some(())
    });
    assert_eq!(page(HOST), "blog at paris\n");
}
