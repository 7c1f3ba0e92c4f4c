//! Answers requests, with the same paths and verbs for all kinds.

pub mod asked;
pub mod body;
mod form;
mod list;
pub mod query;
mod scale;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

pub use self::waiting::Waiting;
pub use self::watch::BOOKMARK_INTERVAL;

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use axum::body::Body;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use serde_json::{Value, json};

use self::asked::Hide;
use self::body::{delete_options, media_type, parse_body, parse_object, parse_patch};
use self::form::{Form, ListText, accepts_json, accepts_whole, wants_aggregated};
use self::query::Query;
use crate::discovery;
use crate::error::{ApiError, Cause, escaped};
use crate::kinds::{Kind, Registry};
use crate::managed::Writer;
use crate::openapi_v2;
use crate::review::{self, Review, Rights};
use crate::selector::FieldSelector;
use crate::serve::Stopping;
use crate::store::{Freshness, Scope, Staleness, Store, names, revision_of};
use crate::strategic;
use crate::table;
use crate::write::{self, Change};

pub use self::watch::Missed;

/// Set in the options of a deletion if the client has not named the object.
pub const OF_COLLECTION: &str = "isOfCollection";

/// Checks and completes what clients write.
#[async_trait]
pub trait Admission: Send + Sync + 'static {
    /// Called before an object is written. `old` is the object that it replaces. `subresource` is
    /// `status` or empty: a write to `scale` arrives as a change of the whole object.
    ///
    /// # Errors
    /// Why the object is refused.
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        subresource: &str,
        dry_run: bool,
    ) -> Result<(), ApiError>;

    /// Warnings for the client about an object that it has written. `old` is the object that it has
    /// replaced.
    async fn warnings(&self, kind: &Kind, old: Option<&Value>, object: &Value) -> Vec<Cause> {
        let _ = (kind, old, object);
        Vec::new()
    }

    /// Why no object of this kind can be written with this verb. `None`: it depends on the object.
    /// Clients ask this before they offer a user something that could only fail.
    fn never(&self, kind: &Kind, verb: &str, subresource: &str) -> Option<String> {
        let _ = (kind, verb, subresource);
        None
    }

    /// Called before an object is deleted.
    ///
    /// # Errors
    /// Why the object may not be deleted.
    async fn admit_delete(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        let _ = (kind, object);
        Ok(())
    }

    /// Returns what the deletion of an object has to wait for. `options` are the client's
    /// `DeleteOptions`.
    ///
    /// # Errors
    /// 400 or 422 when the options are not possible.
    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        let _ = (kind, object, options);
        Ok(Hold::default())
    }
}

/// What has to happen before an object can be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hold {
    /// Finalizers that the server adds. The controllers behind them remove them.
    pub finalizers: Vec<String>,
    /// Seconds that the object may take to shut down. It stays, marked for deletion, until it is
    /// deleted again with a grace period of 0.
    pub grace_seconds: u64,
    /// Annotations for the controllers behind the finalizers. They are also added to an object that
    /// is already being deleted.
    pub annotations: Vec<(String, String)>,
}

/// An [`Admission`] that accepts everything.
#[derive(Debug, Clone, Copy, Default)]
pub struct AdmitAll;

#[async_trait]
impl Admission for AdmitAll {
    async fn admit(
        &self,
        _kind: &Kind,
        _old: Option<&Value>,
        _object: &mut Value,
        _subresource: &str,
        _dry_run: bool,
    ) -> Result<(), ApiError> {
        Ok(())
    }
}

/// What happens to fields that the schema does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldValidation {
    /// They are dropped.
    Ignore,
    /// They are dropped, and the client gets a warning.
    Warn,
    /// The request fails.
    Strict,
}

