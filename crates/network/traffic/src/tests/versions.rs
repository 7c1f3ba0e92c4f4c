//! Copies that do not run the spec as it is.

use krake_model::ApplicationSpec;
use krake_model::NodeId;
use krake_model::assignment::{Assigned, Fallback};
use krake_model::decision::Target;
use krake_model::several::{Bundle, Variant};
use krake_spec::several::bundle_of;
use krake_workload::history::{History, Origin, digest_of};

use super::*;
use crate::Records;

/// An application with two revisions. Its bundles are `old` and `new`.
struct Two {
    old: ApplicationSpec,
    new: ApplicationSpec,
    history: History,
}

impl Records for Two {
    fn spec(&self) -> &ApplicationSpec {
        &self.new
    }

    fn history(&self) -> Option<&History> {
        Some(&self.history)
    }

    fn bundle(&self, digest: &str) -> Option<Bundle> {
        Some(bundle_of(if digest == "old" {
            &self.old
        } else {
            &self.new
        }))
    }

    fn labels(&self, target: &Target) -> BTreeMap<String, String> {
        federation().gateways[&target.site].labels.clone()
    }
}

impl Two {
    fn new(old: &Value, new: &Value) -> Self {
        let [old, new]: [ApplicationSpec; 2] =
            [old, new].map(|spec| serde_json::from_value(spec.clone()).unwrap());
        let mut history = History::begin(&old.source.manifests, Origin::default());
        history.push(&old, &new, Origin::default(), None);
        Self { old, new, history }
    }

    /// The federation with these copies, each in a slot of its own, and a neighbour in Rome.
    fn at(&self, copies: &[(&str, Duty, Assigned)]) -> Directory {
        let (key, definitions) = (AppKey::new("shop", "web"), Definitions::default());
        let ready = digest_of(&self.old.source.manifests);
        let located = copies
            .iter()
            .zip(0..)
            .map(|((site, duty, assigned), slot)| {
                let target = Target {
                    node: NodeId::from_bytes([1; 32]),
                    site: (*site).to_owned(),
                    backend: "default".to_owned(),
                };
                Located {
                    gateway: (*site).to_owned(),
                    duty: *duty,
                    state: CopyState::Ready,
                    slot,
                    version: Version::of(assigned, &target, *duty, Some(&ready)),
                }
            });
        let app = App::new(
            (&key, uid("web"), 2),
            Default::default(),
            &self.new,
            (&definitions, &Tenants::default()),
        )
        .with_copies(&Vec::from_iter(located), |version| {
            version.offering(self, "shop", &definitions)
        });
        let mut directory = federation();
        let gateways = Arc::make_mut(&mut directory.gateways);
        gateways.insert("rome".to_owned(), gateways["oslo"].clone());
        directory.set(&key, Some(app));
        run(&mut directory, "front", &spec("front", "web"), "rome");
        grant(&mut directory);
        directory
    }
}

fn assigned(bundle: Option<&str>, overrides: &[usize]) -> Assigned {
    let mut assigned = Assigned::empty(uid("web"), AppKey::new("shop", "web"), 2);
    assigned.variant = bundle.map(|bundle| {
        Box::new(Variant {
            bundle: Some(bundle.to_owned()),
            overrides: overrides.to_vec(),
            ..Variant::default()
        })
    });
    assigned
}

fn served(service: &str, port: u16) -> Value {
    let mut spec = exposed(service, json!({"port": port, "hosts": ["www.example.org"]}));
    spec["source"]["manifests"][0]["spec"]["ports"][0]["port"] = port.into();
    spec
}

fn ingress(host: &str) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "door"}, "spec": {"rules": [{"host": host}]}})
}

/// The copies to which a host leads.
fn copies(directory: &Directory, host: &str) -> String {
    let routes = directory.routes("rome", None);
    let way = routes.hosts.get(host).map(|ways| &ways[0]);
    way.map_or_else(String::new, |way| {
        routes.destinations[&way.to].copies.join(" ")
    })
}

/// Whether the gateway of a site finds the pod that this port of a Service leads to.
fn finds(directory: &Directory, site: &str, service: &str, port: u16) -> bool {
    let (mut wiring, pod) = (Wiring::default(), vec!["10.1.0.7:80".parse().unwrap()]);
    (wiring.endpoints).insert((uid("web"), service.to_owned(), port), pod.clone());
    let routes = directory.routes(site, Some(&wiring));
    let id = &routes.hosts["www.example.org"][0].to;
    routes.local.as_ref().unwrap().endpoints.get(id) == Some(&pod)
}

