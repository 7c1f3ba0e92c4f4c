//! Compares `crates/api/kube-api` with a real API server: the same kinds and requests must give the
//! same answers.
//!
//! The kinds are those of the node, and one more with the features that they lack (lists that
//! merge, defaults). The real API server gets them as CustomResourceDefinitions, and
//! `crates/api/kube-api` serves them from memory. Both receive the same sequences of requests, each
//! generated from a seed. A failure prints the shortest sequence that shows the difference, and the
//! command that repeats it:
//!
//! ```text
//! KRAKE_DIFFERENTIAL_SEEDS=17 cargo test --test system-kubernetes differential
//! KRAKE_DIFFERENTIAL_SEEDS=1000..2000 cargo test --test system-kubernetes differential
//! ```

#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::Request as HttpRequest;
use http::Method;
use krake_kube_api::{
    Admission, AdmitAll, Column, FieldValidation, Kind, MemoryStore, Registry, Service, Waiting,
};
use krake_testnet::kube::RealCluster;
use krake_tests::differential::{
    Answer, Body, Names, Request, Server, definition, differences, generate, normal,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::{Value, json};

/// Number of requests in a sequence.
const LENGTH: usize = 40;
/// Default seeds for each kind.
const SEEDS: std::ops::Range<u64> = 0..28;
/// Number of handwritten sequences, see [`seldom`].
const SELDOM: usize = 5;
/// The most differences that are printed.
const FAILURES_MAX: usize = 30;

/// An intended difference.
struct Deliberate {
    what: &'static str,
    reason: &'static str,
    is: fn(&Request, &Answer, &Answer) -> bool,
}

/// The intended differences between `crates/api/kube-api` and a real API server. A sequence ends when
/// one of them makes the objects of the two servers differ.
const DELIBERATE: &[Deliberate] = &[
    Deliberate {
        what: "a value or revision of a wrong type is refused with 4xx, not 500",
        reason: "it is the client's mistake; trying again does not help",
        is: |_, real, own| real.code == 500 && (400..500).contains(&own.code),
    },
    Deliberate {
        what: "deletion in the foreground, or of an owner without its objects, adds no finalizer",
        reason: "the garbage collector adds them (`Admission::hold`), and there is none here",
        is: |request, real, _| {
            let finalizers = real.body.pointer("/metadata/finalizers");
            let added = finalizers.and_then(Value::as_array).is_some_and(|list| {
                list.iter()
                    .any(|name| name == "foregroundDeletion" || name == "orphan")
            });
            request.method == Method::DELETE && added
        },
    },
    Deliberate {
        what: "a path that does not take a method answers 405",
        reason: "the real one misses a name in a PUT to a collection, and creates with a POST to an object",
        is: |_, _, own| own.code == 405,
    },
    Deliberate {
        what: "an object of another kind is refused for that alone",
        reason: "the real one also checks it against a schema that is not its own",
        is: |_, real, own| {
            let fields = |answer: &Answer| {
                let causes = answer.body["details"]["causes"]
                    .as_array()
                    .into_iter()
                    .flatten();
                causes
                    .map(|cause| cause["field"].clone())
                    .collect::<Vec<_>>()
            };
            real.code == own.code
                && fields(own) == ["kind"]
                && fields(real).contains(&"kind".into())
        },
    },
    Deliberate {
        what: "a path where nothing is answers with a Status",
        reason: "the real one answers with a text, which says less",
        is: |_, real, own| real.code == 404 && own.code == 404 && real.body.is_string(),
    },
    Deliberate {
        what: "who writes the status owns of an object only its status",
        reason: "the real one notes metadata that was sent with it, and does not write it",
        is: |request, real, own| {
            let owners = |answer: &Answer| answer.body["metadata"]["managedFields"].to_string();
            let about_metadata = |answer: &Answer| {
                let causes = answer.body.pointer("/details/causes").cloned();
                causes.unwrap_or_default().as_array().is_some_and(|causes| {
                    let field = |cause: &Value| cause["field"].as_str().map(ToOwned::to_owned);
                    causes
                        .iter()
                        .filter_map(field)
                        .any(|field| field.starts_with(".metadata"))
                })
            };
            request.path.ends_with("/status")
                && if real.code == 409 {
                    own.code == 200 && about_metadata(real)
                } else {
                    real.code == own.code && owners(real).contains("f:metadata")
                }
        },
    },
    Deliberate {
        what: "unknown fields are treated by an apply as by any other write",
        reason: "the real one always refuses them there, with 500",
        is: |_, real, own| {
            real.code == 500
                && own.code < 400
                && real.body.to_string().contains("not declared in schema")
        },
    },
    Deliberate {
        what: "an apply is not refused for the keys of items in a part that it does not write",
        reason: "the part is left out before anything is checked; the real one answers 500",
        is: |_, real, own| {
            real.code == 500
                && own.code < 400
                && ["omits all key fields", "duplicate entries for key"]
                    .iter()
                    .any(|text| real.body.to_string().contains(text))
        },
    },
    Deliberate {
        what: "no object is made that is being deleted already",
        reason: "the real one takes the time of its deletion from an apply, and then keeps it",
        is: |_, real, own| {
            let dies = |answer: &Answer| {
                let metadata = &answer.body["metadata"];
                !metadata["deletionTimestamp"].is_null()
                    || !metadata["deletionGracePeriodSeconds"].is_null()
            };
            real.code == 201 && own.code == 201 && dies(real) && !dies(own)
        },
    },
    Deliberate {
        what: "unknown fields that are refused are causes",
        reason: "a client can point at them; the real one has a sentence only",
        is: |_, real, own| {
            let causes = |answer: &Answer| answer.body.pointer("/details/causes").is_some();
            real.code == 400 && own.code == 400 && !causes(real) && causes(own)
        },
    },
    Deliberate {
        what: "any field that holds a scalar can be selected",
        reason: "it is more than a custom resource can, and kubectl selects events by their object",
        is: |request, real, own| {
            let selects = request.query.iter().any(|(key, _)| *key == "fieldSelector");
            selects && real.code == 400 && own.code == 200
        },
    },
    Deliberate {
        what: "a dry run of a create does with a resourceVersion as the create does",
        reason: "a dry run shows what the create will do; the real one takes it and gives it back",
        is: |request, real, own| {
            let dry = request.query.iter().any(|(key, _)| *key == "dryRun");
            let kept = |answer: &Answer| answer.body.pointer("/metadata/resourceVersion").is_some();
            dry && real.code == 201 && kept(real) && !kept(own)
        },
    },
    Deliberate {
        what: "a dry run asked for in the query of a deletion with a body is one",
        reason: "the real one reads the body alone, and deletes",
        is: |request, real, own| {
            let dry = request.query.iter().any(|(key, _)| *key == "dryRun");
            dry && request.method == Method::DELETE && real.code == 200 && own.code == 200
        },
    },
    Deliberate {
        what: "a column whose path finds several values shows all of them",
        reason: "the columns of placements name several sites",
        is: |_, real, own| {
            let cells = |answer: &Answer| -> Vec<String> {
                let rows = answer.body["rows"].as_array().cloned();
                rows.unwrap_or_default()
                    .iter()
                    .flat_map(|row| row["cells"].as_array().cloned().unwrap_or_default())
                    .map(|cell| cell.as_str().unwrap_or_default().to_owned())
                    .collect()
            };
            let (real, own) = (cells(real), cells(own));
            // Generated names and ages always differ.
            let is_free = |cell: &str| cell.starts_with("zz-") || cell.ends_with('s');
            let more = |real: &str, own: &str| own.starts_with(&format!("{real},"));
            let mut pairs = real.iter().zip(&own);
            real.len() == own.len()
                && real.iter().zip(&own).any(|(real, own)| more(real, own))
                && pairs.all(|(real, own)| {
                    real == own || more(real, own) || (is_free(real) && is_free(own))
                })
        },
    },
    Deliberate {
        what: "who writes an object has its fields, also where the real one cannot tell",
        reason: "it notes no owner at all when a part that is ignored has another type",
        is: |request, real, own| {
            let owners = |answer: &Answer| {
                ["", "/rows/0/object"].iter().any(|object| {
                    let path = format!("{object}/metadata/managedFields");
                    answer.body.pointer(&path).is_some()
                })
            };
            request.writes() && real.code == own.code && !owners(real) && owners(own)
        },
    },
    Deliberate {
        what: "a merge patch keeps a null inside a list, as RFC 7386 says",
        reason: "in an override it removes a field, and `kubectl apply` sends merge patches",
        is: |request, real, own| {
            let has_null = |answer: &Answer| {
                let spec = answer.body.pointer("/rows/0/object/spec");
                spec.unwrap_or(&answer.body["spec"])
                    .to_string()
                    .contains(":null")
            };
            request.content_type == "application/merge-patch+json"
                && real.code == own.code
                && has_null(own)
                && !has_null(real)
        },
    },
    Deliberate {
        what: "a patch of the status with another kind or version is refused",
        reason: "it is meant for another object; the real one looks at the status alone",
        is: |request, real, own| {
            let Body::Json(patch) = &request.body else {
                return false;
            };
            let named = ["kind", "apiVersion"].iter().any(|field| {
                let causes = own.body.pointer("/details/causes");
                let mut causes = causes.and_then(Value::as_array).into_iter().flatten();
                patch[field].is_string() && causes.any(|cause| cause["field"] == **field)
            });
            request.method == Method::PATCH
                && request.path.ends_with("/status")
                && matches!(real.code, 200 | 422)
                && own.code == 422
                && named
        },
    },
];

/// A kind with features that the node's kinds lack: lists that merge by key and by value, maps with
/// a single owner, and defaults.
fn specimen() -> Kind {
    Kind {
        group: "krake.dev".to_owned(),
        version: "v1".to_owned(),
        kind: "Specimen".to_owned(),
        plural: "specimens".to_owned(),
        singular: "specimen".to_owned(),
        short_names: vec!["sp".to_owned()],
        categories: Vec::new(),
        namespaced: true,
        status: true,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: Some(json!({"type": "object", "properties": {
            "spec": {"type": "object", "required": ["size"], "properties": {
                "size": {"type": "integer", "minimum": 1, "maximum": 5},
                "mode": {"type": "string", "enum": ["fast", "slow"], "default": "fast"},
                "port": {"x-kubernetes-int-or-string": true},
                "maybe": {"type": "string", "nullable": true, "maxLength": 3},
                "whole": {"type": "object", "x-kubernetes-map-type": "atomic", "properties": {
                    "x": {"type": "integer"}, "y": {"type": "integer"}}},
                "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
                "parts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                    "items": {"type": "object", "required": ["name"], "properties": {
                        "name": {"type": "string", "enum": ["p", "q", "r"]},
                        "weight": {"type": "integer"},
                        "ports": {"type": "array", "x-kubernetes-list-type": "map",
                            "x-kubernetes-list-map-keys": ["port", "protocol"],
                            "items": {"type": "object", "required": ["port"], "properties": {
                                "port": {"type": "integer", "minimum": 1},
                                "protocol": {"type": "string", "default": "TCP", "enum": ["TCP", "UDP"]},
                                "host": {"type": "string"}}}}}}},
                "list": {"type": "array", "maxItems": 2, "items": {"type": "integer"}},
                "texts": {"type": "object", "additionalProperties": {"type": "string"}, "maxProperties": 2},
                "deep": {"type": "object", "properties": {
                    "level": {"type": "integer", "default": 3},
                    "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}
            }},
            "status": {"type": "object", "properties": {
                "p": {"type": "integer"},
                "conditions": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"],
                    "items": {"type": "object", "required": ["type"], "properties": {
                        "type": {"type": "string", "enum": ["Ready", "Synced"]},
                        "status": {"type": "string"}}}}}}
        }})),
        columns: vec![
            Column::new("Size", ".spec.size", "How large."),
            Column::new("Parts", ".spec.parts[*].name", "Of what."),
            Column::new("Age", ".metadata.creationTimestamp", "Age.").date(),
        ],
    }
}