/// An API: its kinds, the store of their objects, and the checks.
pub struct Service {
    /// The kinds that are served.
    pub registry: Arc<Registry>,
    /// Where the objects are stored.
    pub store: Arc<dyn Store>,
    /// Checks and completes what clients write.
    pub admission: Arc<dyn Admission>,
    /// The answer to `/version`.
    pub version: Value,
    /// What happens to unknown fields if the client does not say. The kinds of Kubernetes and
    /// those of [`Registry::define`] do not follow this: they drop them with a warning.
    pub field_validation: FieldValidation,
    /// Limits the objects that wait to be sent.
    pub waiting: Waiting,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

/// The object or collection that a request names.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) kind: Arc<Kind>,
    pub(crate) namespace: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) subresource: String,
    /// Removes what the client may not see.
    hide: Option<Hide>,
}

impl Target {
    pub(crate) const fn hides(&self) -> bool {
        self.hide.is_some()
    }

    /// An object as the client sees it. `None` if it sees the stored one.
    pub(crate) fn hidden(&self, object: &Value) -> Option<Value> {
        self.hide.as_ref().and_then(|Hide(hide)| hide(object))
    }

    /// The objects that a list or watch with this selector can return.
    fn scope<'a>(&'a self, fields: &'a FieldSelector) -> Scope<'a> {
        Scope {
            namespace: self.namespace.as_deref(),
            name: fields.name(),
            ..Scope::default()
        }
    }
}

