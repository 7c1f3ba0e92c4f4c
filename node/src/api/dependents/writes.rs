//! Writes to the catalog, and to dependents at their sites.
//!
//! Each request to a site names the UID of its object, so it never reaches a later one of the same
//! name (I13).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};
use krake_access::audit::Record;
use krake_access::rbac::Wanted;
use krake_driver::DependentKind;
use krake_kube_api::selector::{FieldSelector, LabelSelector};
use krake_kube_api::service::asked::Hide;
use krake_kube_api::service::body::{delete_options_of, read_bytes};
use krake_kube_api::service::failure;
use krake_kube_api::{ApiError, Cause};
use krake_model::Viewed as _;
use krake_node_catalog::kinds::access::QUOTAS;
use krake_node_catalog::{records, volumes};
use krake_node_objects::plain::jobs;
use krake_node_objects::store::write_error;
use krake_node_site::dependents::Origin;
use krake_node_site::pods::{Order, require_controller};
use krake_workload::shipped::has_ended;
use serde_json::Value;

use super::{Call, parameter, parameters, with_warnings};

/// How long a site may take for a change. It makes a few calls to its cluster.
const CHANGE_TIME: Duration = Duration::from_secs(30);
/// The largest size of an answer that this node reads again, in bytes.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The size that a claim requests.
const SIZE: &str = "/spec/resources/requests/storage";
/// The annotation that `kubectl apply` writes with each change.
const APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

async fn json_of(answer: Response) -> Option<Value> {
    let bytes = axum::body::to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await;
    serde_json::from_slice(&bytes.ok()?).ok()
}

/// What a client's `DeleteOptions` mean for a mirrored object.
fn deletion_of(options: &Value, object: &Value) -> Result<Order, ApiError> {
    let kind = object["kind"].as_str().unwrap_or_default();
    for field in ["uid", "resourceVersion"] {
        let wanted = options["preconditions"][field].as_str();
        let found = object["metadata"][field].as_str().unwrap_or_default();
        if wanted.is_some_and(|wanted| wanted != found) {
            let message = format!("Precondition failed: {field} is {found}");
            return Err(ApiError::conflict(message).about("", kind, object.view().name()));
        }
    }
    if kind == "Job"
        && (options["propagationPolicy"] == "Orphan" || options["orphanDependents"] == true)
    {
        return Err(ApiError::forbidden(
            "a Job cannot be deleted without its pods: leave `--cascade=orphan` out",
        ));
    }
    // As in Kubernetes, a negative time means one second.
    let seconds = |given: i64| u32::try_from(given.min(u32::MAX.into())).unwrap_or(1);
    Ok(Order {
        uid: object.view().uid().to_owned(),
        grace_seconds: options["gracePeriodSeconds"].as_i64().map(seconds),
        dry_run: options["dryRun"].get(0).is_some(),
        ..Order::default()
    })
}

/// Whether a write leaves all that a client can change of an object as it is.
fn is_unchanged(old: &Value, new: &Value) -> bool {
    let metadata = ["annotations", "finalizers", "labels", "ownerReferences"];
    let is_same = |field: &&str| old["metadata"][field] == new["metadata"][field];
    old["spec"] == new["spec"] && metadata.iter().all(is_same)
}

/// The size to which a client changes a claim. `None` if it changes nothing.
fn growth_of(old: &Value, new: &Value) -> Result<Option<String>, Cause> {
    let rest = |claim: &Value| {
        let (mut spec, metadata) = (claim["spec"].clone(), &claim["metadata"]);
        spec["resources"]["requests"]["storage"].take();
        let mut notes = metadata["annotations"].clone();
        notes[APPLIED].take();
        let [labels, finalizers, owners] =
            ["labels", "finalizers", "ownerReferences"].map(|field| metadata[field].clone());
        [
            ("spec", spec),
            ("metadata.annotations", notes),
            ("metadata.labels", labels),
            ("metadata.finalizers", finalizers),
            ("metadata.ownerReferences", owners),
        ]
    };
    let mut pairs = rest(old).into_iter().zip(rest(new));
    if let Some(((field, _), _)) = pairs.find(|(old, new)| old != new) {
        let why = "Forbidden: a controller at its site has created this claim, so only spec.resources.requests.storage can be changed";
        return Err(Cause::new(field, why).because("FieldValueForbidden"));
    }
    match new.pointer(SIZE) {
        size if size == old.pointer(SIZE) => Ok(None),
        Some(Value::String(size)) => Ok(Some(size.clone())),
        Some(number) => Ok(Some(number.to_string())),
        None => Err(Cause::required("spec.resources.requests.storage")),
    }
}

