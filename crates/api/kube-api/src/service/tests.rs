//! Requests against the store in memory.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::HttpBody as _;
use tokio_stream::StreamExt as _;

use super::*;
use crate::store::{Event, EventKind, LazyObject, MemoryStore};

/// How long a test waits at most: much longer than a watch needs to send something.
const LIMIT: std::time::Duration = std::time::Duration::from_secs(20);
const WIDGETS: &str = "/apis/example.org/v1/namespaces/default/widgets";

fn service() -> (Arc<Service>, Arc<MemoryStore>) {
    service_with(None)
}

fn service_with(schema: Option<Value>) -> (Arc<Service>, Arc<MemoryStore>) {
    let kind = Kind::widget(schema);
    let store = Arc::<MemoryStore>::default();
    let service = Service {
        registry: Arc::new(Registry::new(vec![kind])),
        store: Arc::clone(&store) as _,
        admission: Arc::new(AdmitAll),
        version: json!({}),
        field_validation: FieldValidation::Strict,
        waiting: Waiting::default(),
    };
    (Arc::new(service), store)
}

async fn ask(
    service: &Arc<Service>,
    method: Method,
    rest: &str,
    body: Option<Value>,
) -> Response<Body> {
    let request = Request::builder()
        .method(method)
        .uri(format!("{WIDGETS}{rest}"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.map_or_else(Body::empty, |body| Body::from(body.to_string())));
    service.handle(request.unwrap()).await
}

async fn patch(service: &Arc<Service>, name: &str, change: &Value) -> Response<Body> {
    let request = Request::builder()
        .method(Method::PATCH)
        .uri(format!("{WIDGETS}/{name}"))
        .header(header::CONTENT_TYPE, "application/merge-patch+json")
        .body(Body::from(change.to_string()));
    service.handle(request.unwrap()).await
}

async fn create(service: &Arc<Service>, name: &str, finalizers: &[&str]) -> Response<Body> {
    let object = json!({"apiVersion": "example.org/v1", "kind": "Widget",
        "metadata": {"name": name, "finalizers": finalizers}});
    ask(service, Method::POST, "", Some(object)).await
}

/// An admission that gives other writers time to read the object that one is about to change.
struct Slow;

#[async_trait]
impl Admission for Slow {
    async fn admit(
        &self,
        _kind: &Kind,
        _old: Option<&Value>,
        _object: &mut Value,
        _subresource: &str,
        _dry_run: bool,
    ) -> Result<(), ApiError> {
        tokio::task::yield_now().await;
        Ok(())
    }
}

#[tokio::test]
async fn all_who_patch_one_object_at_once_succeed() {
    const WRITERS: usize = 40;
    let (service, _) = service();
    assert_eq!(create(&service, "w", &[]).await.status(), 201);
    let service = Arc::new(Service {
        registry: Arc::clone(&service.registry),
        store: Arc::clone(&service.store),
        admission: Arc::new(Slow),
        version: json!({}),
        field_validation: FieldValidation::Strict,
        waiting: Waiting::default(),
    });
    let label = async |number: usize| {
        let labels = json!({"metadata": {"labels": {format!("l{number}"): "x"}}});
        patch(&service, "w", &labels).await
    };
    let answers = futures::future::join_all((0..WRITERS).map(label)).await;
    for answer in answers {
        assert_eq!(answer.status(), 200);
    }
    let answer = ask(&service, Method::GET, "/w", None).await;
    let body = axum::body::to_bytes(answer.into_body(), 100_000).await;
    let object: Value = serde_json::from_slice(&body.unwrap()).unwrap();
    let labels = object["metadata"]["labels"].as_object().unwrap();
    assert_eq!(labels.len(), WRITERS);

    // A change that does not fit the stored object is refused at once, not retried.
    let begun = std::time::Instant::now();
    let old = json!({"metadata": {"resourceVersion": "1"}});
    let answer = patch(&service, "w", &old).await;
    assert_eq!(answer.status(), 409);
    let pinned = json!([{"op": "replace", "path": "/metadata/resourceVersion", "value": "1"}]);
    let request = Request::builder()
        .method(Method::PATCH)
        .uri(format!("{WIDGETS}/w"))
        .header(header::CONTENT_TYPE, "application/json-patch+json")
        .body(Body::from(pinned.to_string()));
    assert_eq!(service.handle(request.unwrap()).await.status(), 409);
    assert!(begun.elapsed() < std::time::Duration::from_secs(5));
}

fn revision(response: &Response<Body>) -> u64 {
    assert!(response.status().is_success(), "{response:?}");
    let header = response.headers().get("krake-revision").unwrap();
    header.to_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn only_another_content_makes_a_generation_and_the_same_again_is_not_written() {
    let (service, store) = service();
    create(&service, "a", &[]).await;
    for (change, generation, writes) in [
        (json!({"metadata": {"labels": {"app": "web"}}}), 1, 1),
        (json!({"spec": {"size": 1}}), 2, 1),
        (json!({"spec": {"size": 1}}), 2, 0),
    ] {
        let before = store.revision();
        let mut object = store.all()[0].1.as_ref().clone();
        json_patch::merge(&mut object, &change);
        let answer = ask(&service, Method::PUT, "/a", Some(object)).await;
        assert_eq!(answer.status(), 200, "{change}");
        assert_eq!(store.revision() - before, writes, "{change}");
        assert_eq!(store.all()[0].1["metadata"]["generation"], generation);
    }
}

#[tokio::test]
async fn what_another_version_has_taken_is_checked_when_it_changes() {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer", "maximum": 9}}});
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    let (service, store) = service_with(Some(schema));
    create(&service, "a", &["example.org/hold"]).await;
    let kind = service.registry.all().remove(0);
    let mut object = store.all()[0].1.as_ref().clone();
    object["spec"] = json!({"size": 10, "color": "red"});
    let revision = store.revision();
    store.update(&kind, object.clone(), revision).await.unwrap();

    let free = json!({"metadata": {"finalizers": null, "labels": {"app": "web"}}});
    assert_eq!(patch(&service, "a", &free).await.status(), 200);
    let mut stored = store.all()[0].1.as_ref().clone();
    assert_eq!(stored["spec"], object["spec"]);
    stored["metadata"]["labels"] = json!({"app": "shop"});
    let sent_back = ask(&service, Method::PUT, "/a", Some(stored.clone())).await;
    assert_eq!(sent_back.status(), 200);
    assert_eq!(store.all()[0].1["spec"], object["spec"]);
    stored["metadata"]["resourceVersion"] = store.revision().to_string().into();
    stored["spec"]["size"] = json!(11);
    let changed = ask(&service, Method::PUT, "/a", Some(stored)).await;
    assert_eq!(changed.status(), 400);
    for (change, status) in [
        (json!({"spec": {"size": 5}}), 422),
        (json!({"spec": {"color": null}}), 422),
        (json!({"spec": {"color": null, "size": 5}}), 200),
    ] {
        let answer = patch(&service, "a", &change).await;
        assert_eq!(answer.status(), status, "{change}");
    }
}

#[test]
fn what_is_asked_for_as_it_is_kept_is_not_copied_for_the_answer() {
    let (service, _) = service();
    let kind = service.registry.all().remove(0);
    let object = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {}});
    let answer = Form::Whole.one(&kind, &object);
    assert!(matches!(answer, Cow::Borrowed(_)));
    let newer = Kind {
        version: "v2".to_owned(),
        ..kind.as_ref().clone()
    };
    let answer = Form::Whole.one(&newer, &object);
    assert_eq!(answer["apiVersion"], "example.org/v2");
}

