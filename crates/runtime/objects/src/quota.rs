//! Keeps the applications of a namespace within its quotas, although they are in many shards.
//!
//! Before an application grows, its node adds a *claim* to the namespace's usage record, by
//! compare-and-swap. The claim names the revision of the namespace's *fence* in the application's
//! shard, and the application's write replaces exactly that revision. So once the fence has another
//! one, the claim is settled: the application is stored and counts itself, or it can never be
//! stored. Any node ends a claim that is not used by writing the fence. No clock is involved.
//!
//! A plain object that raises a limited count does the same, in the name of the Application
//! `objects`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_access::quota::{self, Amounts, Demand, Limit, objects};
use krake_access::scaling::Scaling;
use krake_consensus::{Entry, Expect, Operation, ProposeError, ReadError};
use krake_model::condition::Reason;
use krake_model::plain::{self, APP};
use krake_model::{AppKey, GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog, put};
use krake_node_catalog::custom;
use krake_node_catalog::kinds::access::QUOTAS;
use krake_node_catalog::records::{self, FENCE, Home, Key, USAGE};
use krake_node_catalog::turns::{Turn, Turns};
use krake_workload::possible;
use krake_workload::shipped::manifest_of;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::stored;

/// How long a write waits for claims that are in its way, before it ends them.
const CLAIM_TIME: Duration = Duration::from_secs(1);
/// The longest pause before another attempt, in milliseconds.
const PAUSE_MAX: u64 = 30;
/// The most claims of a usage record. More are only there if their nodes have died.
const CLAIMS_MAX: usize = 256;

/// The intention to store an application with these amounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    app: String,
    amounts: Amounts,
    /// The revision of the fence. `None` if there is no fence yet.
    fence: Option<Revision>,
}

/// The right to store an application once.
#[derive(Debug)]
pub struct Permit {
    /// The operation that must be part of the same command.
    pub fence: Operation,
    _turn: Turn,
}

/// Why an application may not be stored.
#[derive(Debug)]
pub enum Denial {
    /// A quota forbids it, for this reason.
    Exceeded(String),
    /// Other writes of the namespace came first for too long.
    Busy,
    /// The application's own write would fail like this, or the claim has.
    Unwritten(ProposeError),
    /// The catalog cannot be read.
    Unread(ReadError),
}

/// What an application takes.
#[derive(Debug, Default)]
struct Usage {
    /// That of its spec.
    demand: Demand,
    scaling: Scaling,
    /// The amounts of the spec, or larger ones of an earlier revision that its sites still run.
    held: Amounts,
}

/// What each application of a namespace takes, with the revision that this was computed from.
type Demands = BTreeMap<String, (Revision, Arc<Usage>)>;

/// The quotas of all namespaces, as one node keeps them.
#[derive(Debug)]
pub struct Quotas {
    catalog: Catalog,
    /// By namespace. Parsing all applications for each write would take too long.
    demands: Mutex<BTreeMap<String, Arc<Demands>>>,
    /// This node writes one application of a namespace at a time, so only nodes race each other.
    turns: Turns,
}

fn expecting(revision: Option<Revision>) -> Expect {
    revision.map_or(Expect::Absent, Expect::Revision)
}

fn fence(namespace: &str, revision: Option<Revision>) -> Operation {
    put(
        format!("{FENCE}{namespace}"),
        "{}".into(),
        expecting(revision),
    )
}

/// Whether limits count more than the number of applications or objects.
fn count_pods(limits: &[Limit]) -> bool {
    let mut resources = limits.iter().map(|limit| &limit.resource);
    resources.any(|resource| !resource.starts_with(quota::COUNT))
}

/// Whether the sites of an application stay with an earlier revision until its user acts.
fn stays_behind(application: &Value) -> bool {
    let mut conditions = application.view().conditions().iter();
    application.app_view().is_paused()
        || application["status"]["rollout"]["state"] == "RolledBack"
        || conditions.any(|one| one["reason"] == Reason::RolledBack)
}

impl Usage {
    fn of(application: &Value) -> Self {
        let demand = quota::demand(application);
        Self {
            held: demand.amounts.clone(),
            demand,
            scaling: Scaling::of(application),
        }
    }

