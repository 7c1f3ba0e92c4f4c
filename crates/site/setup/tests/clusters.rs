//! The setup of a site with an embedded cluster, up to the steps that only a node can do.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::cell::RefCell;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use krake_config::Config;
use krake_setup::{Node, SetupArguments, setup};
use krake_testnet::embedded::{Options, serve};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::Request;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

const GUARDS: &str = "/api/v1/namespaces/krake-guard/pods";
const SECRETS: &str = "/api/v1/namespaces/krake/secrets";
/// A gateway that needs no particular port to be free.
const GATEWAY: &str = "--gateway yes --set=gateway.listen=['127.0.0.1:0'] \
    --set=gateway.tls=['127.0.0.1:0']";

thread_local! {
    static SAID: RefCell<String> = RefCell::default();
}

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    given: SetupArguments,
}

/// A node that only marks its data directory as that of a member.
struct Founder;

impl Node for Founder {
    fn federation(&self, _: &Path) -> anyhow::Result<krake_model::FederationId> {
        Ok(krake_model::FederationId::from_bytes([1; 32]))
    }

    fn invitation(&self, _: &str) -> anyhow::Result<(String, Option<String>)> {
        anyhow::bail!("a founder has no invitation")
    }

    fn require_fresh(&self, _: &Path) -> anyhow::Result<()> {
        Ok(())
    }

    async fn found(
        &self,
        config: &Config,
        _: Option<krake_model::NodeId>,
    ) -> anyhow::Result<PathBuf> {
        std::fs::write(config.node.data_dir.join("membership"), "")?;
        Ok("admin.token".into())
    }

    async fn try_ports(
        &self,
        _: &str,
        _: &[krake_setup::Port],
    ) -> anyhow::Result<(String, Vec<bool>)> {
        anyhow::bail!("it only founds")
    }

    async fn join(&self, _: &Config, _: &str) -> anyhow::Result<String> {
        anyhow::bail!("a founder does not join")
    }
}

async fn until<T>(mut found: impl AsyncFnMut() -> Option<T>) -> T {
    let waits = async {
        loop {
            match found().await {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let limit = Duration::from_secs(60);
    tokio::time::timeout(limit, waits).await.unwrap()
}

struct Site {
    directory: tempfile::TempDir,
    client: kube::Client,
}

impl Site {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            dir: directory.path().join("cluster"),
            listen: ([127, 0, 0, 1], 0).into(),
            cpu: "4".to_owned(),
            memory: "8Gi".to_owned(),
            pods: 10,
            gpus: 0,
            pod_proxy: None,
        };
        let file = options.dir.join("kubeconfig");
        tokio::spawn(serve(options, CancellationToken::new()));
        let file = until(async || Kubeconfig::read_from(&file).ok()).await;
        let config =
            kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
        let mut config = config.unwrap();
        config.proxy_url = None;
        let client = config.try_into().unwrap();
        Self { directory, client }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The output, or the error.
    async fn setup(&self, flags: &str) -> Result<String, String> {
        let line = format!(
            "setup --found test --name oslo --yes --address 127.0.0.1 --set=api.listen=[] \
             --set=peers.listen=['127.0.0.1:0'] --recovery-file {} --kubeconfig {} {flags}",
            self.path("recovery").display(),
            self.path("cluster/kubeconfig").display()
        );
        let given = Line::try_parse_from(line.split_whitespace()).unwrap().given;
        let say = |line: &str| SAID.with_borrow_mut(|said| *said += &format!("{line}\n"));
        let done = setup(&Founder, Some(self.path("node.toml")), &given, say).await;
        let said = SAID.take();
        done.map(|()| said).map_err(|error| format!("{error:#}"))
    }

    async fn refuses(&self, flags: &str, says: &str) {
        let error = self.setup(flags).await.unwrap_err();
        assert!(error.contains(says), "`{says}` is not in: {error}");
        for file in [
            "node.toml",
            "node.kubeconfig",
            "node.kubeconfig.setup",
            "krake-data/membership",
        ] {
            assert!(!self.path(file).exists(), "{file}");
        }
    }

    fn config(&self) -> Config {
        Config::load(Some(&self.path("node.toml")), [], &[]).unwrap()
    }

    async fn create(&self, path: &str, object: Value) {
        let request = Request::new(path).create(&Default::default(), object.to_string().into());
        self.client.request_text(request.unwrap()).await.unwrap();
    }

    async fn list(&self, path: &str) -> Option<Value> {
        let request = Request::new(path).list(&Default::default()).unwrap();
        self.client.request(request).await.ok()
    }

    /// The spec of the guard's pod.
    async fn guard(&self) -> Value {
        until(async || self.list(GUARDS).await?.pointer("/items/0/spec").cloned()).await
    }
}

#[tokio::test]
async fn the_proposals_install_the_guard_and_neither_gateway_nor_backup() {
    let site = Site::new().await;
    let said = site.setup("").await.unwrap();
    assert!(
        !said.contains("gateway") && !said.replace("in every backup", "").contains("backup"),
        "{said}"
    );
    assert!(site.config().gateway.is_none());
    assert!(site.path("node.kubeconfig").exists());
    assert!(site.guard().await.to_string().contains("runAsUser"));
}

#[tokio::test]
async fn the_guard_leaves_its_user_to_openshift() {
    let site = Site::new().await;
    let (group, plural) = ("security.openshift.io", "securitycontextconstraints");
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Cluster",
            "names": {"plural": plural, "kind": "SecurityContextConstraints"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}}}]},
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    site.create(definitions, definition).await;
    until(async || site.list(&format!("/apis/{group}/v1/{plural}")).await).await;
    site.setup("").await.unwrap();
    let pod = site.guard().await.to_string();
    assert!(pod.contains("\"runAsNonRoot\":true"), "{pod}");
    for id in ["runAsUser", "runAsGroup", "fsGroup"] {
        assert!(!pod.contains(id), "{pod}");
    }
}