#[test]
fn a_host_leads_to_old_and_new_copies_although_the_service_has_changed() {
    let active = |site, bundle| (site, Duty::Serves, assigned(Some(bundle), &[]));
    for (service, port) in [("web", 81), ("shop", 80)] {
        let app = Two::new(&served("web", 80), &served(service, port));
        let rolling = app.at(&[active("paris", "new"), active("oslo", "old")]);
        assert_eq!(copies(&rolling, "www.example.org"), "paris oslo");
        assert!(finds(&rolling, "paris", service, port) && finds(&rolling, "oslo", "web", 80));
        assert!(!finds(&rolling, "paris", "web", 80));

        let back = app.at(&[active("paris", "old"), active("oslo", "old")]);
        assert_eq!(copies(&back, "web.shop.apps.test"), "paris oslo");
        assert!(finds(&back, "paris", "web", 80));
        assert_eq!(mirrored(&back, "rome"), ["web"]);
        assert_eq!(problems(&back, "web"), "");
    }
}

#[test]
fn neighbours_reach_each_port_at_the_copies_that_have_it() {
    let directory = Two::new(&served("web", 80), &served("web", 81)).at(&[
        ("paris", Duty::Serves, assigned(Some("new"), &[])),
        ("oslo", Duty::Serves, assigned(Some("old"), &[])),
    ]);
    let mirrors = directory.mirrors("rome", &Poll::default(), None);
    let ports = mirrors.values().flat_map(|mirror| &mirror.ports);
    assert_eq!(
        Vec::from_iter(ports.map(|one| (one.port, &*one.name))),
        [(81, "krake-81"), (80, "krake-80")]
    );
    let routes = directory.routes("rome", None);
    for (port, site) in [(80, "oslo"), (81, "paris")] {
        let to = &routes.destinations[&routes.mirrored[&format!("shop/web:{port}")]];
        assert_eq!(to.preferred(), [site]);
    }
}

#[test]
fn a_fallback_and_a_copy_that_leaves_are_reached_at_the_port_of_their_revision() {
    let app = Two::new(&served("web", 80), &served("web", 81));
    let leaving = app.at(&[("oslo", Duty::Drains, assigned(None, &[]))]);
    assert!(
        [80, 81]
            .iter()
            .all(|port| finds(&leaving, "oslo", "web", *port))
    );
    let (mut wiring, mut directory) = (Wiring::default(), leaving);
    (wiring.endpoints).insert((uid("web"), "web".to_owned(), 80), Vec::new());
    run(&mut directory, "front", &spec("front", "web"), "oslo");
    let mirrors = directory.mirrors("oslo", &Poll::default(), Some(&wiring));
    let ports = &mirrors[&("shop".to_owned(), "web".to_owned())].ports;
    assert_eq!(
        Vec::from_iter(ports.iter().map(|one| (one.port, &*one.name))),
        [(80, "")]
    );
    let mut earlier = assigned(None, &[]);
    earlier.carry_over.fallback = Some(Fallback {
        revision: digest_of(&app.old.source.manifests),
        instead_of: digest_of(&app.new.source.manifests),
        is_untried: false,
    });
    let fallen_back = app.at(&[("oslo", Duty::Serves, earlier)]);
    assert!(finds(&fallen_back, "oslo", "web", 80));
}

#[test]
fn the_host_of_an_override_leads_only_to_its_sites_and_stays_reserved_without_them() {
    let door = json!({"source": {"manifests": [ingress("www.example.org")]}, "expose": [{"ingress": "door"}],
        "overrides": [{"where": ["country = FR"], "patch": ingress("fr.example.org")}]});
    let (app, oslo) = (
        Two::new(&door, &door),
        ("oslo", Duty::Serves, assigned(Some("new"), &[])),
    );
    for (duty, listed) in [(Duty::Serves, &[0][..]), (Duty::Drains, &[])] {
        let both = app.at(&[oslo.clone(), ("paris", duty, assigned(Some("new"), listed))]);
        assert_eq!(copies(&both, "www.example.org"), "oslo");
        assert_eq!(copies(&both, "fr.example.org"), "paris");
    }
    let alone = app.at(&[oslo]);
    assert_eq!(copies(&alone, "fr.example.org"), "");
    assert!(alone.refusal("evil", "fr.example.org").is_some());
}

#[test]
fn an_earlier_revision_gets_no_host_that_was_never_exposed() {
    let old = json!({"source": {"manifests": [ingress("private.example.org")]}});
    let new = json!({"source": {"manifests": [ingress("www.example.org")]}, "expose": [{"ingress": "door"}]});
    let directory = Two::new(&old, &new).at(&[("oslo", Duty::Serves, assigned(Some("old"), &[]))]);
    assert_eq!(copies(&directory, "private.example.org"), "");
    assert_eq!(
        Vec::from_iter(directory.claims.keys()),
        ["host/www.example.org"]
    );
}
