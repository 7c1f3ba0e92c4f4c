//! Typed calls of the node's API.

use http::Method;
use krake_access::rbac;
use krake_answers::decisions::{Plan, Why};
use krake_answers::status::FederationStatus;
use krake_model::{AppKey, DecisionRecord, Timestamp, Viewed as _};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{APPLY_PATCH, Client, ClientError, MERGE_PATCH, Request, Response};

/// The field manager of everything that `krakectl` applies.
pub const FIELD_MANAGER: &str = "krakectl";

/// How often a status update of the federation may come between reading and changing an object.
const STATUSES_MAX: usize = 5;

/// Characters that must be escaped in a path segment or a query value.
const SEGMENT: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'&')
    .add(b'+')
    .add(b'/')
    .add(b';')
    .add(b'<')
    .add(b'=')
    .add(b'>')
    .add(b'?')
    .add(b'`')
    .add(b'{')
    .add(b'}');

/// Escapes `text` for use as one path segment or query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT).to_string()
}

/// Group, kind and short names of these kinds, and whether they have namespaces.
const OF_KUBERNETES: [(&str, &str, &[&str], bool); 9] = [
    ("", "Pod", &["po"], true),
    ("", "Namespace", &["ns"], false),
    ("", "ResourceQuota", &["quota"], true),
    ("", "LimitRange", &["limits"], true),
    ("batch", "Job", &[], true),
    (rbac::GROUP, "Role", &[], true),
    (rbac::GROUP, "RoleBinding", &[], true),
    (rbac::GROUP, "ClusterRole", &[], false),
    (rbac::GROUP, "ClusterRoleBinding", &[], false),
];

/// A kind as the server's discovery lists it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resource {
    /// `applications`
    pub name: String,
    /// `application`
    #[serde(default)]
    pub singular_name: String,
    /// Whether its objects belong to namespaces.
    pub namespaced: bool,
    /// `Application`
    pub kind: String,
    /// `app`
    #[serde(default)]
    pub short_names: Vec<String>,
    /// The operations that it supports.
    #[serde(default)]
    pub verbs: Vec<String>,
}

impl Resource {
    /// A kind that is known without asking a node.
    pub fn named(kind: &str, plural: &str, namespaced: bool) -> Self {
        Self {
            name: plural.to_owned(),
            singular_name: kind.to_lowercase(),
            namespaced,
            kind: kind.to_owned(),
            short_names: Vec::new(),
            verbs: Vec::new(),
        }
    }

    /// The kind Application.
    pub fn applications() -> Self {
        Self::named("Application", "applications", true)
    }

    /// The kinds of Kubernetes that nodes serve besides their own.
    pub fn of_kubernetes() -> Vec<Self> {
        let kinds = OF_KUBERNETES.into_iter();
        let kinds = kinds.map(|(_, kind, short, namespaced)| Self {
            short_names: short.iter().map(|name| (*name).to_owned()).collect(),
            ..Self::named(kind, &format!("{}s", kind.to_lowercase()), namespaced)
        });
        kinds.collect()
    }

    fn group(&self) -> &'static str {
        let found = OF_KUBERNETES
            .into_iter()
            .find(|(_, kind, ..)| *kind == self.kind);
        found.map_or("krake.dev", |(group, ..)| group)
    }

    /// `application.krake.dev/shop`, as kubectl names objects.
    pub fn title(&self, name: &str) -> String {
        match self.group() {
            "" => format!("{}/{name}", self.singular_name),
            group => format!("{}.{group}/{name}", self.singular_name),
        }
    }

    /// The path of all objects; if `namespace` is given and the kind has namespaces, only of that
    /// one.
    pub fn collection(&self, namespace: Option<&str>) -> String {
        let base = match self.group() {
            "" => "/api/v1".to_owned(),
            group => format!("/apis/{group}/v1"),
        };
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!("{base}/namespaces/{}/{}", encode(namespace), self.name),
            None => format!("{base}/{}", self.name),
        }
    }

    /// The path of one object.
    pub fn object(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.collection(Some(namespace)), encode(name))
    }
}

/// Options of an apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyOptions {
    /// Take over fields that other field managers own.
    pub force: bool,
    /// Only validate, change nothing.
    pub dry_run: bool,
}

/// What an apply did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The object was created.
    Created,
    /// The object was changed.
    Configured,
    /// The object already was as requested.
    Unchanged,
}

/// An object that was applied.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The object after the change.
    pub object: Value,
    /// What the apply did.
    pub outcome: ApplyOutcome,
    /// Warnings from the server.
    pub warnings: Vec<String>,
}