#[tokio::test]
async fn an_answer_has_few_warnings_whatever_was_sent() {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object"}}});
    let (service, _) = service_with(Some(schema));
    let mut object =
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}});
    for number in 0..1000 {
        object[format!("unknown{number}")] = 1.into();
    }
    let query = "?fieldValidation=Warn";
    let answer = ask(&service, Method::POST, query, Some(object)).await;
    let warnings = answer.headers().get_all(http::header::WARNING).iter();
    let warnings: Vec<&str> = warnings.map(|one| one.to_str().unwrap()).collect();
    assert_eq!(warnings.len(), 21, "{}", answer.status());
    assert!(
        warnings[20].contains("and 980 more warnings"),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn every_write_says_from_which_revision_on_it_is_seen() {
    let (service, store) = service();
    for finalizers in [&[][..], &["example.org/held"]] {
        let made = revision(&create(&service, "a", finalizers).await);
        assert_eq!(made, store.revision());
        let deleted = ask(&service, Method::DELETE, "/a", None).await;
        assert_eq!(revision(&deleted), made + 1);
        if !finalizers.is_empty() {
            // Removing the last finalizer removes the object.
            let mut released = store.all()[0].1.as_ref().clone();
            released["metadata"]["finalizers"] = json!([]);
            let released = ask(&service, Method::PUT, "/a", Some(released)).await;
            assert_eq!(revision(&released), made + 2);
        }
        assert!(store.all().is_empty());
    }
    create(&service, "a", &[]).await;
    let all = ask(&service, Method::DELETE, "", None).await;
    assert_eq!(revision(&all), store.revision());
}

#[tokio::test]
async fn a_list_is_whole_in_every_form_also_when_it_is_sent_in_parts() {
    const ALL: usize = 30;
    let (service, store) = service();
    for number in 0..ALL {
        let object = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata":
            {"name": format!("w-{number:02}"), "annotations": {"note": "x".repeat(10_000)}}});
        revision(&ask(&service, Method::POST, "", Some(object)).await);
    }
    for (form, kind, field) in [
        ("", "WidgetList", "items"),
        (";as=Table;v=v1", "Table", "rows"),
        (
            ";as=PartialObjectMetadataList;v=v1",
            "PartialObjectMetadataList",
            "items",
        ),
    ] {
        for (query, count) in [("", ALL), ("?limit=2", 2)] {
            let request = Request::get(format!("{WIDGETS}{query}"))
                .header(header::ACCEPT, format!("application/json{form}"))
                .body(Body::empty());
            let answer = service.handle(request.unwrap()).await;
            // Only a short answer has a known length.
            let length = answer.body().size_hint().exact();
            assert_eq!(length.is_some(), count < ALL, "{kind} {query}");
            let text = axum::body::to_bytes(answer.into_body(), usize::MAX).await;
            let list: Value = serde_json::from_slice(&text.unwrap()).unwrap();
            assert_eq!(list["kind"], kind);
            let newest = store.revision().to_string();
            assert_eq!(list["metadata"]["resourceVersion"], newest);
            let objects = list[field].as_array().unwrap();
            assert_eq!(objects.len(), count, "{kind} {query}");
            let last = objects[count - 1].to_string();
            assert!(last.contains(&format!("w-{:02}", count - 1)), "{last}");
        }
    }
}