    fn of_stored(catalog: &Catalog, app: &AppKey, entry: &Entry) -> Self {
        let mut object: Value = catalog::parse(&records::app_key(app), entry).unwrap_or_default();
        let mut usage = Self::of(&object);
        let history = || {
            let key = stays_behind(&object).then(|| records::history_key(app))?;
            Some(catalog.read(&key)?.0)
        };
        for bundle in possible::earlier(&object, history) {
            object["spec"]["source"]["manifests"] = bundle.manifests.into();
            quota::combine(&mut usage.held, &quota::demand(&object).amounts, u64::max);
        }
        usage
    }

    /// Whether a change from `old` can be refused.
    fn grows(&self, limits: &[Limit], old: &Self) -> bool {
        quota::grows(limits, &old.demand, &self.demand)
            || (count_pods(limits) && self.scaling.exceeds(&old.scaling))
    }

    /// Why the application `name` may not change from `old` to this.
    fn refusal(
        &self,
        limits: &[Limit],
        (name, old): (&str, &Self),
        (taken, claims): (&Taken, &[Claim]),
    ) -> Option<String> {
        let (others, demands) = (taken.of_others(claims, name), &taken.demands);
        quota::refusal(limits, &others, &old.demand, &self.demand).or_else(|| {
            let limit = limits
                .iter()
                .find(|one| !one.resource.starts_with(quota::COUNT))?;
            let others = demands.iter().filter(|(other, _)| *other != name);
            let others = others.map(|(other, (_, usage))| (other, &usage.scaling));
            let why = self.scaling.refusal(&old.scaling, others)?;
            let Limit { quota, key, .. } = limit;
            Some(format!("failed quota: {quota}: it limits {key}, and {why}"))
        })
    }
}

/// What a namespace has stored.
struct Taken {
    demands: Arc<Demands>,
    /// The counts of its plain objects, as far as its quotas limit them.
    plain: Amounts,
}

impl Taken {
    /// What all applications but one take. One with a claim counts with the larger amounts.
    fn of_others(&self, claims: &[Claim], but: &str) -> Amounts {
        let stored = self
            .demands
            .iter()
            .map(|(app, (_, usage))| (&**app, &usage.held));
        let claimed = claims.iter().map(|one| (&*one.app, &one.amounts));
        let mut each = BTreeMap::<&str, Amounts>::new();
        for (app, amounts) in stored.chain(claimed).chain([(APP, &self.plain)]) {
            quota::combine(each.entry(app).or_default(), amounts, u64::max);
        }
        let mut sum = Amounts::new();
        for (_, amounts) in each.iter().filter(|(app, _)| **app != but) {
            quota::combine(&mut sum, amounts, u64::saturating_add);
        }
        sum
    }

    /// Why a plain object may not add these counts. Claims of other plain objects do not count:
    /// they have the same fence, so only one of the writes succeeds.
    fn count_refusal(&self, limits: &[Limit], claims: &[Claim], more: &Amounts) -> Option<String> {
        let mut used = self.of_others(claims, APP);
        quota::combine(&mut used, &self.plain, u64::saturating_add);
        quota::count_refusal(limits, &used, more)
    }
}

/// A write that needs a claim.
enum Growth<'a> {
    /// An application that replaces a revision, or is new.
    Application(&'a Usage, Option<Revision>),
    /// A plain object with its key.
    Object(&'a str, &'a Value),
}