/// The answer of `/v1/consensus`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsensusStatus {
    /// The site of the answering node.
    pub served_by: String,
    /// The groups of the catalog.
    pub groups: Vec<ConsensusGroup>,
}

/// A Raft group as the answering node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsensusGroup {
    /// `meta`, or the name of a shard.
    pub group: String,
    /// The site that leads it.
    pub leader: Option<String>,
    /// Its Raft term.
    pub term: u64,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
    /// Index of the last entry that the answering node has applied.
    pub applied: u64,
    /// Index of the last entry in the log of the answering node.
    pub last: u64,
    /// Index of the last entry that the snapshot of the answering node contains.
    pub snapshot: u64,
    /// Number of keys.
    pub entries: u64,
    /// Size of keys and values in bytes.
    pub bytes: u64,
    /// Sites whose nodes vote.
    pub voters: Vec<String>,
    /// Sites whose nodes follow without a vote.
    pub learners: Vec<String>,
    /// Voters that do not participate now.
    #[serde(default)]
    pub away: Vec<String>,
    /// Whether the participating voters are a majority.
    pub quorum: bool,
    /// What several voters share: the first of `operator`, `country` and `gridZone` that applies.
    pub unmet_rule: Option<String>,
    /// Why the answering node has no working replica, and what to do. All other fields are then
    /// empty or outdated.
    #[serde(default)]
    pub missing: Option<String>,
}

/// Result of moving the leadership of a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Transferred {
    /// The full name of the group.
    pub group: String,
    /// The site that led the group before.
    pub from: Option<String>,
    /// The site that leads the group now.
    pub to: String,
    /// Whether the leadership moved; false if the site led the group already.
    pub moved: bool,
    /// Duration in milliseconds.
    pub millis: u64,
}

/// An invitation that was just created.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreatedToken {
    /// The secret token.
    pub token: String,
    /// The id of the invitation, for `revoke`.
    pub id: String,
    /// When it expires.
    pub expires_at: Timestamp,
}

/// An invitation as it is listed, without the secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenInfo {
    /// The id of the invitation, for `revoke`.
    pub id: String,
    /// `open`, `used`, `revoked` or `expired`.
    pub state: String,
    /// When it expires.
    pub expires_at: Timestamp,
    /// The only site name that the invitation admits.
    #[serde(default)]
    pub site: Option<String>,
    /// The site whose node created it.
    #[serde(default)]
    pub issuer: String,
    /// The site that used it.
    #[serde(default)]
    pub used_by: Option<String>,
}

/// An object without the metadata that changes with every write.
fn essence(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(map) = object.as_object_mut() {
        map.remove("status");
    }
    if let Some(map) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["resourceVersion", "managedFields", "generation"] {
            map.remove(field);
        }
    }
    object
}

/// An object without its status, which the federation writes. Two results are equal if no other
/// client changed the object in between.
fn written(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(map) = object.as_object_mut() {
        map.remove("status");
    }
    if let Some(map) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        map.remove("resourceVersion");
    }
    object
}

/// Makes a patch conditional: it is refused unless the object is still in the state `before`. If
/// there was no object, it is refused if there is one now, because no object has revision 0.
fn only_as(before: Option<&Value>, patch: &Value) -> String {
    let mut patch = patch.clone();
    patch["metadata"]["resourceVersion"] = json!("0");
    for field in ["resourceVersion", "uid"] {
        // With the UID, an apply does not recreate a deleted object.
        if let Some(value) = before.and_then(|before| before["metadata"].get(field)) {
            patch["metadata"][field] = value.clone();
        }
    }
    patch.to_string()
}

/// Options of a deletion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Deletion {
    /// Remove a site without waiting for its applications.
    pub force: bool,
    /// Only validate, delete nothing.
    pub dry_run: bool,
}

