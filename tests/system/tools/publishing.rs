//! `krakectl set` and `expose` with Helm and kubectl, and the warnings that name them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

use crate::reader::{Reader, commands, page};

const SOON: Duration = Duration::from_secs(60);

#[test]
fn the_printed_commands_publish_two_ingresses() {
    let net = Testnet::small(&["--sites", "1", "--gateways"]);
    let site = &net.sites()[0];
    let run = |line: &str| succeeded(&site.kubectl(&Vec::from_iter(line.split(' '))));
    let ingress = |name: &str| {
        run(&format!(
            "create ingress {name} --rule {name}.example.org/*={name}:80"
        ))
    };
    let warnings = ["web", "no"].map(|name| {
        run(&format!("create deployment {name} --image nginx:1"));
        run(&format!("expose deployment {name} --port 80"));
        ingress(name)
    });
    run("rollout status deployment web --timeout 60s");
    let instead = "krakectl expose service/web -n default";
    refused(
        &ctl(&net, "expose ingress/web"),
        &["no gateway has an ingress", instead],
    );
    succeeded(&ctl(&net, "namespace grant default example.org"));
    for warning in warnings {
        let (_, arguments) = warning.split_once(": krakectl ").expect(&warning);
        let told = succeeded(&ctl(&net, arguments.lines().next().unwrap()));
        assert!(told.contains(".example.org. CNAME "), "{told}");
    }
    wait_for("both hosts are served", SOON, || {
        let addresses = site.get(&["applications", "objects"])?["status"]["addresses"].to_string();
        (addresses.contains("web.example.org") && addresses.contains("no.example.org"))
            .then_some(())
    });
    wait_for("the Ingress has its address", SOON, || {
        run("get ingress no")
            .contains("no.default.localhost")
            .then_some(())
    });
    assert!(run("describe service web").contains(":80"));
    assert!(!run("get endpoints web").contains("<none>"));
    run("delete ingress web");
    assert!(!ingress("web").contains("Warning"));
}

#[test]
fn the_page_leads_from_a_chart_to_https_one_country_and_two_sites() {
    let net = &Testnet::small(&["--sites", "3", "--gateways"]);
    let site = node(net);
    let text = page("docs/publish-a-chart.md")
        .replace("./chart", "examples/chart")
        .replace("'country = DE'", "'country in (DE, FR)'");
    let blocks = text.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.split("```").next().unwrap().lines());
    let mut reader = Reader::new(commands(
        lines.map(str::trim).filter(|line| !line.is_empty()),
    ));
    reader.aside(&format!(
        "export PATH=$PWD/target/debug:$PATH KRAKE_SERVER={} KRAKE_TOKEN_FILE={} KUBECONFIG={}",
        site.api,
        site.token_file.display(),
        site.api_kubeconfig.display()
    ));
    reader.sees("--require", &["the policy of namespace shop is changed"]);
    reader.sees("expose", &["shop.example.org. CNAME web.shop.localhost."]);
    let effects = [
        "it stays at paris",
        "it starts at dresden",
        "restarts all pods",
        "hooks and Jobs run at one",
    ];
    reader.sees("--sites 2", &effects);
    reader.sees(
        "set -n shop",
        &["country in (DE, FR)", "service/web:80 as shop.example.org"],
    );
    reader.sees("why", &["dresden", "paris"]);
    // Simulated pods have no log.
    reader.read_to("logs web");
    reader.read_to("curl");
    let expose = "krakectl expose service/web -n shop";
    reader.repeats(expose, |said| said.contains("https://web.shop.localhost"));
    for verb in ["why", "describe", "describe app"] {
        let said = reader.aside(&format!("krakectl {verb} web -n shop"));
        assert!(
            said.contains("Helm release web") && said.contains("paris"),
            "{said}"
        );
    }
    reader.finish();
    assert!(
        reader
            .aside("krakectl apply -f policy.yaml --dry-run")
            .contains("objects")
    );
    let said = reader.aside("krakectl set -n shop --unset sites -L country=SE --dry-run");
    assert!(
        said.contains("stockholm") && said.contains("this replaces"),
        "{said}"
    );
    assert!(!reader.aside("krakectl set -n shop").contains("SE"));
}

#[test]
fn a_chart_with_data_and_a_service_monitor_gets_its_policy_by_flags() {
    let net = &Testnet::small(&["--sites", "2"]);
    let mut definition = krake_tests::custom::definition("ServiceMonitor");
    definition["metadata"] = json!({"name": "servicemonitors.monitoring.coreos.com",
        "annotations": {"krake.dev/optional": "true"}});
    definition["spec"]["group"] = "monitoring.coreos.com".into();
    succeeded(&node(net).kubectl_apply(&definition));
    let said = succeeded(&ctl(net, "set -L contry=DE --dry-run"));
    assert!(said.contains("nothing can start"), "{said}");
    let install = "install db examples/chart --set persistent=true --wait";
    succeeded(&Helm::Four.run(node(net), install));
    succeeded(&node(net).kubectl_apply(
        &json!({"apiVersion": "monitoring.coreos.com/v1", "kind": "ServiceMonitor", "metadata": {"name": "db"}}),
    ));
    refused(
        &ctl(net, "set --sites 2"),
        &["--volumes each", "--jobs once|each"],
    );
    assert!(succeeded(&ctl(net, "expose svc/db")).contains("is not reachable yet"));
    succeeded(&ctl(net, "expose svc/db --remove"));
    refused(&ctl(net, "expose svc/db --port 1"), &["--port names"]);
    refused(&ctl(net, "set db --sites 2"), &["leave the name out"]);
    let said = succeeded(&ctl(net, "set -L country=DE --dry-run"));
    assert!(
        said.contains("warning: ") && !said.contains("it moves"),
        "{said}"
    );
    succeeded(&ctl(net, "set --failover exclusive"));
    succeeded(&ctl(net, "set --failover immediate"));
    assert!(succeeded(&ctl(net, "set -o yaml")).contains("mode: prompt"));
}

#[test]
fn the_secrets_for_flux_and_argo_cd_reach_a_node() {
    let net = &Testnet::small(&["--sites", "1"]);
    let (site, scratch) = (node(net), tempfile::tempdir().unwrap());
    let file = scratch.path().join("file");
    let data_of = |command: &str| {
        std::fs::write(&file, ctl(net, command).stdout).unwrap();
        let path = file.to_str().unwrap();
        let read = site.kubectl(&["create", "--dry-run=client", "-o", "json", "-f", path]);
        serde_json::from_slice::<Value>(&read.stdout).unwrap()["stringData"].take()
    };
    let argo = data_of("config argocd-secret --namespaces a,b");
    let config: Value = serde_json::from_str(argo["config"].as_str().unwrap()).unwrap();
    let tls = &config["tlsClientConfig"];
    let of_argo = json!({"current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "users": [{"name": "a", "user": {"token": config["bearerToken"]}}],
        "clusters": [{"name": "a", "cluster": {"server": argo["server"],
            "tls-server-name": tls["serverName"], "certificate-authority-data": tls["caData"]}}]});
    assert_eq!(argo["namespaces"], "a,b");
    let flux = data_of("config flux-secret");
    for kubeconfig in [flux["value.yaml"].as_str().unwrap(), &of_argo.to_string()] {
        std::fs::write(&file, kubeconfig).unwrap();
        succeeded(&Helm::Four.run_with(&file, "list"));
    }
}