impl Quotas {
    /// The quotas in this catalog.
    pub fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            demands: Mutex::default(),
            turns: Turns::default(),
        }
    }

    fn limits(&self, namespace: &str) -> Vec<Limit> {
        let prefix = records::objects(QUOTAS, namespace);
        let quotas = self.catalog.read_all(&prefix);
        quotas
            .iter()
            .flat_map(|(_, one, _)| self.limits_of(one))
            .collect()
    }

    /// The key with which a quota of a namespace limits a device, if one does.
    pub fn device_limit(&self, namespace: &str) -> Option<String> {
        let mut all = self.limits(namespace).into_iter();
        Some(
            all.find(|it| it.key.starts_with("requests.") && it.key.contains('/'))?
                .key,
        )
    }

    /// The limits of a ResourceQuota, with the resources by which demands count custom objects.
    fn limits_of(&self, object: &Value) -> Vec<Limit> {
        let mut limits = quota::limits(object);
        for limit in &mut limits {
            let kind = quota::counted_kind(&limit.key);
            if let Some(kind) = kind.and_then(|kind| custom::outline(&self.catalog, kind)) {
                limit.resource = format!("{}{}", quota::COUNT, kind.qualified_kind());
            }
        }
        limits
    }

    /// Warnings about what the quotas of an application's namespace cannot count.
    pub fn uncounted(&self, app: &Value) -> Vec<String> {
        let limits = self.limits(app.view().namespace());
        match count_pods(&limits) {
            true => quota::uncounted(app),
            false => Vec::new(),
        }
    }

    fn demands(&self, namespace: &str) -> Arc<Demands> {
        let known = self
            .demands
            .lock()
            .get(namespace)
            .cloned()
            .unwrap_or_default();
        let prefix = format!("applications/{namespace}/");
        let groups = self.catalog.shard_groups().into_iter();
        let stored = groups.flat_map(|group| self.catalog.list(group, &prefix));
        let demands = stored.map(|(key, entry)| {
            let app = key[prefix.len()..].to_owned();
            let same = known
                .get(&app)
                .filter(|(revision, _)| *revision == entry.modified);
            let usage = same.cloned().unwrap_or_else(|| {
                let usage = Usage::of_stored(&self.catalog, &AppKey::new(namespace, &app), &entry);
                (entry.modified, Arc::new(usage))
            });
            (app, usage)
        });
        let demands = Arc::new(demands.collect::<Demands>());
        let mut all = self.demands.lock();
        all.insert(namespace.to_owned(), Arc::clone(&demands));
        all.retain(|_, demands| !demands.is_empty());
        demands
    }

    fn taken(&self, namespace: &str, limits: &[Limit]) -> Taken {
        let is_limited = |resource: &String| limits.iter().any(|one| one.resource == *resource);
        let has_counts = limits.iter().any(|one| objects::is_count(&one.resource));
        let mut plain = Amounts::new();
        let mut add = |counts: &Amounts| quota::combine(&mut plain, counts, u64::saturating_add);
        for kind in plain::KINDS
            .iter()
            .filter(|kind| has_counts && kind.is_written)
        {
            let prefix = records::objects(kind.plural, namespace);
            let each = objects::counts_of_kind(kind);
            // Only the counts of a Service depend on its spec, so the others are not parsed.
            if kind.kind == "Service" {
                for (_, service, _) in self.catalog.read_all(&prefix) {
                    add(&objects::counts(&service));
                }
            } else if each.keys().any(is_limited) {
                self.catalog
                    .entries(&prefix)
                    .iter()
                    .filter(|(_, entry)| kind.kind != "Job" || !stored::is_part(entry))
                    .for_each(|_| add(&each));
            }
        }
        Taken {
            demands: self.demands(namespace),
            plain,
        }
    }

    /// The number of a namespace's quotas, as an amount.
    fn own_count(&self, namespace: &str) -> Amounts {
        let count = self
            .catalog
            .entries(&records::objects(QUOTAS, namespace))
            .len();
        Amounts::from([(objects::QUOTAS.to_owned(), count as u64)])
    }

    /// Why a namespace may not get another ResourceQuota.
    pub fn refusal_of_quota(&self, namespace: &str) -> Option<String> {
        let one = Amounts::from([(objects::QUOTAS.to_owned(), 1)]);
        quota::count_refusal(&self.limits(namespace), &self.own_count(namespace), &one)
    }

    /// The plain claims of a namespace without pods, which its Application does not have yet.
    fn waiting_claims(&self, namespace: &str) -> Amounts {
        let claims = self
            .catalog
            .read_all(&records::objects(objects::CLAIMS, namespace));
        let claims = Vec::from_iter(claims.into_iter().map(|(_, claim, _)| claim));
        let has_sent = || {
            stored::application(&self.catalog, namespace)
                .is_some_and(|application| !application.manifests().is_empty())
        };
        match claims.is_empty() || has_sent() {
            true => Amounts::new(),
            false => objects::of_claims(&claims, |_| 0),
        }
    }

    /// The `status` of a ResourceQuota.
    pub fn status(&self, object: &Value) -> Value {
        let (namespace, limits) = (object.view().namespace(), self.limits_of(object));
        let mut all = self.taken(namespace, &limits).of_others(&[], "");
        for more in [self.own_count(namespace), self.waiting_claims(namespace)] {
            quota::combine(&mut all, &more, u64::saturating_add);
        }
        let (mut hard, mut used) = (Map::new(), Map::new());
        for Limit {
            key,
            resource,
            most,
            ..
        } in limits
        {
            let amount = all.get(&resource).copied().unwrap_or(0);
            hard.insert(key.clone(), quota::quantity(&resource, most).into());
            used.insert(key, quota::quantity(&resource, amount).into());
        }
        json!({"hard": hard, "used": used})
    }

    /// Why an application would be refused now, as far as this node knows. For dry runs.
    pub fn refusal(&self, app: &AppKey, object: &Value) -> Option<String> {
        let limits = Some(self.limits(&app.namespace)).filter(|limits| !limits.is_empty())?;
        let taken = self.taken(&app.namespace, &limits);
        let old = taken.demands.get(&app.name).cloned().map(|(_, old)| old);
        let old = old.unwrap_or_default();
        Usage::of(object).refusal(&limits, (&app.name, &old), (&taken, &[]))
    }

    /// The first of these applications that would be refused if they were stored in their order,
    /// and why.
    pub fn first_refusal(&self, objects: &[&Value]) -> Option<(AppKey, String)> {
        let mut namespaces = BTreeMap::new();
        objects.iter().find_map(|object| {
            let app = object.app_view().key();
            let limits = Some(self.limits(&app.namespace)).filter(|limits| !limits.is_empty())?;
            let taken = (namespaces.entry(app.namespace.clone()))
                .or_insert_with(|| self.taken(&app.namespace, &limits));
            let (revision, old) = taken.demands.get(&app.name).cloned().unwrap_or_default();
            let new = Usage::of(object);
            let why = new.refusal(&limits, (&app.name, &old), (taken, &[]));
            Arc::make_mut(&mut taken.demands).insert(app.name.clone(), (revision, Arc::new(new)));
            Some((app, why?))
        })
    }

    /// What a plain object adds to the limited counts, beyond the one that is stored under its key.
    fn added(&self, limits: &[Limit], key: &str, object: &Value) -> Amounts {
        let mut more = objects::counts(object);
        more.retain(|resource, _| limits.iter().any(|one| one.resource == *resource));
        if !more.is_empty() {
            let group = self
                .catalog
                .group_of(&plain::app_of(object.view().namespace()));
            let old = self
                .catalog
                .read(&Key::<Value>::new(Home::Group(group), key));
            let old = old.map(|(old, _)| objects::counts(&old));
            quota::combine(&mut more, &old.unwrap_or_default(), u64::saturating_sub);
            more.retain(|_, amount| *amount > 0);
        }
        more
    }

    /// Why the counts would refuse a plain object now, as far as this node knows. For dry runs.
    pub fn count_refusal(&self, key: &str, object: &Value) -> Option<String> {
        let namespace = object.view().namespace();
        let limits = self.limits(namespace);
        let more = Some(self.added(&limits, key, object)).filter(|more| !more.is_empty())?;
        (self.taken(namespace, &limits)).count_refusal(&limits, &[], &more)
    }

    /// Why a new application would be refused even if the namespace had no other.
    pub fn refusal_by_itself(&self, namespace: &str, object: &Value) -> Option<String> {
        let limits = Some(self.limits(namespace)).filter(|limits| !limits.is_empty())?;
        quota::refusal(
            &limits,
            &Amounts::new(),
            &Demand::default(),
            &quota::demand(object),
        )
    }

    /// The same for one plain Job.
    pub fn refusal_of_job(&self, namespace: &str, job: &Value) -> Option<String> {
        let source = json!({"namespace": {}, "manifests": [manifest_of(job)]});
        self.refusal_by_itself(
            namespace,
            &json!({"metadata": {"name": plain::JOB_PREFIX}, "spec": {"source": source}}),
        )
    }

    /// Whether a namespace has a quota.
    pub fn apply_to(&self, namespace: &str) -> bool {
        !self.limits(namespace).is_empty()
    }

    /// Whether a quota limits the storage of a namespace.
    pub fn limit_storage(&self, namespace: &str) -> bool {
        self.limits(namespace)
            .iter()
            .any(|limit| limit.resource == quota::STORAGE)
    }

    /// Like [`Quotas::refusal`], for a change from a version that need not be the stored one.
    pub fn refusal_of_change(
        &self,
        app: &AppKey,
        old: Option<&Value>,
        new: &Value,
    ) -> Option<String> {
        let limits = Some(self.limits(&app.namespace)).filter(|limits| !limits.is_empty())?;
        let (taken, old) = (self.taken(&app.namespace, &limits), old.map(Usage::of));
        Usage::of(new).refusal(
            &limits,
            (&app.name, &old.unwrap_or_default()),
            (&taken, &[]),
        )
    }

    fn fence_of(&self, namespace: &str, app: &str) -> Option<Revision> {
        let group = self.catalog.group_of(&AppKey::new(namespace, app));
        let entry = self.catalog.get(group, &format!("{FENCE}{namespace}"));
        entry.map(|entry| entry.modified)
    }

    /// Claims room for an application that replaces the revision `replaces`, or is new. `None` if
    /// it needs none: its namespace has no quota, or it does not grow.
    ///
    /// # Errors
    /// Why it may not be stored.
    pub async fn claim(
        &self,
        app: &AppKey,
        object: &Value,
        replaces: Option<Revision>,
        deadline: Instant,
    ) -> Result<Option<Permit>, Denial> {
        let limits = self.limits(&app.namespace);
        if limits.is_empty() {
            return Ok(None);
        }
        let (new, group) = (Usage::of(object), self.catalog.group_of(app));
        let key = records::app_key(app);
        let stored = self.catalog.get(group, &key);
        let stored = stored.filter(|stored| Some(stored.modified) == replaces);
        let stored = stored.and_then(|old| catalog::parse::<Value>(&key, &old));
        if stored.is_some_and(|old| !new.grows(&limits, &Usage::of(&old))) {
            return Ok(None);
        }
        let growth = Growth::Application(&new, replaces);
        self.permit(app, &growth, deadline).await.map(Some)
    }

    /// The same for any other object. Only a plain one that raises a limited count needs a claim.
    ///
    /// # Errors
    /// Why it may not be stored.
    pub async fn claim_count(
        &self,
        key: &str,
        object: &Value,
        deadline: Instant,
    ) -> Result<Option<Permit>, Denial> {
        let namespace = object.view().namespace();
        if !records::is_written(key) || self.added(&self.limits(namespace), key, object).is_empty()
        {
            return Ok(None);
        }
        let (app, growth) = (plain::app_of(namespace), Growth::Object(key, object));
        self.permit(&app, &growth, deadline).await.map(Some)
    }

    async fn permit(
        &self,
        app: &AppKey,
        growth: &Growth<'_>,
        deadline: Instant,
    ) -> Result<Permit, Denial> {
        let turn = self.turns.take(app.namespace.clone(), deadline).await;
        let turn = turn.ok_or(Denial::Busy)?;
        let patient_until = Instant::now() + CLAIM_TIME;
        while Instant::now() < deadline {
            let is_patient = Instant::now() < patient_until;
            if let Some(fence) = self.try_claim(app, growth, is_patient).await? {
                return Ok(Permit { fence, _turn: turn });
            }
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MAX))).await;
        }
        Err(Denial::Busy)
    }

    /// One attempt. `None` if another node was faster, or has a claim that is in the way.
    async fn try_claim(
        &self,
        app: &AppKey,
        growth: &Growth<'_>,
        is_patient: bool,
    ) -> Result<Option<Operation>, Denial> {
        let (catalog, namespace) = (&self.catalog, app.namespace.as_str());
        let home = self.catalog.group_of(&AppKey::new(namespace, ""));
        let key = Key::<Vec<Claim>>::new(Home::Group(home), format!("{USAGE}{namespace}"));
        // The order matters. A claim that an earlier writer has removed from the record was settled
        // before the barrier, and one whose fence has moved is among the applications read later.
        // An outdated record does no harm: it cannot be replaced.
        let (mut claims, revision) = match self.catalog.read(&key) {
            Some((claims, entry)) => (claims, Some(entry.modified)),
            None => (Vec::new(), None),
        };
        let groups = Catalog::all_groups(self.catalog.shards);
        catalog.catch_up(&groups).await.map_err(Denial::Unread)?;
        claims.retain(|claim| self.fence_of(namespace, &claim.app) == claim.fence);
        let own = self.fence_of(namespace, &app.name);
        let limits = self.limits(namespace);
        let taken = self.taken(namespace, &limits);
        let (amounts, [by_stored, by_claims]) = match *growth {
            Growth::Application(new, replaces) => {
                let (actual, old) = taken.demands.get(&app.name).cloned().unzip();
                if actual != replaces {
                    let key = app.to_string();
                    return Err(Denial::Unwritten(ProposeError::Conflict { key, actual }));
                }
                let old = old.unwrap_or_default();
                let refusal = |claims| new.refusal(&limits, (&app.name, &old), (&taken, claims));
                (new.demand.amounts.clone(), [&[], &claims[..]].map(refusal))
            }
            Growth::Object(key, object) => {
                let (more, mut all) = (self.added(&limits, key, object), taken.plain.clone());
                quota::combine(&mut all, &more, u64::saturating_add);
                let refusal = |claims| taken.count_refusal(&limits, claims, &more);
                (all, [&[], &claims[..]].map(refusal))
            }
        };
        if let Some(why) = by_stored {
            return Err(Denial::Exceeded(why));
        }
        if claims.len() >= CLAIMS_MAX || by_claims.is_some() {
            for claim in claims.iter().filter(|_| !is_patient) {
                let group = catalog.group_of(&AppKey::new(namespace, &claim.app));
                self.end(group, fence(namespace, claim.fence)).await;
            }
            return Ok(None);
        }
        claims.push(Claim {
            app: app.name.clone(),
            amounts,
            fence: own,
        });
        let command = vec![key.put(&claims, expecting(revision))];
        match catalog.propose(home, command).await {
            Ok(_) => Ok(Some(fence(namespace, own))),
            Err(ProposeError::Conflict { .. }) => Ok(None),
            Err(error) => Err(Denial::Unwritten(error)),
        }
    }

    /// Ends a claim that will not be used. If this fails, the next write that it hinders ends it.
    pub async fn end(&self, group: GroupId, fence: Operation) {
        let command = vec![fence];
        let _ = self
            .catalog
            .propose_within(group, command, CLAIM_TIME)
            .await;
    }
}