impl Call<'_> {
    pub(super) async fn write(self, request: Request) -> Result<Response, ApiError> {
        let (verb, (namespace, name)) = (self.asked.verb.as_str(), self.names());
        if verb == "deletecollection" {
            return match self.is_for_pods() {
                true => self.delete_pods(request).await,
                false => self.delete_all(request).await,
            };
        }
        if !["delete", "patch", "update"].contains(&verb) || name.is_empty() {
            return Ok(self.by_catalog(request).await);
        }
        if self.is_stored().await {
            if self.is_for_pods() && verb != "delete" {
                // The client may send back fields of the pod at its site.
                self.refresh().await;
            }
            return Ok(self.by_catalog(request).await);
        }
        let warnings = self.refresh().await;
        let found = match self.mirror.find(namespace, name).await {
            Err(error) if error.code != 404 => return Err(error),
            found => found.ok().and_then(|one| Some((Origin::of(&one)?, one))),
        };
        let Some((origin, object)) = found else {
            return Ok(with_warnings(self.by_catalog(request).await, &warnings));
        };
        if let (DependentKind::Claim, true, [unknown, ..]) =
            (self.mirror.of, origin.name == name, &warnings[..])
        {
            let [_, with_site, _] = origin.names();
            return Err(ApiError::conflict(format!(
                "{unknown}, and {name:?} may also be a claim there: name the one at {} as {with_site}",
                origin.site
            )));
        }
        match (verb, self.mirror.of) {
            ("delete", _) => {
                let options = delete_options_of(request).await?;
                let deleted =
                    match object["status"]["phase"] == "Unknown" && self.goes_with_job(&object) {
                        true => deletion_of(&options, &object)
                            .and(Err(ApiError::unavailable("it is silent"))),
                        false => self.delete(&origin, &object, &options).await,
                    };
                match deleted {
                    Err(error) if error.code == 503 && self.goes_with_job(&object) => {
                        let later = format!(
                            "{} does not answer, so it removes the pod only with its Job",
                            origin.site
                        );
                        Ok(with_warnings(
                            (StatusCode::ACCEPTED, Json(object)).into_response(),
                            &[later],
                        ))
                    }
                    deleted => Ok(Json(deleted?).into_response()),
                }
            }
            (_, DependentKind::Claim) => self.grow(&origin, &object, request).await,
            (_, DependentKind::Job) => match self.try_on(&object, request).await {
                Ok(wanted) if is_unchanged(&object, &wanted) => Ok(Json(object).into_response()),
                Ok(_) => Err(ApiError::method_not_allowed(format!(
                    "Job `{name}` belongs to a controller at its site, such as a CronJob: change that, or delete the Job"
                ))),
                Err(refusal) => Ok(*refusal),
            },
            (_, DependentKind::Pod) => self.amend(&object, request).await,
        }
    }

    /// Whether this is a pod of a plain Job, and one of the two has ended. Workflow tools delete such a
    /// pod before its Job, and stop at an error.
    fn goes_with_job(self, pod: &Value) -> bool {
        let owner = pod.view().owners().iter().find(|one| one["kind"] == "Job");
        let job = owner.and_then(|owner| {
            let key = records::object(jobs::PLURAL, self.names().0, owner["name"].as_str()?);
            self.shared.parts.federation.catalog.read(&key)
        });
        let containers = krake_workload::list(&pod["status"], "containerStatuses");
        let has_exited = |one: &Value| one["state"]["terminated"].is_object();
        job.is_some_and(|(job, _)| {
            has_ended(&job) || !containers.is_empty() && containers.iter().all(has_exited)
        })
    }

    /// What a request would make of a mirrored object, whatever kind of patch it is.
    pub(super) async fn try_on(
        self,
        object: &Value,
        mut request: Request,
    ) -> Result<Value, Box<Response>> {
        request.headers_mut().remove(header::ACCEPT);
        let tried = self.service_with(object).handle(request).await;
        if !tried.status().is_success() {
            return Err(Box::new(tried));
        }
        let unreadable = || {
            Box::new(failure(&ApiError::internal(
                "the changed object cannot be read",
            )))
        };
        json_of(tried).await.ok_or_else(unreadable)
    }

    /// Records an order, and has the object's site carry it out. Returns the object as the site has
    /// it then.
    pub(super) async fn send(
        self,
        origin: &Origin,
        name: &str,
        order: &Order,
    ) -> Result<Value, ApiError> {
        let (parts, of, site) = (&self.shared.parts, self.mirror.of, &origin.site);
        if !order.dry_run {
            let size = order.storage.as_ref().map(|size| format!(", to {size}"));
            let record = Record {
                name: name.to_owned(),
                detail: format!("at {site}: uid {}{}", order.uid, size.unwrap_or_default()),
                ..self.admitted.audit.clone()
            };
            let recorded = parts.trail.commit(record).await;
            recorded.map_err(|error| write_error(&error))?;
        }
        let (plural, query) = (of.plural(), serde_urlencoded::to_string(order));
        let (backend, namespace, query) =
            (&origin.backend, self.names().0, query.unwrap_or_default());
        let path = format!("/{plural}/{backend}/{namespace}/{}?{query}", origin.name);
        let request = match order.deletes() {
            true => http::Request::delete(path),
            false => http::Request::patch(path),
        };
        let user = Some(&self.admitted.caller.principal);
        let exchange = async {
            let answer = parts
                .dependents
                .sites
                .ask(origin.node, user, request)
                .await?;
            let code = answer.status().as_u16();
            Ok::<_, String>((
                code,
                json_of(answer).await.ok_or("its answer has broken off")?,
            ))
        };
        let answer = tokio::time::timeout(CHANGE_TIME, exchange).await;
        let answer = answer.unwrap_or_else(|_| Err("it does not answer in time".to_owned()));
        let (code, answer) = answer.map_err(|why| {
            ApiError::unavailable(format!(
                "{site} cannot be reached: {why}. See with `kubectl get {plural}` whether {name} has changed"
            ))
        })?;
        let why = answer["message"].as_str().unwrap_or_default();
        Err(match code {
            200 => return Ok(answer),
            403 => ApiError::forbidden(why),
            404 => ApiError::not_found(of.group(), plural, name),
            405 => ApiError::method_not_allowed(why),
            422 => ApiError::invalid(of.group(), of.name(), name, vec![Cause::new("spec", why)]),
            _ => ApiError::unavailable(why),
        })
    }

    /// Deletes a dependent at its site. Returns it as the deletion has left it.
    async fn delete(
        self,
        origin: &Origin,
        object: &Value,
        options: &Value,
    ) -> Result<Value, ApiError> {
        let federation = &self.shared.parts.federation;
        let order = deletion_of(options, object)?;
        if self.is_for_pods() {
            require_controller(object)?;
        }
        let is_sealed = self.admitted.caller.holding().is_some();
        let deleted = self.send(origin, object.view().name(), &order).await?;
        if self.mirror.of == DependentKind::Claim && !order.dry_run && !is_sealed {
            // If this fails, the site notices by itself within half a minute.
            let _ = volumes::note_deletion(&federation.catalog, self.names().0, &order.uid).await;
        }
        let mut object = object.clone();
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
            if let Some(value) = deleted["metadata"].get(field) {
                object["metadata"][field] = value.clone();
            }
        }
        Ok(object)
    }

    /// Deletes the selected pods of the catalog. A field selector sees them as a list does, because
    /// only their sites know fields such as `spec.nodeName`.
    async fn delete_pods(self, mut request: Request) -> Result<Response, ApiError> {
        let fields = parameter(&request, "fieldSelector").unwrap_or_default();
        let fields = FieldSelector::of(&self.mirror.kind, &fields)?;
        if fields.is_empty() {
            return Ok(self.by_catalog(request).await);
        }
        let warnings = self.refresh().await;
        let listed = self.mirror.objects(Some(self.names().0)).await;
        let selected = listed.iter().filter(|pod| fields.matches(pod));
        let names = BTreeSet::from_iter(selected.map(|pod| pod.view().name().to_owned()));
        let before = request.extensions().get::<Hide>().cloned();
        let hide = move |pod: &Value| match names.contains(pod.view().name()) {
            true => before.as_ref().and_then(|Hide(hide)| hide(pod)),
            false => Some(Value::Null),
        };
        request.extensions_mut().insert(Hide(Arc::new(hide)));
        let mut rest = parameters(&request);
        rest.retain(|(key, _)| key != "fieldSelector");
        let query = serde_urlencoded::to_string(rest).unwrap_or_default();
        let uri = format!("{}?{query}", request.uri().path()).parse();
        *request.uri_mut() = uri.map_err(|_| ApiError::bad_request("the query is too long"))?;
        Ok(with_warnings(self.by_catalog(request).await, &warnings))
    }

    /// Deletes the selected objects of the catalog, and then those of the sites.
    async fn delete_all(self, request: Request) -> Result<Response, ApiError> {
        let [labels, fields, limit] = ["labelSelector", "fieldSelector", "limit"]
            .map(|key| parameter(&request, key).unwrap_or_default());
        let (labels, fields) = (
            LabelSelector::parse(&labels)?,
            FieldSelector::of(&self.mirror.kind, &fields)?,
        );
        let limit = limit.parse().ok().filter(|limit| *limit > 0);
        let (head, body) = request.into_parts();
        let bytes = read_bytes(body).await?;
        let again = || Request::from_parts(head.clone(), Body::from(bytes.clone()));
        let options = delete_options_of(again()).await?;
        // The catalog also refuses a request without a namespace.
        let answer = self.by_catalog(again()).await;
        if !answer.status().is_success() {
            return Ok(answer);
        }
        let (mut head, body) = answer.into_parts();
        let list = json_of(Response::new(body)).await;
        let mut list =
            list.ok_or_else(|| ApiError::internal("the deleted objects cannot be read"))?;
        let mut deleted = krake_workload::list(&list, "items").to_vec();
        let warnings = self.refresh().await;
        let mut objects = self.mirror.objects(Some(self.names().0)).await;
        objects.retain(|one| labels.matches(one) && fields.matches(one));
        for object in &objects {
            let has_room = limit.is_none_or(|limit| deleted.len() < limit);
            if let Some(origin) = Origin::of(object).filter(|_| has_room) {
                match self.delete(&origin, object, &options).await {
                    // Another client has deleted it first.
                    Err(error) if error.code == 404 => {}
                    object => deleted.push(object?),
                }
            }
        }
        list["items"] = deleted.into();
        head.headers.remove(header::CONTENT_LENGTH);
        let answer = Response::from_parts(head, list.to_string().into());
        Ok(with_warnings(answer, &warnings))
    }

    /// Passes a new size of a claim on to its cluster, which has the last word.
    async fn grow(
        self,
        origin: &Origin,
        claim: &Value,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (namespace, name) = self.names();
        let wanted = match self.try_on(claim, request).await {
            Ok(wanted) => wanted,
            Err(refusal) => return Ok(*refusal),
        };
        let size = growth_of(claim, &wanted)
            .map_err(|cause| ApiError::invalid("", self.mirror.of.name(), name, vec![cause]))?;
        let mut claim = claim.clone();
        if size.is_some() {
            if self.shared.parts.store.quotas.limit_storage(namespace) {
                let wanted = Wanted::new("update", "", QUOTAS).of(namespace, "");
                self.admitted.caller.require(&wanted).map_err(|_| ApiError::forbidden(format!(
                    "a quota limits requests.storage in {namespace}, and would not count the growth of {name:?}: ask a user who may change the quota to grow the claim"
                )))?;
            }
            let order = Order {
                uid: claim.view().uid().to_owned(),
                dry_run: self.asked.is_dry_run,
                storage: size,
                ..Order::default()
            };
            let mut grown = self.send(origin, name, &order).await?;
            self.refresh().await;
            if let Ok(now) = self.mirror.find(namespace, name).await {
                claim = Value::clone(&now);
            }
            claim["spec"] = grown["spec"].take();
        }
        claim["metadata"]["name"] = name.into();
        Ok(Json(claim).into_response())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deletion_is_for_the_pod_that_its_client_has_seen() {
        let pod = json!({"metadata": {"name": "db-0", "uid": "new"}});
        let stale = deletion_of(&json!({"preconditions": {"uid": "old"}}), &pod);
        assert_eq!(stale.unwrap_err().code, 409);
        let options = json!({"dryRun": ["All"], "gracePeriodSeconds": -1});
        let query = serde_urlencoded::to_string(deletion_of(&options, &pod).unwrap());
        assert_eq!(query.unwrap(), "uid=new&graceSeconds=1&dryRun=true");
    }

    #[test]
    fn only_the_size_of_a_claim_can_be_changed() {
        let old = json!({"metadata": {"finalizers": ["kubernetes.io/pvc-protection"]},
            "spec": {"resources": {"requests": {"storage": "1Gi"}}}});
        let mut new = old.clone();
        new["metadata"]["annotations"][APPLIED] = "{}".into();
        assert_eq!(growth_of(&old, &new), Ok(None));
        new["spec"]["resources"]["requests"]["storage"] = "2Gi".into();
        assert_eq!(growth_of(&old, &new), Ok(Some("2Gi".to_owned())));
        new["metadata"]["finalizers"].take();
        assert_eq!(
            growth_of(&old, &new).unwrap_err().field,
            "metadata.finalizers"
        );
    }
}
