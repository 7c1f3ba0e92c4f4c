//! Works out what an adoption would store, and what prevents it. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::body::Body;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use http::{Request, header};
use krake_driver::{Contents, Workload};
use krake_kube_api::Kind;
use krake_model::Viewed as _;
use krake_model::keys::{KEEP_VOLUMES, STAY};
use krake_model::plain::{APP, KINDS, app_of};
use krake_node_catalog::kinds::access::{LIMIT_RANGES, QUOTAS, ROLE_BINDINGS, ROLES};
use krake_node_catalog::kinds::{self, GROUP};
use krake_node_catalog::records;
use krake_plain::adoption::{self, Fate};
use krake_plain::bundle::{self, BYTES_MAX, STORED_BYTES_MAX};
use krake_plain::rights::{self, is_for_accounts};
use krake_spec::PLAIN_OBJECTS_MAX;
use krake_workload::custom::qualified_kind;
use krake_workload::{is_custom, list, title};
use serde_json::{Value, json};

use super::{Adoptions, Plan, adoption_of, helm};
use crate::agent::SiteBackend;

/// Objects that the node's API checks at once.
const AT_ONCE: usize = 16;
/// The field manager of the settings in the Application.
const MANAGER: &str = "krake-node";

/// What an adoption stores.
#[derive(Debug, Default)]
pub(super) struct Adoptee {
    /// The plain objects, Roles and bindings, by their keys.
    pub(super) objects: BTreeMap<String, Value>,
    /// The Application that runs them.
    pub(super) application: Value,
}

/// An object as the node would store it, or why the node refuses it.
type Admitted<T> = anyhow::Result<Result<T, String>>;

fn kind_of<'a>(kinds: &'a [Arc<Kind>], object: &Value) -> Option<&'a Kind> {
    let version = object["apiVersion"].as_str()?;
    let mut kinds = kinds.iter().map(Arc::as_ref);
    kinds.find(|kind| kind.api_version() == version && object["kind"] == *kind.kind)
}

/// Why Helm could not go on with its releases through a node.
fn against_releases(
    namespace: &str,
    kinds: &[Arc<Kind>],
    (adopted, staying): (&[&Value], &[&Value]),
) -> Vec<String> {
    let staying = BTreeSet::from_iter(staying.iter().copied().map(title));
    let against = |object: &Value| {
        let named = object.view().try_namespace();
        // Charts bring the definitions of their kinds, and writing a known one changes nothing.
        let defines =
            |kind: &Arc<Kind>| object.view().name() == format!("{}.{}", kind.plural, kind.group);
        if object["kind"] == "CustomResourceDefinition" && kinds.iter().any(defines) {
            None
        } else if staying.contains(&title(object)) {
            Some("stays with the site")
        } else if kind_of(kinds, object).is_none() {
            Some("cannot be a plain object")
        } else {
            let is_elsewhere = named.is_some_and(|named| !["", namespace].contains(&named));
            is_elsewhere.then_some("is in another namespace")
        }
    };
    let mut obstacles = Vec::new();
    for release in helm::releases(adopted.iter().copied()) {
        match release.objects() {
            _ if release.is_changing() => obstacles.push(format!(
                "Helm release {release}: wait until Helm has finished, or roll it back"
            )),
            Ok(objects) => obstacles.extend(objects.iter().filter_map(|object| {
                Some(format!(
                    "Helm release {}: its {} {}, so Helm could not upgrade it through a node. Leave that object out with the chart's values",
                    release.name,
                    title(object),
                    against(object)?
                ))
            })),
            Err(error) => obstacles.push(format!("Helm release {release} cannot be read: {error}")),
        }
    }
    obstacles
}

impl Adoptions {
    /// The kinds that the node's API takes and sends to the sites.
    pub(super) fn served(&self) -> Vec<Arc<Kind>> {
        let registry = &self.service.registry;
        let mut kinds = registry.all();
        kinds.retain(|kind| {
            let is_own = kind.group == GROUP
                || [QUOTAS, LIMIT_RANGES, "events", "podtemplates"].contains(&kind.plural.as_str());
            kind.namespaced && !kind.read_only && !is_own && registry.advice(kind).is_none()
        });
        kinds
    }