#[cfg(test)]
mod tests {
    use krake_fixtures::alone;
    use krake_node_catalog::catalog::PATIENCE;

    use super::*;

    #[test]
    fn a_usage_record_is_stored_as_this_json() {
        let stored = r#"[{"amounts":{"cpu":500},"app":"shop","fence":null}]"#;
        let claims: Vec<Claim> = records::read("usage", stored.as_bytes()).unwrap();
        assert_eq!(records::write(&claims), stored);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_claim_that_is_not_used_makes_room_and_cannot_be_used_later() {
        let directory = tempfile::tempdir().unwrap();
        let catalog = alone(directory.path()).await.catalog;
        let write = async |group, operations| {
            let written = catalog.propose(group, operations).await;
            catalog.catch_up(&[group]).await.unwrap();
            written
        };
        let limit =
            json!({"metadata": {"name": "one"}, "spec": {"hard": {quota::APPLICATIONS: 1}}});
        let limit = put("resourcequotas/a/one", records::write(&limit), Expect::Any);
        write(GroupId::META, vec![limit]).await.unwrap();
        let claim = async |name: &str| {
            let (node, app) = (Quotas::new(catalog.clone()), AppKey::new("a", name));
            let permit = node
                .claim(&app, &json!({}), None, Instant::now() + PATIENCE)
                .await?;
            let stored = put(format!("applications/{app}"), "{}".into(), Expect::Absent);
            Ok((catalog.group_of(&app), vec![stored, permit.unwrap().fence]))
        };
        let (slow, fast) = (claim("slow").await.unwrap(), claim("fast").await.unwrap());
        let late = write(slow.0, slow.1).await;
        assert!(
            matches!(late, Err(ProposeError::Conflict { .. })),
            "{late:?}"
        );
        write(fast.0, fast.1).await.unwrap();
        assert!(matches!(claim("third").await, Err(Denial::Exceeded(_))));
    }
}