#[tokio::test]
async fn a_watch_with_a_time_limit_of_nothing_has_none() {
    let (service, store) = service();
    let from = store.revision();
    let query = format!("?watch=true&timeoutSeconds=0&resourceVersion={from}");
    let watch = ask(&service, Method::GET, &query, None).await;
    let mut events = watch.into_body().into_data_stream();
    // The first event may arrive before the watch looks at any time.
    for name in ["a", "b"] {
        create(&service, name, &[]).await;
        let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
        let event: Value = serde_json::from_slice(&event.expect("an event").unwrap()).unwrap();
        assert_eq!(event["object"]["metadata"]["name"], name);
    }
}

#[tokio::test]
async fn an_event_is_written_once_for_all_who_watch() {
    let (service, store) = service();
    let from = store.revision();
    let query = format!("?watch=true&resourceVersion={from}");
    let watches = [
        ask(&service, Method::GET, &query, None).await,
        ask(&service, Method::GET, &query, None).await,
    ];
    create(&service, "a", &[]).await;
    let mut told = Vec::new();
    for watch in watches {
        let mut events = watch.into_body().into_data_stream();
        let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
        told.push(event.expect("an event").unwrap());
    }
    let event: Value = serde_json::from_slice(&told[0]).unwrap();
    assert_eq!(event["object"]["metadata"]["name"], "a");
    assert_eq!(told[0].as_ptr(), told[1].as_ptr(), "the same bytes");
}