impl Client {
    /// Reads which kinds `krake.dev/v1` has.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn resources(&self) -> Result<Vec<Resource>, ClientError> {
        #[derive(Deserialize)]
        struct ResourceList {
            resources: Vec<Resource>,
        }
        let answer = self.send(&Request::get("/apis/krake.dev/v1")).await?;
        let list: ResourceList = answer.json()?;
        Ok(list
            .resources
            .into_iter()
            .filter(|resource| !resource.name.contains('/'))
            .collect())
    }

    /// Applies `patch` to the object at `path`, which was in the state `before` when it was read.
    ///
    /// If the outcome of an attempt is unknown, the patch is only repeated for the unchanged
    /// object: otherwise it could undo another client's change. A patch that would no longer change
    /// the object counts as applied.
    ///
    /// One gap remains. If the first attempt created the object and another client deleted it
    /// before the next attempt, the object is created again: this cannot be told apart from an
    /// object that was never created.
    async fn change(
        &self,
        path: &str,
        plain: Request,
        patch: &Value,
        mut before: Option<Value>,
    ) -> Result<Response, ClientError> {
        let again = only_as(before.as_ref(), patch);
        let mut request = plain.clone().repeatable_as(again);
        for _ in 0..STATUSES_MAX {
            match self.deliver(&mut request).await {
                // The first attempt has no condition.
                Err(error) if request.again.is_none() && error.is_outdated() => {}
                other => return other,
            }
            let Ok(now) = self.get(path).await else {
                break;
            };
            if before.as_ref().map(written) != Some(written(&now)) {
                return self.settled(plain, &now).await;
            }
            request.body = only_as(Some(&now), patch).into();
            before = Some(now);
        }
        Err(ClientError::Overtaken)
    }

    /// The answer to a patch that the object `now` already contains.
    async fn settled(&self, mut plain: Request, now: &Value) -> Result<Response, ClientError> {
        plain.path.push_str("&dryRun=All");
        match self.send(&plain.repeatable()).await {
            Ok(answer) if essence(&answer.json()?) == essence(now) => Ok(answer),
            _ => Err(ClientError::Overtaken),
        }
    }

    /// Applies an Application (the JSON of the whole object, with its namespace) by server-side
    /// apply.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn apply(&self, app: &Value) -> Result<Applied, ClientError> {
        self.apply_object(&Resource::applications(), app, ApplyOptions::default())
            .await
    }

    /// Applies any object by server-side apply.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn apply_object(
        &self,
        resource: &Resource,
        object: &Value,
        options: ApplyOptions,
    ) -> Result<Applied, ClientError> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
        let namespace = text("/metadata/namespace").unwrap_or("default");
        let path = resource.object(namespace, text("/metadata/name").unwrap_or_default());
        let before = match self.get(&path).await {
            Ok(before) => Some(before),
            Err(error) if error.is_not_found() || error.is_unverified() => None,
            Err(error) => return Err(error),
        };
        let force = if options.force { "&force=true" } else { "" };
        let dry_run = if options.dry_run { "&dryRun=All" } else { "" };
        let query = format!("fieldManager={FIELD_MANAGER}&fieldValidation=Strict{force}{dry_run}");
        let request = Request::write(
            Method::PATCH,
            format!("{path}?{query}"),
            APPLY_PATCH,
            object.to_string(),
        );
        let answer = if options.dry_run {
            self.send(&request.repeatable()).await?
        } else {
            self.change(&path, request, object, before.clone()).await?
        };
        let after: Value = answer.json()?;
        let mut warnings = answer.warnings;
        if let Some(before) = before.as_ref().filter(|_| resource.kind == "Application") {
            warnings.extend(super::dropped::rules(&before["spec"], &after["spec"]));
        }
        let outcome = match before {
            None => ApplyOutcome::Created,
            Some(before) if essence(&before) == essence(&after) => ApplyOutcome::Unchanged,
            Some(_) => ApplyOutcome::Configured,
        };
        Ok(Applied {
            object: after,
            outcome,
            warnings,
        })
    }

    /// Deletes the current object, and never a later one of the same name. Returns its UID. The
    /// object may remain for a while, until its finalizers are removed.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn delete_object(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        how: Deletion,
    ) -> Result<String, ClientError> {
        let path = resource.object(namespace, name);
        let object = self.get(&path).await?;
        let uid = object.view().try_uid();
        let uid = uid.unwrap_or_default().to_owned();
        let mut options =
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
        if how.force {
            options["gracePeriodSeconds"] = json!(0);
        }
        if how.dry_run {
            // Kubernetes ignores the query if there is a body.
            options["dryRun"] = json!(["All"]);
        }
        let request = Request::write(
            Method::DELETE,
            path,
            "application/json",
            options.to_string(),
        );
        match self.send(&request.repeatable()).await {
            // A repeated request finds the object gone.
            Err(error) if error.is_not_found() => Ok(uid),
            other => other.map(|_| uid),
        }
    }

    /// Sets fields of an object with a merge patch.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn merge(&self, path: &str, patch: &Value) -> Result<Value, ClientError> {
        let before = self.get(path).await?;
        let request = Request::write(
            Method::PATCH,
            format!("{path}?fieldManager={FIELD_MANAGER}"),
            MERGE_PATCH,
            patch.to_string(),
        );
        self.change(path, request, patch, Some(before))
            .await?
            .json()
    }

    /// Lets the node take an application back to a revision. `before` is the Application as it was
    /// read last.
    ///
    /// # Errors
    /// When no node answers, or one refuses. A node that cannot undo answers 405.
    pub(crate) async fn undo(
        &self,
        app: &AppKey,
        revision: u64,
        before: Value,
    ) -> Result<(), ClientError> {
        let object = Resource::applications().object(&app.namespace, &app.name);
        let (namespace, name) = (encode(&app.namespace), encode(&app.name));
        let path = format!("/v1/revisions/{namespace}/{name}?fieldManager={FIELD_MANAGER}");
        let body = json!({"revision": revision});
        let request = Request::write(Method::POST, path, "application/json", body.to_string());
        let answer = self.change(&object, request, &body, Some(before)).await;
        answer.map(drop)
    }

    /// Asks where these applications would run, without changing anything.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn plan(&self, apps: &[Value]) -> Result<Vec<DecisionRecord>, ClientError> {
        Ok(self.whole_plan(apps).await?.decisions)
    }

    /// Like [`Client::plan`], with all slots and warnings.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn whole_plan(&self, apps: &[Value]) -> Result<Plan, ClientError> {
        let body = json!({"applications": apps}).to_string();
        let request = Request::write(Method::POST, "/v1/plan", "application/json", body);
        self.send(&request.repeatable()).await?.json()
    }

    /// Asks why an application runs where it runs.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn why(&self, app: &AppKey) -> Result<Why, ClientError> {
        let path = format!("/v1/why/{}/{}", encode(&app.namespace), encode(&app.name));
        self.send(&Request::get(path)).await?.json()
    }

    /// Reads the federation's status as the answering node sees it.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn status(&self) -> Result<FederationStatus, ClientError> {
        self.send(&Request::get("/v1/status")).await?.json()
    }

    /// Moves the leadership of a group to the node of a site.
    ///
    /// # Errors
    /// When no node answers, or the answering one says why the leadership did not move.
    pub async fn transfer(&self, group: &str, site: &str) -> Result<Transferred, ClientError> {
        let path = format!("/v1/consensus/groups/{}/transfer", encode(group));
        let body = json!({"to": site}).to_string();
        let request = Request::write(Method::POST, path, "application/json", body);
        // Repeatable: the second time, the site leads already.
        self.send(&request.repeatable()).await?.json()
    }

    /// Cancels that a site leaves the federation. Moves that have begun are completed.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn call_off_leaving(&self, site: &str) -> Result<(), ClientError> {
        let path = format!("/v1/leaving/{}", encode(site));
        let request = Request::write(Method::DELETE, path, "application/json", "{}");
        self.send(&request.repeatable()).await.map(drop)
    }

    /// Creates an invitation for one new site.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn create_token(
        &self,
        lifetime: std::time::Duration,
        site: Option<&str>,
    ) -> Result<CreatedToken, ClientError> {
        let mut body = json!({"ttlSeconds": lifetime.as_secs()});
        if let Some(site) = site {
            body["site"] = site.into();
        }
        let request = Request::write(
            Method::POST,
            "/v1/tokens",
            "application/json",
            body.to_string(),
        );
        self.send(&request).await?.json()
    }

    /// Lists all invitations.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, ClientError> {
        #[derive(Deserialize)]
        struct Tokens {
            tokens: Vec<TokenInfo>,
        }
        let tokens: Tokens = self.send(&Request::get("/v1/tokens")).await?.json()?;
        Ok(tokens.tokens)
    }

    /// Revokes an invitation.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn revoke_token(&self, id: &str) -> Result<(), ClientError> {
        let path = format!("/v1/tokens/{}", encode(id));
        let request = Request::write(Method::DELETE, path, "application/json", "{}");
        self.send(&request.repeatable()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_kubernetes() {
        let apps = Resource::applications();
        assert_eq!(
            apps.object("a b", "x/y"),
            "/apis/krake.dev/v1/namespaces/a%20b/applications/x%2Fy"
        );
        assert_eq!(apps.collection(None), "/apis/krake.dev/v1/applications");
        let sites = Resource {
            namespaced: false,
            name: "sites".to_owned(),
            ..apps
        };
        assert_eq!(
            sites.object("ignored", "osl1"),
            "/apis/krake.dev/v1/sites/osl1"
        );
    }

    #[test]
    fn status_and_counters_do_not_make_a_change() {
        let before = json!({"metadata": {"name": "a", "resourceVersion": "1"}, "spec": {"x": 1}, "status": {"phase": "Pending"}});
        let mut after = before.clone();
        after["metadata"]["resourceVersion"] = "2".into();
        after["status"]["phase"] = "Running".into();
        assert_eq!(essence(&before), essence(&after));
        after["spec"]["x"] = 2.into();
        assert_ne!(essence(&before), essence(&after));
    }
}