fn kinds() -> Vec<Kind> {
    // The generated requests have the fields of these.
    let mut kinds = krake_node::kinds::all();
    kinds.retain(|kind| ["applications", "sites"].contains(&kind.plural.as_str()));
    assert!(kinds.iter().any(|kind| kind.namespaced) && kinds.iter().any(|kind| !kind.namespaced));
    // A definition can only describe columns that have a path.
    for kind in &mut kinds {
        kind.columns.retain(|column| column.compute.is_none());
        // The node's admission checks the names of Applications, and is not part of this test.
        kind.free_names = false;
    }
    kinds.push(specimen());
    kinds
}

pub(crate) async fn own(kinds: Vec<Kind>, admission: Arc<dyn Admission>) -> Client {
    let service = Arc::new(Service {
        registry: Arc::new(Registry::new(kinds)),
        store: Arc::new(MemoryStore::default()),
        admission,
        version: json!({}),
        // The default of a real API server.
        field_validation: FieldValidation::Warn,
        waiting: Waiting::default(),
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let app = axum::Router::new().fallback(move |request: HttpRequest| {
        let service = Arc::clone(&service);
        async move { service.handle(request).await }
    });
    tokio::spawn(async move { axum::serve(listener, app).await });
    Client::try_from(Config::new(url.parse().unwrap())).unwrap()
}

pub(crate) async fn client(cluster: &RealCluster) -> Client {
    let file = Kubeconfig::read_from(&cluster.kubeconfig).unwrap();
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(file, &options)
        .await
        .unwrap();
    Client::try_from(config).unwrap()
}

fn post(path: &str, object: Value) -> Request {
    Request {
        content_type: "application/json",
        body: Body::Json(object),
        ..Request::new(Method::POST, path)
    }
}

/// Installs `kinds`, and waits until their objects can be written. An API server lists a kind some
/// time before it accepts objects of it.
async fn install(real: &mut Server, kinds: &[Kind]) {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    for kind in kinds {
        let made = real.send(&post(path, definition(kind))).await.unwrap();
        assert_eq!(made.code, 201, "{made:?}");
    }
    make_namespace(real, "probe").await;
    for kind in kinds {
        let path = collection(kind, "probe");
        let object = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {"name": "probe"}});
        let started = tokio::time::Instant::now();
        loop {
            let answer = real.send(&post(&path, object.clone())).await.unwrap();
            // The server knows the kind as soon as it validates the object.
            if matches!(answer.code, 201 | 422) {
                break;
            }
            let waited = started.elapsed();
            assert!(
                waited.as_secs() < 30,
                "{} is not served: {answer:?}",
                kind.kind
            );
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }
}

async fn make_namespace(real: &mut Server, name: &str) {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let made = real
        .send(&post("/api/v1/namespaces", object))
        .await
        .unwrap();
    assert_eq!(made.code, 201, "{made:?}");
}

fn collection(kind: &Kind, namespace: &str) -> String {
    if kind.namespaced {
        format!(
            "/apis/{}/{}/namespaces/{namespace}/{}",
            kind.group, kind.version, kind.plural
        )
    } else {
        format!("/apis/{}/{}/{}", kind.group, kind.version, kind.plural)
    }
}

/// Both servers, and what was observed so far.
struct Pair {
    real: Server,
    own: Server,
    /// Number of namespaces that were used.
    runs: usize,
    requests: usize,
    /// For each of [`DELIBERATE`], the seeds that showed it.
    met: Vec<BTreeSet<Option<u64>>>,
    /// Seed of the current sequence; `None` for a handwritten one.
    seed: Option<u64>,
}

enum Outcome {
    Same,
    Deliberate,
    Different(String),
}

impl Pair {
    /// Sends the requests that `make` returns for a namespace.
    async fn run(
        &mut self,
        kind: &Kind,
        make: &(dyn Fn(&str) -> Vec<Request> + Sync),
    ) -> (Outcome, Vec<String>) {
        self.runs += 1;
        let namespace = format!("run-{}", self.runs);
        if kind.namespaced {
            make_namespace(&mut self.real, &namespace).await;
        } else {
            clear(&mut self.real, &collection(kind, "")).await;
            clear(&mut self.own, &collection(kind, "")).await;
        }
        let path = collection(kind, &namespace);
        let mut watches = [
            self.real.watch(&path, "").await.unwrap(),
            self.own.watch(&path, "").await.unwrap(),
        ];
        let mut names = [Names::default(), Names::default()];
        let mut log = Vec::new();
        for request in make(&namespace) {
            log.push(request.to_string());
            match self.step(&request, &mut names).await {
                Outcome::Same => {}
                other => return (other, log),
            }
        }
        // An object that is created last marks the end of the watches.
        let end = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {"name": "the-end"},
            "spec": {"size": 1, "source": {"manifests": [{"apiVersion": "v1", "kind": "ConfigMap"}]}}});
        let end = post(&path, end);
        for server in [&mut self.real, &mut self.own] {
            let made = server.send(&end).await.unwrap();
            assert_eq!(made.code, 201, "{made:?}");
        }
        log.push("the watch".to_owned());
        let outcome = loop {
            let mut events = Vec::new();
            for watch in &mut watches {
                events.push(Answer {
                    code: 200,
                    warnings: Vec::new(),
                    body: watch.next().await.unwrap(),
                });
            }
            if let Some(found) = compare(&events[0], &events[1], &mut names) {
                break Outcome::Different(found);
            }
            if events[0].body.pointer("/object/metadata/name") == Some(&json!("the-end")) {
                break Outcome::Same;
            }
        };
        (outcome, log)
    }

    /// Sends one request to both servers, and reads its object before and after.
    async fn step(&mut self, request: &Request, names: &mut [Names; 2]) -> Outcome {
        if !request.object.is_empty() {
            self.real.look(&request.object).await.unwrap();
            self.own.look(&request.object).await.unwrap();
        }
        self.requests += 1;
        let real = self.real.send(request).await.unwrap();
        let own = self.own.send(request).await.unwrap();
        let before = names.clone();
        let meant = DELIBERATE
            .iter()
            .position(|meant| (meant.is)(request, &real, &own));
        let Some(found) = compare(&real, &own, names) else {
            return match (self.compare_object(request, names).await, meant) {
                (None, _) => Outcome::Same,
                (Some(_), Some(index)) => {
                    self.met[index].insert(self.seed);
                    Outcome::Deliberate
                }
                (Some(found), None) => Outcome::Different(format!("the object after it: {found}")),
            };
        };
        if let Some(index) = meant {
            self.met[index].insert(self.seed);
            // The answers differ, so the names in them do not correspond.
            *names = before;
            let is_dry = request.query.iter().any(|(key, _)| *key == "dryRun");
            let only_one_wrote =
                request.writes() && !is_dry && (real.code < 300) != (own.code < 300);
            return match self.compare_object(request, names).await {
                None if !only_one_wrote => Outcome::Same,
                _ => Outcome::Deliberate,
            };
        }
        let message = |answer: &Answer| {
            let message = answer.body.get("message").unwrap_or(&answer.body);
            format!("{message} {}", answer.warnings.join(", "))
        };
        Outcome::Different(format!(
            "{found}\n      the real one says {}\n      kube-api says {}",
            message(&real),
            message(&own)
        ))
    }

    /// Compares the object that a request has written.
    async fn compare_object(
        &mut self,
        request: &Request,
        names: &mut [Names; 2],
    ) -> Option<String> {
        if !request.writes() || request.object.is_empty() {
            return None;
        }
        let real = self.real.look(&request.object).await.unwrap();
        let own = self.own.look(&request.object).await.unwrap();
        compare(&real, &own, names)
    }

    /// Sends the sequence of `seed`, with only the requests selected by `keep`.
    async fn run_seed(&mut self, kind: &Kind, seed: u64, keep: &[bool]) -> (Outcome, Vec<String>) {
        self.run(kind, &|namespace| {
            let requests = generate(kind, namespace, seed, keep.len());
            let kept = requests.into_iter().zip(keep).filter(|(_, keep)| **keep);
            kept.map(|(request, _)| request).collect()
        })
        .await
    }

    /// Runs the sequence of `seed`. Returns the shortest part that shows a difference.
    async fn check(&mut self, kind: &Kind, seed: u64) -> Option<String> {
        self.seed = Some(seed);
        let mut keep = vec![true; LENGTH];
        let (Outcome::Different(found), log) = self.run_seed(kind, seed, &keep).await else {
            return None;
        };
        keep.truncate(log.len().min(LENGTH));
        let mut shown = (found, log);
        // Backwards, because later requests depend on earlier ones.
        for index in (0..keep.len()).rev() {
            keep[index] = false;
            match self.run_seed(kind, seed, &keep).await {
                (Outcome::Different(found), log) => shown = (found, log),
                _ => keep[index] = true,
            }
        }
        let (found, log) = shown;
        Some(failure(kind, &format!("seed {seed}"), &found, &log))
    }
}