/// Creates an answer with a JSON body.
pub fn respond(code: u16, body: &Value) -> Response<Body> {
    let mut response = respond_with(Body::from(body.to_string()));
    *response.status_mut() =
        StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Creates an answer whose body is JSON, possibly sent in parts.
fn respond_with(json: Body) -> Response<Body> {
    let mut response = Response::new(json);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

/// Converts an error into a `Status` object. Adds `Retry-After` if trying again may help (RFC 9110,
/// 10.2.3).
pub fn failure(error: &ApiError) -> Response<Body> {
    let mut response = respond(error.code, &error.to_status());
    if let Some(seconds) = error.retry_after {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// The decoded parts of a path.
fn segments(path: &str) -> Vec<String> {
    let parts = path.split('/').filter(|part| !part.is_empty());
    let decoded = parts.map(|part| percent_encoding::percent_decode_str(part).decode_utf8_lossy());
    decoded.map(Cow::into_owned).collect()
}

impl Service {
    /// Answers a request. Errors become `Status` objects.
    pub async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        match self.route(request).await {
            Ok(response) => response,
            Err(error) => failure(&error),
        }
    }

    async fn route(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>, ApiError> {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let mut query = Query::parse(parts.uri.query())?;
        let segments = segments(&path);
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        if parts.method == Method::GET && segments == ["openapi", "v2"] {
            return Ok(openapi_v2::answer(&self.registry, &parts.headers));
        }
        if let (&Method::GET, [root @ ("api" | "apis")]) = (&parts.method, &segments[..])
            && wants_aggregated(&parts.headers)
        {
            let mut response = respond(200, &discovery::aggregated(&self.registry, *root == "api"));
            let media = HeaderValue::from_static(discovery::AGGREGATED);
            response.headers_mut().insert(header::CONTENT_TYPE, media);
            return Ok(response);
        }
        if parts.method == Method::GET
            && let Some(document) = self.document(&segments)
        {
            return Ok(respond(200, &document));
        }
        let mut target = self
            .resolve(&segments)
            .ok_or_else(|| ApiError::no_such_path(&path))?;
        target.hide = parts.extensions.get().cloned();
        // A deletion finds nothing, so clients can uninstall what was refused.
        if let Some(advice) = self.registry.advice(&target.kind)
            && !matches!(parts.method, Method::GET | Method::DELETE)
        {
            return Err(ApiError::method_not_allowed(advice));
        }
        if !accepts_json(&parts.headers) {
            return Err(ApiError::new(
                406,
                "NotAcceptable",
                "only the following media types are accepted: application/json",
            ));
        }
        if let Some(review) = Review::of(&target.kind) {
            return self.review(&parts, &target, &query, body, review).await;
        }
        if target.subresource == "finalize"
            && target.kind.plural == "namespaces"
            && parts.method == Method::PUT
        {
            return self.finalize(&parts.headers, target, &query, body).await;
        }
        if target.subresource == "scale" && target.kind.scales() {
            return self.scale(&parts, &target, &query, body).await;
        }
        if !matches!(target.subresource.as_str(), "" | "status")
            || (target.subresource == "status" && !target.kind.status)
        {
            if target.kind.is_custom() {
                let name = target.name.as_deref().unwrap_or_default();
                let kind = &target.kind;
                return Err(ApiError::not_found(&kind.group, &kind.plural, name));
            }
            return Err(ApiError::new(
                501,
                "NotImplemented",
                format!(
                    "{} has no subresource {} here",
                    target.kind.plural, target.subresource
                ),
            ));
        }
        let is_watch = target.name.is_none() && query.flag("watch");
        query.resolve_consistency(parts.method == Method::GET && !is_watch)?;
        if parts.method == Method::GET && is_watch {
            let stopping = parts.extensions.get::<Stopping>().cloned();
            let stopping = stopping.unwrap_or_default();
            let ends = (
                stopping,
                parts.extensions.get().cloned(),
                parts.extensions.get().cloned(),
            );
            return self.watch(&parts.headers, &target, &query, ends).await;
        }
        self.verb(&parts.method, &parts.headers, target, query, body)
            .await
    }

    /// Replaces the finalizers in the spec of a namespace, and nothing else.
    async fn finalize(
        self: &Arc<Self>,
        headers: &HeaderMap,
        mut target: Target,
        query: &Query,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let given = parse_body(headers, body).await?;
        let mut patch = json!({"spec": {"finalizers": given["spec"]["finalizers"]}});
        if revision_of(&given) > 0 {
            crate::store::set_revision(&mut patch, revision_of(&given));
        }
        target.subresource.clear();
        let writer = writer(headers, &target, query, "");
        self.change(headers, &target, query, Change::Merge(patch), &writer)
            .await
    }

    /// Answers a question. The object with the answer is not stored.
    async fn review(
        &self,
        parts: &http::request::Parts,
        target: &Target,
        query: &Query,
        body: Body,
        review: Review,
    ) -> Result<Response<Body>, ApiError> {
        let kind = &target.kind;
        if parts.method != Method::POST || target.name.is_some() {
            let message = format!("{} can only be created: they are questions", kind.plural);
            return Err(ApiError::method_not_allowed(message));
        }
        if !accepts_whole(&parts.headers) {
            let message = format!(
                "{} are not stored, so they have no table and no metadata: accept application/json",
                kind.plural
            );
            return Err(ApiError::new(406, "NotAcceptable", message));
        }
        query.check_options("CreateOptions", false)?;
        let question = parse_body(&parts.headers, body).await?;
        let (mut question, warnings) = write::question(self, target, query, question)?;
        let rights = parts.extensions.get::<Arc<dyn Rights>>();
        let rights = rights.map_or(&review::Anonymous as &dyn Rights, AsRef::as_ref);
        question["status"] = review::answer(self, kind, review, &question, rights)?;
        let response = self.one(201, &HeaderMap::new(), target, query, &question);
        Ok(with_warnings(response, &warnings))
    }

    fn document(&self, segments: &[&str]) -> Option<Value> {
        let registry = &self.registry;
        match segments {
            ["version"] => Some(self.version.clone()),
            ["api"] => Some(discovery::core_versions(registry)),
            ["apis"] => Some(discovery::groups(registry)),
            ["api", version] => discovery::resources(registry, "", version),
            ["apis", group] => discovery::group(registry, group),
            ["apis", group, version] => discovery::resources(registry, group, version),
            ["openapi", "v3"] => Some(discovery::openapi_index(registry)),
            ["openapi", "v3", "api", version] => {
                Some(discovery::openapi_document(registry, "", version))
            }
            ["openapi", "v3", "apis", group, version] => {
                Some(discovery::openapi_document(registry, group, version))
            }
            _ => None,
        }
    }

    fn resolve(&self, segments: &[&str]) -> Option<Target> {
        let (group, version, rest) = match segments {
            ["api", version, rest @ ..] => ("", *version, rest),
            ["apis", group, version, rest @ ..] => (*group, *version, rest),
            _ => return None,
        };
        let find = |plural: &str| self.registry.find(group, version, plural);
        let target = |kind, namespace: Option<&str>, name: Option<&str>, sub: &str| Target {
            kind,
            namespace: namespace.map(ToOwned::to_owned),
            name: name.map(ToOwned::to_owned),
            subresource: sub.to_owned(),
            hide: None,
        };
        match rest {
            ["namespaces", ns, plural, tail @ ..] if find(plural).is_some_and(|k| k.namespaced) => {
                let kind = find(plural)?;
                match tail {
                    [] => Some(target(kind, Some(ns), None, "")),
                    [name] => Some(target(kind, Some(ns), Some(name), "")),
                    [name, sub @ ..] => Some(target(kind, Some(ns), Some(name), &sub.join("/"))),
                }
            }
            // A kind in a namespace that is not served, not a part of the namespace itself.
            ["namespaces", _, part, ..] if !matches!(*part, "status" | "finalize") => None,
            [plural] => Some(target(find(plural)?, None, None, "")),
            [plural, name] => {
                let kind = find(plural).filter(|kind| !kind.namespaced)?;
                Some(target(kind, None, Some(name), ""))
            }
            [plural, name, sub @ ..] => {
                let kind = find(plural).filter(|kind| !kind.namespaced)?;
                Some(target(kind, None, Some(name), &sub.join("/")))
            }
            [] => None,
        }
    }

    async fn verb(
        self: &Arc<Self>,
        method: &Method,
        headers: &HeaderMap,
        target: Target,
        query: Query,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let kind = Arc::clone(&target.kind);
        if *method != Method::GET && kind.read_only {
            return Err(ApiError::method_not_allowed(kind.only_read()));
        }
        match (method, &target.name) {
            (&Method::GET, None) => self.list(headers, &target, &query).await,
            (&Method::GET, Some(name)) => {
                let (namespace, freshness) = (target.namespace.as_deref(), query.freshness()?);
                let scope = Scope {
                    namespace,
                    name: Some(name),
                    ..Scope::default()
                };
                // Measure before the read: the read is at least as new.
                let staleness = self.staleness(&kind, scope, freshness);
                let object = self.store.get(&kind, namespace, name, freshness).await?;
                let response = self.one(200, headers, &target, &query, &object);
                Ok(with_staleness(response, staleness))
            }
            (&Method::POST, None) => {
                if kind.namespaced && target.namespace.is_none() {
                    return Err(ApiError::method_not_allowed(format!(
                        "{} are created in a namespace",
                        kind.plural
                    )));
                }
                query.check_options("CreateOptions", false)?;
                let object = parse_object(&kind, headers, body).await?;
                let writer = writer(headers, &target, &query, "");
                let (object, mut warnings) =
                    write::create(self, &target, &query, object, &writer).await?;
                warnings.extend(self.admission.warnings(&kind, None, &object).await);
                let response = self.one(201, headers, &target, &query, &object);
                let response = with_revision(response, revision_of(&object));
                Ok(with_warnings(response, &warnings))
            }
            (&Method::PUT, Some(_)) => {
                query.check_options("UpdateOptions", false)?;
                let object = parse_object(&kind, headers, body).await?;
                let writer = writer(headers, &target, &query, "");
                let change = Change::Replace(object);
                self.change(headers, &target, &query, change, &writer).await
            }
            (&Method::PATCH, Some(name)) => {
                let media = media_type(headers);
                let is_apply = media.starts_with("application/apply-patch");
                query.check_options("PatchOptions", is_apply)?;
                let kind_of = patch_kind(&media, &kind)?;
                let change = match parse_patch(headers, body).await {
                    Ok(patch) => kind_of(patch),
                    Err(error) => {
                        // As in Kubernetes, a missing object is reported before an invalid patch.
                        if !is_apply {
                            let namespace = target.namespace.as_deref();
                            self.store
                                .get(&kind, namespace, name, Freshness::Latest)
                                .await?;
                        }
                        return Err(error);
                    }
                };
                let writer = writer(headers, &target, &query, "");
                self.change(headers, &target, &query, change, &writer).await
            }
            (&Method::DELETE, Some(_)) => {
                let options = delete_options(headers, &query, body).await?;
                let (object, gone) = write::delete(self, &target, &options).await?;
                if let Some(revision) = gone {
                    let body = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success",
                        "details": {"name": target.name, "group": kind.group, "kind": kind.plural,
                            "uid": object.pointer("/metadata/uid")}});
                    return Ok(with_revision(respond(200, &body), revision));
                }
                let response = self.one(200, headers, &target, &query, &object);
                Ok(with_revision(response, revision_of(&object)))
            }
            (&Method::DELETE, None) => {
                // Without a namespace, the request would delete the objects of all namespaces. A
                // client may have left it empty by mistake.
                if kind.namespaced && target.namespace.is_none() {
                    return Err(ApiError::method_not_allowed(format!(
                        "{} are deleted in one namespace at a time",
                        kind.plural
                    )));
                }
                let options = delete_options(headers, &query, body).await?;
                self.delete_all(&target, &query, &options).await
            }
            _ => Err(ApiError::method_not_allowed(format!(
                "{method} is not possible on this path"
            ))),
        }
    }

    async fn change(
        self: &Arc<Self>,
        headers: &HeaderMap,
        target: &Target,
        query: &Query,
        change: Change,
        writer: &Writer,
    ) -> Result<Response<Body>, ApiError> {
        let (done, old) = write::change(self, target, query, change, writer).await?;
        let code = if done.created { 201 } else { 200 };
        let response = self.one(code, headers, target, query, &done.object);
        let revision = done.gone.unwrap_or_else(|| revision_of(&done.object));
        let response = with_revision(response, revision);
        let mut warnings = done.warnings;
        warnings.extend(
            self.admission
                .warnings(&target.kind, old.as_deref(), &done.object)
                .await,
        );
        Ok(with_warnings(response, &warnings))
    }

    async fn delete_all(
        self: &Arc<Self>,
        target: &Target,
        query: &Query,
        options: &Value,
    ) -> Result<Response<Body>, ApiError> {
        let mut chosen = self.choose(target, query).await?;
        // As in Kubernetes, the answer has the objects as they were: clients count them.
        let mut answer = ListText::new(Form::Whole, &target.kind);
        let (mut last, mut options) = (0, options.clone());
        options[OF_COLLECTION] = true.into();
        for object in chosen.by_ref() {
            answer.add(&object);
            let (namespace, name) = names(&object);
            let one = Target {
                namespace: Some(namespace).filter(|namespace| !namespace.is_empty()),
                name: Some(name),
                ..target.clone()
            };
            match write::delete(self, &one, &options).await {
                // Another client deleted it first.
                Err(error) if error.code == 404 => {}
                deleted => {
                    let (object, gone) = deleted?;
                    last = last.max(gone.unwrap_or_else(|| revision_of(&object)));
                }
            }
        }
        let answer = respond_with(Body::from(answer.end(&chosen.metadata())));
        Ok(with_revision(answer, last))
    }

    /// Returns one object in the form that the client asks for.
    fn one(
        &self,
        code: u16,
        headers: &HeaderMap,
        target: &Target,
        query: &Query,
        object: &Value,
    ) -> Response<Body> {
        let hidden = target.hidden(object);
        let object = hidden.as_ref().unwrap_or(object);
        match Form::of(headers, query) {
            Ok(form) => respond(code, &form.one(&target.kind, object)),
            Err(error) => failure(&error),
        }
    }

    fn staleness(&self, kind: &Kind, scope: Scope<'_>, freshness: Freshness) -> Option<Staleness> {
        match freshness {
            // The object may be read from this server without asking others, so say how old it may
            // be.
            Freshness::Any | Freshness::AtLeast(_) => self.store.staleness(kind, scope),
            Freshness::Latest => None,
        }
    }
}

/// Adds the header `krake-revision`: reads from this revision on see the write, also a deletion.
pub fn with_revision(mut response: Response<Body>, revision: u64) -> Response<Body> {
    // A dry run may have no revision.
    if revision > 0 {
        let revision = HeaderValue::from(revision);
        response.headers_mut().insert("krake-revision", revision);
    }
    response
}

/// Adds headers that say how old the answer may be: `krake-age-ms` (milliseconds or `unknown`) and
/// `krake-index`.
pub fn with_staleness(
    mut response: Response<Body>,
    staleness: Option<Staleness>,
) -> Response<Body> {
    let Some(Staleness { age, index }) = staleness else {
        return response;
    };
    let headers = response.headers_mut();
    let age = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    let age = age.map_or(HeaderValue::from_static("unknown"), HeaderValue::from);
    headers.insert("krake-age-ms", age);
    if let Some(index) = index {
        headers.insert("krake-index", HeaderValue::from(index));
    }
    response
}

/// The change that a patch of this media type makes.
fn patch_kind(media: &str, kind: &Kind) -> Result<fn(Value) -> Change, ApiError> {
    match media {
        "application/merge-patch+json" => Ok(Change::Merge),
        "application/json-patch+json" => Ok(Change::Json),
        "application/apply-patch+yaml" | "application/apply-patch+cbor" => Ok(Change::Apply),
        "application/strategic-merge-patch+json"
            if strategic::is_supported(kind.schema.as_ref()) =>
        {
            Ok(Change::Strategic)
        }
        "application/strategic-merge-patch+json" => Err(ApiError::unsupported_media_type(
            "strategic merge patch is not supported here; use merge patch (kubectl patch --type=merge), JSON patch or server-side apply",
        )),
        other => Err(ApiError::unsupported_media_type(format!(
            "`{other}` is not a supported patch type; use application/merge-patch+json, application/json-patch+json or application/apply-patch+yaml"
        ))),
    }
}

/// Sets the `apiVersion` and `kind` of the requested version. Most objects have them already.
fn typed<'a>(kind: &Kind, object: &'a Value) -> Cow<'a, Value> {
    let api_version = kind.api_version();
    if object["apiVersion"] == api_version && object["kind"] == kind.kind {
        return Cow::Borrowed(object);
    }
    let mut object = object.clone();
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.kind.clone().into();
    Cow::Owned(object)
}