    /// Creates an object in a dry run, so that it passes all checks of a client's write.
    async fn rehearse(&self, kind: &Kind, namespace: &str, object: &Value) -> Admitted<Value> {
        let api = if kind.group.is_empty() { "api" } else { "apis" };
        let (version, plural) = (kind.api_version(), &kind.plural);
        let request = Request::post(format!(
            "/{api}/{version}/namespaces/{namespace}/{plural}?dryRun=All&fieldManager={MANAGER}"
        ));
        let request = request.header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Body::from(object.to_string()))?;
        let (head, body) = self.service.handle(request).await.into_parts();
        let answer = axum::body::to_bytes(body, STORED_BYTES_MAX).await?;
        let answer: Value = serde_json::from_slice(&answer)?;
        let why = answer["message"].as_str().unwrap_or_default().to_owned();
        anyhow::ensure!(!head.status.is_server_error(), why);
        Ok(head.status.is_success().then_some(answer).ok_or(why))
    }

    /// The key and the stored form of one of the cluster's objects.
    async fn admit(
        &self,
        kinds: &[Arc<Kind>],
        namespace: &str,
        found: &Value,
    ) -> Admitted<(String, Value)> {
        let Some(kind) = kind_of(kinds, found) else {
            return Ok(Err(format!(
                "{}: the federation does not serve this kind of {}. An administrator can apply the CRD of a custom resource. To leave the object with the site, label it {STAY}=true",
                title(found),
                found["apiVersion"].as_str().unwrap_or_default()
            )));
        };
        let name = found.view().name();
        let mut written = adoption::written(found);
        if title(found) == "ServiceAccount/default" {
            // A client cannot create this account, because every namespace has it.
            written["metadata"]["name"] = "adopted-default".into();
        }
        let admitted = self.rehearse(kind, namespace, &written).await?;
        let admitted = admitted.map_err(|why| format!("{}: {why}", title(found)));
        Ok(admitted.map(|mut object| {
            object["metadata"]["name"] = name.into();
            adoption::complete(&mut object, found);
            (
                records::object_key(&krake_node_catalog::kinds::resource(kind), namespace, name),
                object,
            )
        }))
    }

    /// The Application that keeps these objects at this site.
    async fn application(
        &self,
        namespace: &str,
        objects: &BTreeMap<String, Value>,
    ) -> Admitted<Value> {
        let settings = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": APP, "namespace": namespace, "annotations": {KEEP_VOLUMES: "true"}},
            "spec": {"source": {"namespace": {}}, "failover": {"mode": "never"},
                "placement": {"pin": {"site": *self.federation.site}}}});
        let under = |prefix: &str| {
            let found = objects.iter().filter(|(key, _)| key.starts_with(prefix));
            Vec::from_iter(found.map(|(_, object)| object.clone()))
        };
        let [roles, bindings] = [ROLES, ROLE_BINDINGS].map(records::kind_prefix);
        // In any other order than the composer's, it would write a second revision at once.
        let mut plain = under(records::OBJECTS);
        let position = |one: &Value| {
            KINDS
                .iter()
                .position(|kind| qualified_kind(one) == kind.kind)
        };
        plain.sort_by_key(|one| position(one).unwrap_or(KINDS.len()));
        let mut manifests = bundle::of(&plain, &[]);
        manifests.extend(rights::manifests(&under(&roles), &under(&bindings)));
        let kind = kinds::application();
        let admitted = self.rehearse(&kind, namespace, &settings).await?;
        Ok(admitted.map(|mut application| {
            application["spec"]["source"]["manifests"] = manifests.into();
            krake_workload::restricted::note_earlier(&Value::Null, &mut application, || None);
            application
        }))
    }

    /// The limit of a namespace that an adoption would exceed.
    fn excess(&self, namespace: &str, adoptee: &Adoptee) -> Option<String> {
        let manifests = adoptee.application.manifests();
        let bytes = |object: &Value| object.to_string().len();
        let sent: usize = manifests.iter().map(bytes).sum();
        let stored: usize = adoptee.objects.values().map(bytes).sum();
        if manifests.is_empty() {
            Some("the namespace has no object to adopt".to_owned())
        } else if manifests.len() > PLAIN_OBJECTS_MAX || sent > BYTES_MAX {
            Some(format!(
                "the namespace has {} objects with {sent} bytes, the limits are {PLAIN_OBJECTS_MAX} and {BYTES_MAX}: delete some, or label them {STAY}=true",
                manifests.len()
            ))
        } else if stored > STORED_BYTES_MAX {
            Some(format!(
                "the namespace has {stored} bytes with Helm's releases, the limit is {STORED_BYTES_MAX}: keep fewer revisions (helm upgrade --history-max)"
            ))
        } else {
            (self.store.quotas).refusal(&app_of(namespace), &adoptee.application)
        }
    }

    /// Checks the objects of a namespace with the node's API, and with their backend.
    pub(super) async fn survey(
        &self,
        namespace: &str,
        backend: &SiteBackend,
        contents: &Contents,
    ) -> anyhow::Result<(Plan, Adoptee)> {
        let (all, kinds) = (&contents.objects, self.served());
        let with = |fate| Vec::from_iter(all.iter().filter(|one| adoption::fate(one, all) == fate));
        let (adopted, staying) = (with(Fate::Adopted), with(Fate::Stays));
        let mut plan = self.describe(namespace, backend, contents, (&adopted, &staying))?;
        let obstacles = &mut plan.obstacles;
        obstacles.extend(against_releases(namespace, &kinds, (&adopted, &staying)));
        for (name, why) in &contents.unread {
            if kinds.iter().any(|kind| kind.full_name() == *name) {
                obstacles.push(format!("the node cannot list {why}"));
            }
        }
        let checks: Vec<BoxFuture<'_, _>> = adopted
            .iter()
            .map(|found| self.admit(&kinds, namespace, found).boxed())
            .collect();
        let checked: Vec<_> = stream::iter(checks).buffered(AT_ONCE).try_collect().await?;
        let mut adoptee = Adoptee::default();
        for admitted in checked {
            match admitted {
                Ok(object) => adoptee.objects.extend([object]),
                Err(why) => obstacles.push(why),
            }
        }
        match self.application(namespace, &adoptee.objects).await? {
            Ok(application) => adoptee.application = application,
            Err(why) => return Ok((Plan::refused(why), adoptee)),
        }
        let uid = adoptee.application.view().try_uid();
        let workload = Workload::new(
            uid.unwrap_or_default().parse()?,
            app_of(namespace),
            adoptee.application.manifests().to_vec(),
        );
        obstacles.extend(adoption_of(backend)?.obstacles(&workload).await?);
        if obstacles.is_empty() {
            obstacles.extend(self.excess(namespace, &adoptee));
        }
        Ok((plan, adoptee))
    }

    /// The plan for the operator.
    fn describe(
        &self,
        namespace: &str,
        backend: &SiteBackend,
        contents: &Contents,
        (adopted, staying): (&[&Value], &[&Value]),
    ) -> anyhow::Result<Plan> {
        let (mut plan, target) = (Plan::default(), self.target(backend));
        let adopted = adopted.iter().copied();
        plan.steps.push(format!(
            "The federation takes over these objects of {namespace} at {target}. No pod restarts."
        ));
        plan.list(adopted.clone().filter(|one| !bundle::is_release(one)));
        let releases = helm::releases(adopted.clone());
        plan.name("  Helm releases", releases.iter().map(ToString::to_string));
        plan.name(
            "These stay with the site",
            staying.iter().copied().map(title),
        );
        let unread = contents.unread.iter();
        let unread = unread.filter_map(|(name, _)| Some(name.rsplit_once('/')?.0));
        let unread = BTreeSet::from_iter(unread.filter(|version| is_custom(version)));
        plan.name(
            "The node cannot list all kinds of these groups, so such objects stay with the site",
            unread.into_iter().map(str::to_owned),
        );
        plan.steps.extend([
            "All sites of the federation will store its Secrets, and their operators can read them."
                .to_owned(),
            format!(
                "The namespace is pinned to {} with failover.mode: never, and its claims are always kept.",
                target.site
            ),
            match &contents.pod_security {
                Some(level) => format!("It keeps its Pod Security level, which is {level}."),
                None => "It has no Pod Security level, and gets none: its users can run any pod that the cluster admits.".to_owned(),
            },
        ]);
        let bindings = self.rights(ROLE_BINDINGS, namespace)?;
        let bindings = bindings.values().filter(|one| !is_for_accounts(one));
        let subjects = bindings.flat_map(|one| list(one, "subjects"));
        let subjects = BTreeSet::from_iter(subjects.filter_map(|one| one["name"].as_str()));
        plan.name(
            "These users and groups have permissions in the federation's namespace already",
            subjects.into_iter().map(str::to_owned),
        );
        plan.name(
            "Stop these tools from syncing it at the site, or they undo each change",
            BTreeSet::from_iter(adopted.filter_map(adoption::gitops_of).map(str::to_owned)),
        );
        Ok(plan)
    }
}