/// Logs a new widget, and counts how often its object is read.
fn log_unread(store: &MemoryStore, (namespace, name): (&str, &str), reads: &Arc<AtomicUsize>) {
    let object = json!({"metadata": {"namespace": namespace, "name": name}});
    let (log, reads) = (store.log(), Arc::clone(reads));
    let event = Event {
        kind: EventKind::Added,
        resource: ("example.org".to_owned(), "widgets".to_owned()),
        names: Arc::new((namespace.to_owned(), name.to_owned())),
        object: LazyObject::later(1, move || {
            reads.fetch_add(1, Ordering::Relaxed);
            Some(object.clone())
        }),
        previous: None,
        // A watch can continue from revision 1, and sees all of them.
        revision: log.end() + 2,
        size: 1,
    };
    log.append([event]);
}

#[tokio::test]
async fn a_watch_reads_no_object_of_another_namespace_or_name() {
    let (service, store) = service();
    let reads = Arc::<AtomicUsize>::default();
    for names in [("other", "b"), ("default", "a"), ("default", "b")] {
        log_unread(&store, names, &reads);
    }
    let query = "?watch=true&resourceVersion=1&fieldSelector=metadata.name%3Db";
    let watch = ask(&service, Method::GET, query, None).await;
    let mut events = watch.into_body().into_data_stream();
    let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
    let event: Value = serde_json::from_slice(&event.expect("an event").unwrap()).unwrap();
    let metadata = json!({"namespace": "default", "name": "b"});
    assert_eq!(event["object"]["metadata"], metadata);
    assert_eq!(reads.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn others_run_while_a_watch_looks_for_what_it_selects() {
    const ALL: usize = 1_000;
    let (service, store) = service();
    let reads = Arc::<AtomicUsize>::default();
    for _ in 0..ALL {
        log_unread(&store, ("default", "a"), &reads);
    }
    let query = "?watch=true&resourceVersion=1&labelSelector=app%3Dweb";
    let _watch = ask(&service, Method::GET, query, None).await;
    // The watch and this test share one thread.
    let begun = async {
        while reads.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LIMIT, begun).await.unwrap();
    let reads = reads.load(Ordering::Relaxed);
    assert!(reads < ALL, "it has read all {reads} before anybody else");
}

/// How many references to the store's objects exist.
fn held(store: &MemoryStore) -> usize {
    let objects = store.all();
    let counts = objects.iter().map(|(_, object)| Arc::strong_count(object));
    counts.sum()
}

#[tokio::test]
async fn a_watch_whose_client_takes_its_time_holds_few_events() {
    const ALL: usize = 200;
    let (service, store) = service();
    create(&service, "first", &[]).await;
    let from = store.revision();
    for number in 0..ALL {
        create(&service, &format!("w-{number}"), &[]).await;
    }
    let before = held(&store);
    let query = format!("?watch=true&resourceVersion={from}");
    let watch = ask(&service, Method::GET, &query, None).await;
    let mut events = watch.into_body().into_data_stream();
    let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
    event.expect("an event").unwrap();
    let more = held(&store) - before;
    assert!((1..ALL / 2).contains(&more), "{more}");
}

#[tokio::test]
async fn a_watch_that_looks_at_objects_does_not_keep_them() {
    let (service, store) = service();
    let kind = service.registry.all().remove(0);
    service.registry.insert(Kind {
        unwritten: &["/status/state"],
        ..kind.as_ref().clone()
    });
    create(&service, "a", &[]).await;
    let (from, before) = (store.revision(), held(&store));
    let query = format!("?watch=true&allowWatchBookmarks=true&resourceVersion={from}");
    let watch = ask(&service, Method::GET, &query, None).await;
    let mut events = watch.into_body().into_data_stream();
    // A watch that continues gets all objects after the first look, and then a bookmark.
    for word in ["MODIFIED", "BOOKMARK"] {
        let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
        let event: Value = serde_json::from_slice(&event.expect("an event").unwrap()).unwrap();
        assert_eq!(event["type"], word);
    }
    assert_eq!(held(&store), before);
}

#[tokio::test]
async fn a_deletion_that_is_not_understood_deletes_nothing() {
    let (service, store) = service();
    create(&service, "a", &[]).await;
    for (query, options, code) in [
        ("", json!({"preconditions": {"resourceVersion": 1}}), 400),
        ("", json!({"preconditions": {"resourceVersion": "7"}}), 409),
        ("", json!({"dryRun": "All"}), 400),
        ("?dryRun=All", json!({"dryRun": null}), 200),
        ("?dryRun=All", json!({"dryRun": []}), 200),
        ("?dryRun=", json!({}), 422),
    ] {
        let answer = ask(
            &service,
            Method::DELETE,
            &format!("/a{query}"),
            Some(options),
        )
        .await;
        assert_eq!(answer.status().as_u16(), code, "{query} {answer:?}");
        assert_eq!(store.all().len(), 1, "{query}");
    }
    let everywhere = Request::builder()
        .method(Method::DELETE)
        .uri("/apis/example.org/v1/widgets")
        .body(Body::empty());
    let answer = service.handle(everywhere.unwrap()).await;
    assert_eq!(answer.status().as_u16(), 405);
    assert_eq!(store.all().len(), 1);
}

#[tokio::test]
async fn what_could_not_be_read_again_is_not_stored() {
    let (service, store) = service();
    let nested = (0..110).fold(json!({}), |inner, _| json!({"a": inner}));
    let object = json!({"apiVersion": "example.org/v1", "kind": "Widget",
        "metadata": {"name": "", "generateName": "deep-"}, "spec": nested});
    let answer = ask(&service, Method::POST, "", Some(object.clone())).await;
    assert_eq!(answer.status().as_u16(), 422);
    assert!(store.all().is_empty());
    let mut flat = object;
    flat["spec"] = json!({});
    revision(&ask(&service, Method::POST, "", Some(flat)).await);
    let name = store.all()[0].1["metadata"]["name"].clone();
    assert!(name.as_str().unwrap().starts_with("deep-"), "{name}");
}

#[tokio::test]
async fn of_long_lists_only_so_many_wait_to_be_read() {
    const OBJECTS: usize = 600;
    let (service, _) = service();
    let service = Arc::new(Service {
        registry: Arc::clone(&service.registry),
        store: Arc::clone(&service.store),
        admission: Arc::new(AdmitAll),
        version: json!({}),
        field_validation: FieldValidation::Strict,
        waiting: Waiting::new(OBJECTS),
    });
    for number in 0..OBJECTS {
        let made = create(&service, &format!("w{number}"), &[]).await;
        assert_eq!(made.status(), 201);
    }
    let unread = ask(&service, Method::GET, "", None).await;
    assert_eq!(unread.status(), 200);
    for query in ["", "?watch=true"] {
        let refused = ask(&service, Method::GET, query, None).await;
        assert_eq!(refused.status(), 429, "{query}");
        assert_eq!(refused.headers()[header::RETRY_AFTER], "1");
    }
    let page = ask(&service, Method::GET, "?limit=500", None).await;
    assert_eq!(page.status(), 200);
    drop(unread);
    assert_eq!(ask(&service, Method::GET, "", None).await.status(), 200);
}

/// An admission that copies the name into the spec, and takes the first names for other objects.
struct Rival(Arc<MemoryStore>, usize);

#[async_trait]
impl Admission for Rival {
    async fn admit(
        &self,
        kind: &Kind,
        _old: Option<&Value>,
        object: &mut Value,
        _subresource: &str,
        _dry_run: bool,
    ) -> Result<(), ApiError> {
        object["spec"] = json!({"name": object["metadata"]["name"]});
        if self.0.all().len() < self.1 {
            self.0.create(kind, object.clone()).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn an_object_is_admitted_again_with_another_name_if_its_generated_one_is_taken() {
    let object = json!({"apiVersion": "example.org/v1", "kind": "Widget",
        "metadata": {"generateName": "a-"}});
    for (taken, code) in [(1, 201), (7, 201), (8, 409)] {
        let (service, store) = service();
        let service = Arc::new(Service {
            admission: Arc::new(Rival(Arc::clone(&store), taken)),
            ..Arc::into_inner(service).unwrap()
        });
        let answer = ask(&service, Method::POST, "", Some(object.clone())).await;
        assert_eq!(answer.status(), code, "after {taken}");
        for (_, stored) in store.all() {
            assert_eq!(stored["spec"]["name"], stored["metadata"]["name"]);
        }
    }
}

/// A service with strict widgets, gears from a definition, Jobs, reviews, and quotas that have
/// fewer fields than those of Kubernetes.
fn mixed() -> Arc<Service> {
    let spec = json!({"type": "object", "properties": {"hard": {"type": "object"}}});
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    let (service, _) = service_with(Some(schema.clone()));
    let kind = |group: &str, name: &str, schema| Kind {
        group: group.to_owned(),
        kind: name.to_owned(),
        plural: format!("{}s", name.to_lowercase()),
        status: true,
        ..Kind::widget(schema)
    };
    let registry = &service.registry;
    registry.insert(kind(
        "batch",
        "Job",
        crate::types::schema("batch/v1", "Job"),
    ));
    registry.insert(kind("", "ResourceQuota", Some(schema.clone())));
    let gear = kind("example.org", "Gear", Some(schema));
    registry.define(("example.org", "gears"), vec![gear], None);
    for review in review::kinds() {
        registry.insert(review);
    }
    service
}

/// Returns the status code, the headers and the body of the answer.
async fn send(
    service: &Arc<Service>,
    request: http::request::Builder,
    body: &str,
) -> (u16, HeaderMap, Value) {
    let request = request.body(Body::from(body.to_owned())).unwrap();
    let (head, body) = service.handle(request).await.into_parts();
    let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
    (
        head.status.as_u16(),
        head.headers,
        serde_json::from_slice(&body).unwrap(),
    )
}

#[tokio::test]
async fn only_a_field_that_a_cluster_would_drop_is_dropped_unless_the_client_is_strict() {
    let service = mixed();
    for (version, kind, field, query, code) in [
        ("batch/v1", "Job", "colour", "", 201),
        ("batch/v1", "Job", "colour", "fieldValidation=Strict", 400),
        ("example.org/v1", "Gear", "colour", "", 201),
        ("example.org/v1", "Widget", "colour", "", 400),
        ("v1", "ResourceQuota", "colour", "", 201),
        ("v1", "ResourceQuota", "scopes", "", 400),
    ] {
        let root = if version == "v1" { "api" } else { "apis" };
        let path = format!(
            "/{root}/{version}/namespaces/a/{}s?{query}",
            kind.to_lowercase()
        );
        let object = json!({"apiVersion": version, "kind": kind,
            "metadata": {"generateName": "a"}, "spec": {field: ["red"]}});
        let (found, headers, body) = send(&service, Request::post(path), &object.to_string()).await;
        assert_eq!(found, code, "{kind} {field} {query}");
        if code == 201 {
            assert_eq!(
                headers[header::WARNING],
                r#"299 - "unknown field \"spec.colour\"""#
            );
            assert_eq!(body["spec"].get(field), None);
        }
    }
}

#[tokio::test]
async fn the_fields_of_the_newest_kubernetes_are_kept() {
    let pod = json!({"hostnameOverride": "a", "containers": [{"name": "a", "resources": {},
        "restartPolicyRules": [{"action": "Restart"}]}]});
    let job = json!({"metadata": {"name": "a"}, "spec": {"template": {"spec": pod}}});
    let request = Request::post("/apis/batch/v1/namespaces/a/jobs");
    let (_, _, body) = send(&mixed(), request, &job.to_string()).await;
    assert_eq!(body["spec"]["template"]["spec"], pod);
}

#[tokio::test]
async fn a_duplicate_field_is_named_after_the_unknown_ones() {
    let job =
        r#"{"metadata": {"name": "a"}, "spec": {"colour": 1, "suspend": true, "suspend": false}}"#;
    let request = Request::post("/apis/batch/v1/namespaces/a/jobs");
    let (code, _, body) = send(&mixed(), request, job).await;
    assert_eq!(code, 400);
    let wanted = r#"error: unknown field "spec.colour", duplicate field "spec.suspend""#;
    assert!(
        body["message"].as_str().unwrap().ends_with(wanted),
        "{body}"
    );
}

#[tokio::test]
async fn a_review_has_no_table() {
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (accept, code, kind) in [
        (table.to_owned(), 406, "Status"),
        (
            format!("{table},application/json"),
            201,
            "SelfSubjectReview",
        ),
    ] {
        let request = Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews");
        let review = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
        let (found, _, body) = send(&mixed(), request.header(header::ACCEPT, accept), review).await;
        assert_eq!((found, &body["kind"]), (code, &json!(kind)));
    }
}

#[tokio::test]
async fn a_client_that_asks_for_it_gets_all_kinds_in_one_document() {
    let service = mixed();
    let get = async |path: &str, accept: &str| {
        send(
            &service,
            Request::get(path).header(header::ACCEPT, accept),
            "",
        )
        .await
    };
    let accept = format!("{},application/json", discovery::AGGREGATED);
    let (_, headers, all) = get("/apis", &accept).await;
    assert_eq!(headers[header::CONTENT_TYPE], discovery::AGGREGATED);
    let mut groups = all["items"].as_array().unwrap().iter();
    let group = groups.find(|group| group["metadata"]["name"] == "example.org");
    let gear = &group.unwrap()["versions"][0]["resources"][1];
    let kind = json!({"group": "example.org", "version": "v1", "kind": "Gear"});
    assert_eq!([&gear["resource"], &gear["scope"]], ["gears", "Namespaced"]);
    let status =
        json!({"subresource": "status", "responseKind": kind, "verbs": ["get", "patch", "update"]});
    assert_eq!(gear["subresources"], json!([status]));
    let (_, _, core) = get("/api", &accept).await;
    assert_eq!(
        core["items"][0]["versions"][0]["resources"][0]["resource"],
        "resourcequotas"
    );
    assert_eq!(
        get("/apis", "application/json").await.2["kind"],
        "APIGroupList"
    );
}

#[tokio::test]
async fn a_watch_goes_on_over_a_gap_of_what_its_client_has_seen_and_over_no_other() {
    let (service, store) = service();
    let log = || {
        let kind = &service.registry.all()[0];
        store.events(kind, Scope::default())
    };
    create(&service, "a", &[]).await;
    let from = store.revision();
    let query = format!("?watch=true&resourceVersion={from}");
    let watch = ask(&service, Method::GET, &query, None).await;
    let mut events = watch.into_body().into_data_stream();
    let mut next = async || {
        let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
        let event: Value = serde_json::from_slice(&event.expect("an event").unwrap()).unwrap();
        event
    };
    log().reset(from);
    create(&service, "b", &[]).await;
    let told = next().await;
    assert_eq!(told["type"], "ADDED", "{told}");
    assert_eq!(told["object"]["metadata"]["name"], "b");
    log().reset(store.revision() + 1);
    let told = next().await;
    assert_eq!(told["object"]["code"], 410, "{told}");
}

#[tokio::test]
async fn an_object_leaves_a_selection_as_it_was_in_it() {
    let (service, store) = service();
    let object = json!({"apiVersion": "example.org/v1", "kind": "Widget",
        "metadata": {"name": "a", "labels": {"app": "web"}}});
    ask(&service, Method::POST, "", Some(object)).await;
    let from = store.revision();
    let query = format!("?watch=true&labelSelector=app%3Dweb&resourceVersion={from}");
    let watch = ask(&service, Method::GET, &query, None).await;
    let mut changed = store.all()[0].1.as_ref().clone();
    changed["metadata"]["labels"]["app"] = "db".into();
    let left = revision(&ask(&service, Method::PUT, "/a", Some(changed)).await);
    let mut events = watch.into_body().into_data_stream();
    let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
    let event: Value = serde_json::from_slice(&event.expect("an event").unwrap()).unwrap();
    assert_eq!(event["type"], "DELETED");
    let metadata = &event["object"]["metadata"];
    assert_eq!(metadata["labels"]["app"], "web");
    assert_eq!(metadata["resourceVersion"], left.to_string());
}

#[tokio::test]
async fn a_watch_ends_as_a_whole_answer_when_the_server_is_to_stop() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (service, _) = service();
    create(&service, "a", &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("api.sock");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let router =
        axum::Router::new().fallback(move |request| async move { service.handle(request).await });
    let stop = tokio_util::sync::CancellationToken::new();
    let limit = crate::serve::ConnectionLimit::new(10);
    let serving = tokio::spawn(crate::serve::serve_socket(
        listener,
        router,
        limit,
        stop.clone(),
    ));
    let mut client = tokio::net::UnixStream::connect(&path).await.unwrap();
    let request = format!("GET {WIDGETS}?watch=true HTTP/1.1\r\nhost: krake\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut told = Vec::new();
    while !String::from_utf8_lossy(&told).contains("ADDED") {
        assert_ne!(client.read_buf(&mut told).await.unwrap(), 0, "{told:?}");
    }
    stop.cancel();
    let end = client.read_to_end(&mut told);
    tokio::time::timeout(LIMIT, end).await.unwrap().unwrap();
    assert!(told.ends_with(b"\r\n0\r\n\r\n"), "it broke off: {told:?}");
    tokio::time::timeout(LIMIT, serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn expensive_patches_are_refused_before_ownership_is_computed() {
    let set = json!({"type": "array", "x-kubernetes-list-type": "set"});
    let (service, _) = service_with(Some(json!({"properties": {"set": set, "spec": {}}})));
    create(&service, "a", &[]).await;
    let widget = |field: &str, value: Value| json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}, field: value});
    let (long, wide) = (
        "a".repeat(50_000),
        Value::from_iter((0..5000).map(|at| (at.to_string(), 1))),
    );
    let moved = json!([{"op": "add", "path": "/spec", "value": {"a": wide}},
        {"op": "move", "from": "/spec/a", "path": format!("/spec/{long}")}]);
    let deep = json!([{"op": "add", "path": "/a".repeat(100_000), "value": 1}]);
    for (media, body, status) in [
        (
            "apply-patch+yaml",
            widget("set", (0..100_000).collect()),
            422,
        ),
        ("apply-patch+yaml", widget("spec", json!({long: wide})), 413),
        ("json-patch+json", moved, 413),
        ("json-patch+json", deep, 422),
    ] {
        let request = Request::patch(format!("{WIDGETS}/a?fieldManager=test"))
            .header(header::CONTENT_TYPE, format!("application/{media}"))
            .body(Body::from(body.to_string()));
        assert_eq!(service.handle(request.unwrap()).await.status(), status);
    }
}