fn writer(headers: &HeaderMap, target: &Target, query: &Query, default: &str) -> Writer {
    let agent = headers
        .get(header::USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .and_then(|agent| agent.split('/').next())
        .filter(|agent| !agent.is_empty())
        .unwrap_or("unknown");
    let manager =
        query
            .get("fieldManager")
            .unwrap_or(if default.is_empty() { agent } else { default });
    Writer {
        manager: manager.chars().take(128).collect(),
        subresource: target.subresource.clone(),
        leaves_alone: match target.subresource.as_str() {
            "status" => Some("spec"),
            _ if target.kind.status => Some("status"),
            _ => None,
        },
        api_version: target.kind.api_version(),
        time: table::whole_seconds(jiff::Timestamp::now()),
    }
}

/// The most warnings that an answer has. Clients limit the size of headers.
const WARNINGS_MAX: usize = 20;

/// Adds a header for each warning.
pub fn with_warnings(mut response: Response<Body>, warnings: &[Cause]) -> Response<Body> {
    let more = warnings.len().saturating_sub(WARNINGS_MAX);
    let more = (more > 0).then(|| format!("and {more} more warnings"));
    let texts = warnings.iter().take(WARNINGS_MAX).map(|one| &one.message);
    for warning in texts.chain(&more) {
        let quoted = escaped(warning).replace('\n', "\\n");
        let quoted = quoted.replace('\\', "\\\\").replace('"', "\\\"");
        let text = format!("299 - \"{quoted}\"");
        if let Ok(value) = HeaderValue::from_str(&text) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    response
}