fn failure(kind: &Kind, sequence: &str, found: &str, log: &[String]) -> String {
    let steps = log.join("\n    ");
    format!("{} with {sequence}:\n    {steps}\n    =>{found}", kind.kind)
}

/// Sequences for those of [`DELIBERATE`] that generated ones rarely show. After the last request of
/// each, the objects differ.
fn seldom(kind: &Kind, namespace: &str) -> [Vec<Request>; SELDOM] {
    let path = collection(kind, namespace);
    let one = format!("{path}/a");
    let object = |rest: Value| {
        let mut object =
            json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {"name": "a"}});
        for (key, value) in rest.as_object().unwrap() {
            object[key] = value.clone();
        }
        object
    };
    let write = |method: Method, path: &str, media, query: &[(&'static str, &str)], body| Request {
        content_type: media,
        query: query
            .iter()
            .map(|(key, value)| (*key, (*value).to_owned()))
            .collect(),
        body: Body::Json(body),
        object: one.clone(),
        ..Request::new(method, path)
    };
    let json = "application/json";
    let spec = json!({"spec": {"size": 1}});
    let keyless = json!({"spec": {"size": 1, "parts": [{"weight": 1}]}, "status": {"p": 1}});
    let mut revised = object(spec.clone());
    revised["metadata"]["resourceVersion"] = "1".into();
    let make = write(Method::POST, &path, json, &[], object(spec));
    let first = vec![
        write(Method::POST, &path, json, &[("dryRun", "All")], revised),
        write(
            Method::POST,
            &path,
            json,
            &[("fieldValidation", "Strict")],
            object(json!({"spec": {"size": 1, "surplus": 1}})),
        ),
        make.clone(),
        write(
            Method::PATCH,
            &one,
            "application/json-patch+json",
            &[("dryRun", "All")],
            json!([{"op": "replace", "path": "/spec/port", "value": 1}]),
        ),
        write(
            Method::PATCH,
            &format!("{one}/status"),
            "application/apply-patch+yaml",
            &[("fieldManager", "one")],
            object(keyless),
        ),
    ];
    let options = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
    let delete = write(Method::DELETE, &one, json, &[("dryRun", "All")], options);
    let other = write(
        Method::PATCH,
        &format!("{one}/status"),
        "application/merge-patch+json",
        &[],
        json!({"kind": "Other", "status": {"p": 2}}),
    );
    let mut dying = object(json!({"spec": {"size": 1}}));
    dying["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let apply = "application/apply-patch+yaml";
    let dying = write(
        Method::PATCH,
        &one,
        apply,
        &[("fieldManager", "one")],
        dying,
    );
    let second = vec![make.clone(), delete];
    let alien = object(json!({"kind": "Other", "spec": {"size": 9, "set": ["a", "a"]}}));
    let alien = write(Method::POST, &path, json, &[], alien);
    [first, second, vec![make, other], vec![dying], vec![alien]]
}

fn compare(real: &Answer, own: &Answer, [left, right]: &mut [Names; 2]) -> Option<String> {
    differences(&normal(real, left), &normal(own, right))
}

/// Deletes all objects of a collection.
async fn clear(server: &mut Server, path: &str) {
    let list = server.send(&Request::new(Method::GET, path)).await.unwrap();
    for item in list.body["items"].as_array().unwrap() {
        let one = format!("{path}/{}", item["metadata"]["name"].as_str().unwrap());
        let free = Request {
            content_type: "application/merge-patch+json",
            body: Body::Json(json!({"metadata": {"finalizers": null}})),
            ..Request::new(Method::PATCH, &one)
        };
        server.send(&free).await.unwrap();
        server
            .send(&Request::new(Method::DELETE, &one))
            .await
            .unwrap();
        let gone = server.send(&Request::new(Method::GET, &one)).await.unwrap();
        assert_eq!(gone.code, 404, "{gone:?}");
    }
}

fn seeds() -> Vec<u64> {
    let Ok(text) = std::env::var("KRAKE_DIFFERENTIAL_SEEDS") else {
        return SEEDS.collect();
    };
    let number = |text: &str| {
        text.trim()
            .parse::<u64>()
            .expect("KRAKE_DIFFERENTIAL_SEEDS: 7, 7,8 or 7..9")
    };
    match text.split_once("..") {
        Some((from, to)) => (number(from)..number(to)).collect(),
        None => text.split(',').map(number).collect(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kube_api_answers_as_a_real_api_server() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = RealCluster::start_api_server(scratch.path(), "differential")
        .await
        .unwrap();
    let kinds = kinds();
    let mut pair = Pair {
        real: Server::new(client(&cluster).await),
        own: Server::new(own(kinds.clone(), Arc::new(AdmitAll)).await),
        runs: 0,
        requests: 0,
        met: vec![BTreeSet::new(); DELIBERATE.len()],
        seed: None,
    };
    install(&mut pair.real, &kinds).await;
    let mut failures = Vec::new();
    let started = std::time::Instant::now();
    let specimen = specimen();
    for index in 0..SELDOM {
        let make = |namespace: &str| seldom(&specimen, namespace)[index].clone();
        let (outcome, log) = pair.run(&specimen, &make).await;
        if let Outcome::Different(found) = outcome {
            failures.push(failure(&specimen, "what is written out", &found, &log));
        }
    }
    'all: for seed in seeds() {
        for kind in &kinds {
            failures.extend(pair.check(kind, seed).await);
            if failures.len() >= FAILURES_MAX {
                break 'all;
            }
        }
    }
    eprintln!(
        "{} requests to each in {:.1} s",
        pair.requests,
        started.elapsed().as_secs_f64()
    );
    cluster.stop().await;
    for (meant, seeds) in DELIBERATE.iter().zip(&pair.met) {
        let seeds: Vec<String> = seeds
            .iter()
            .map(|seed| seed.map_or_else(|| "-".to_owned(), |seed| seed.to_string()))
            .collect();
        eprintln!("{}: with seeds {}", meant.what, seeds.join(" "));
    }
    assert!(
        failures.is_empty(),
        "{} differences; run one again with KRAKE_DIFFERENTIAL_SEEDS=SEED cargo test --test system-kubernetes differential\n\n{}",
        failures.len(),
        failures.join("\n\n")
    );
    // An intended difference that no longer exists must be removed from the table.
    let unmet: Vec<String> = DELIBERATE
        .iter()
        .zip(&pair.met)
        .filter(|(_, seeds)| seeds.is_empty())
        .map(|(meant, _)| format!("{} ({})", meant.what, meant.reason))
        .collect();
    if std::env::var_os("KRAKE_DIFFERENTIAL_SEEDS").is_none() {
        assert!(unmet.is_empty(), "no longer there: {}", unmet.join("; "));
    }
}