#[tokio::test]
async fn a_site_whose_token_is_refused_does_not_become_a_member() {
    let site = Site::new().await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "krake"}});
    site.create("/api/v1/namespaces", namespace).await;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": "krake-node",
            "annotations": {"kubernetes.io/service-account.name": "krake-node"}},
        "stringData": {"token": "unknown"},
    });
    site.create(SECRETS, secret).await;
    site.refuses("", "the cluster's own API").await;

    let delete = Request::new(SECRETS).delete("krake-node", &Default::default());
    site.client.request_text(delete.unwrap()).await.unwrap();
    site.setup("").await.unwrap();
}

#[tokio::test]
async fn flags_add_a_public_gateway_and_a_backup() {
    let site = Site::new().await;
    let flags = format!(
        "{GATEWAY} --public-zone Apps.example.org --public-address 127.0.0.2 --backup yes \
         --gateway-address 127.0.0.1:7445 \
         --set=gateway.http=['127.0.0.1:0'] --set=gateway.dns=['127.0.0.1:0']"
    );
    let said = site.setup(&flags).await.unwrap();
    let gateway = site.config().gateway.unwrap();
    assert_eq!(gateway.advertise, ["127.0.0.1:7445"]);
    assert_eq!(gateway.pods.unwrap().ports, 11000..=18999);
    assert_eq!(gateway.tcp.unwrap().ports, 19000..=19099);

    std::fs::rename(site.path("node.toml"), site.path("node.toml.setup")).unwrap();
    let resumed = site.setup(&flags).await.unwrap();
    for part in [
        "  apps.example.org. NS oslo.apps.example.org.\n  oslo.apps.example.org. A 127.0.0.2\n",
        "krake-node gateway --config",
        "node.toml backup",
    ] {
        assert!(
            said.contains(part) && resumed.contains(part),
            "{said}{resumed}"
        );
    }
}

#[tokio::test]
async fn a_gateway_that_cannot_work_is_refused_before_anything_changes() {
    let site = Site::new().await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let zone = format!("{GATEWAY} --public-zone");
    for (flags, says) in [
        ("--gateway yes --backend none", "without a backend"),
        ("--gateway no --public-zone a.example", "need --gateway yes"),
        ("--backup daily", "--backup: write yes or no"),
        (
            &format!("--gateway yes --gateway-address {taken}"),
            "--gateway-address: the gateway cannot listen",
        ),
        (
            &format!("{GATEWAY} --gateway-pods pods"),
            "--gateway-pods: write one IP",
        ),
        (
            &format!("{zone} a_b"),
            "--public-zone: `gateway.zone` must be",
        ),
        (
            &format!("{zone} a.example --set=gateway.http=['{taken}']"),
            "--set 'gateway.http=",
        ),
    ] {
        site.refuses(flags, says).await;
    }
    let namespaces = site.list("/api/v1/namespaces").await.unwrap();
    assert!(!namespaces.to_string().contains("\"krake\""));
}
