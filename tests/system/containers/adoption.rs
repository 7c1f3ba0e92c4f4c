//! A release that Helm has installed at a site is adopted, upgraded through a node, and released.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::time::Duration;

use krake_tests::helm::Helm;
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(180);
const CHART: &str = "tests/system/containers/adopted";

/// The namespace of a release at its site.
struct Place<'a> {
    site: &'a Site,
    name: &'a str,
    helm: Helm,
}

impl Place<'_> {
    fn helm(&self, line: &str) -> String {
        let line = format!("{line} -n {}", self.name);
        succeeded(&self.helm.run_in_cluster(self.site, &line))
    }

    fn get(&self, plural: &str, name: &str) -> Value {
        let found = self.site.cluster_get(&[plural, name, "-n", self.name]);
        found.unwrap()
    }

    /// The UIDs of the pods, claims and Services, with restarts and addresses.
    fn identities(&self) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        for plural in ["pods", "persistentvolumeclaims", "services"] {
            let list = self.site.cluster_get(&[plural, "-n", self.name]).unwrap();
            for one in list["items"].as_array().unwrap() {
                let (metadata, spec) = (&one["metadata"], &one["spec"]);
                let restarts = &one["status"]["containerStatuses"][0]["restartCount"];
                let identity = json!([metadata["uid"], restarts, spec["clusterIP"], spec["ports"]]);
                if metadata["deletionTimestamp"].is_null() {
                    let name = metadata["name"].as_str().unwrap();
                    all.insert(format!("{plural}/{name}"), identity);
                }
            }
        }
        all
    }

    /// Those that no upgrade of this test changes.
    fn lasting(&self) -> BTreeMap<String, Value> {
        let mut all = self.identities();
        all.retain(|name, _| !name.starts_with("pods/front") && !name.starts_with("pods/migrate"));
        all
    }

    fn shell(&self, script: &str) -> String {
        let arguments = ["exec", "-n", self.name, "db-0", "--", "sh", "-c", script];
        succeeded(&self.site.cluster(&arguments))
    }

    /// Waits for the settings of a revision, and for no others.
    fn has(&self, greeting: &str, debug: bool) {
        let mut data = json!({"GREETING": greeting});
        if debug {
            data["DEBUG"] = "true".into();
        }
        wait_for(&format!("{} has {data}", self.name), SOON, || {
            let front = self.get("deployments", "front");
            let variables = front.pointer("/spec/template/spec/containers/0/env");
            let is_rolled_out = front["status"]["observedGeneration"]
                == front["metadata"]["generation"]
                && front["status"]["replicas"] == 1
                && front["status"]["updatedReplicas"] == 1;
            let is_it = self.get("configmaps", "front")["data"] == data;
            (is_it && is_rolled_out && variables.is_some() == debug).then_some(())
        });
    }

    /// Releases the federation's `namespace`, whose release has this revision with `debug`. Helm
    /// then upgrades and uninstalls it at the site.
    fn is_released(&self, namespace: &str, revision: u32) {
        let before = self.identities();
        succeeded(&self.site.node(&["release", namespace, "--yes"], SOON));
        assert_eq!(self.identities(), before);
        let listed = self.helm("list -o json");
        let expected = format!(r#""namespace":"{}","revision":"{revision}""#, self.name);
        assert!(listed.contains(&expected), "{listed}");

        let before = self.lasting();
        self.helm(&format!(
            "upgrade shop {CHART} --wait --set greeting=Moin,debug=false"
        ));
        self.has("Moin", false);
        assert_eq!(self.lasting(), before);
        assert!(self.shell("cat /data/log").ends_with("\nstarted\norder\n"));
        self.helm("uninstall shop --wait");
        let set = ["statefulsets", "db", "-n", self.name];
        assert_eq!(self.site.cluster_get(&set), None);
    }
}

fn is_adopted_upgraded_and_released(place: &Place<'_>, node: &Site) {
    let through_node = |line: &str| {
        let line = format!("{line} -n {}", place.name);
        succeeded(&place.helm.run(node, &line))
    };
    place.helm(&format!("install shop {CHART} --wait --create-namespace"));
    place.shell("echo order >> /data/log");
    let (before, lasting) = (place.identities(), place.lasting());
    let plan = succeeded(&place.site.node(&["adopt", place.name, "--yes"], SOON));
    assert!(plan.contains("shop (revision 1, deployed)"), "{plan}");
    assert_eq!(place.identities(), before);
    assert!(through_node("list").contains("deployed"));

    through_node(&format!(
        "upgrade shop {CHART} --wait --set greeting=Hej,debug=false"
    ));
    place.has("Hej", false);
    through_node("rollback shop 1 --wait");
    place.has("Hello", true);
    assert_eq!(place.lasting(), lasting);
    place.is_released(place.name, 3);
}

/// The federation's `default` has another name in every cluster.
fn was_never_adopted(site: &Site, node: &Site) {
    succeeded(
        &node.apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "placement": {"pin": {"site": site.name}}}})),
    );
    let (name, helm) = ("krake-default", Helm::Four);
    succeeded(&helm.run(node, &format!("install shop {CHART} --wait")));
    let place = Place { site, name, helm };
    place.shell("echo order >> /data/log");
    place.is_released("default", 1);
}

#[test]
fn a_release_comes_and_goes_with_its_pods_and_its_data() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "2"]);
    let (node, site) = (&net.sites()[0], &net.sites()[1]);
    std::thread::scope(|scope| {
        for (name, helm) in [("patched", Helm::Three), ("applied", Helm::Four)] {
            scope
                .spawn(move || is_adopted_upgraded_and_released(&Place { site, name, helm }, node));
        }
        was_never_adopted(site, node);
    });
}
