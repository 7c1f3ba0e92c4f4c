//! Splits the arrays of a namespace, and stores their parts. [`krake_plain::batch::array`] has the
//! rules.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use krake_consensus::{Entry, Expect, Operation};
use krake_model::decision::Filter;
use krake_model::plain::{app_of, app_of_job};
use krake_model::{AppUid, ApplicationSpec, Timestamp, Viewed as _};
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, RecordError};
use krake_node_federation::federation::Federation;
use krake_owner::StoredApp;
use krake_owner::what_if::Supposed;
use krake_placement::decide::SiteState;
use krake_placement::pauses::Hours;
use krake_plain::batch::Placed;
use krake_plain::batch::array::{self, Part};
use krake_plain::batch::child::{self, Inheritance, Shared};
use krake_plain::batch::dispatch::{Child, Job, Plan, Role};
use krake_spec::{Defaults, validate};
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::{JobSettings, Progress, Trouble};
use krake_workload::needs::needs_of;
use krake_workload::shipped::has_ended;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{choosing, jobs, removal};
use crate::stored;

/// An entry of the catalog with its key.
type Stored = (String, Entry);

/// The sites as one pod of an array finds them.
struct Prospect {
    /// The best site that has capacity for it.
    best: Option<SiteState>,
    /// All sites that its constraints do not exclude permanently.
    allowed: Vec<SiteState>,
    weights: BTreeMap<String, f64>,
}

/// What the arrays of one namespace depend on.
pub struct Arrays<'a> {
    /// The federation.
    pub federation: &'a Federation,
    /// This node's defaults for applications.
    pub defaults: &'a Defaults,
    /// The namespace.
    pub namespace: &'a str,
    /// The policy that its Jobs inherit.
    pub inherited: &'a Inheritance,
}

/// The stored parts of the arrays with this name, the oldest first.
pub fn parts(catalog: &Catalog, namespace: &str, name: &str) -> Vec<Stored> {
    let prefix = records::object_key(jobs::PLURAL, namespace, &format!("{name}-"));
    let mut all = catalog.list(catalog.group_of(&app_of(namespace)), &prefix);
    all.retain(|(key, entry)| {
        array::array_of(&jobs::label_of(key)) == Some(name) && stored::is_part(entry)
    });
    all.sort_by_key(|(_, entry)| entry.created);
    all
}

impl Arrays<'_> {
    fn prospect(&self, job: &Value) -> Option<Prospect> {
        let child = child::application(
            &narrowed(job, 1),
            None,
            (self.inherited, &Shared::default()),
        );
        let (spec, moment) = (
            ApplicationSpec::deserialize(&child["spec"]).ok()?,
            self.federation.moment(),
        );
        let mut resolved = validate(
            &spec,
            self.namespace,
            &self.federation.definitions(),
            self.defaults,
        )
        .ok()?;
        (self.federation).confine(self.namespace, &mut resolved.0.require);
        let uid = AppUid::new(job.view().uid().parse().ok()?);
        let app = StoredApp::new(
            app_of_job(self.namespace, job.view().name()),
            uid,
            &spec,
            resolved,
        );
        let (mut allowed, decision) = Supposed::new(&moment).first_decision(&app);
        allowed.retain(|site| {
            let own = decision
                .candidates
                .iter()
                .filter(|one| one.target == site.target);
            let mut rejections = own.flat_map(|one| &one.rejections);
            !rejections.any(|one| matches!(one.filter, Filter::Label | Filter::Kind))
        });
        let best = allowed
            .iter()
            .find(|site| decision.chosen.as_ref() == Some(&site.target));
        Some(Prospect {
            best: best.cloned(),
            allowed,
            weights: app.policy.weights,
        })
    }

    fn why_whole_at(&self, job: &Value, allowed: &[SiteState]) -> Option<&'static str> {
        let catalog = &self.federation.catalog;
        if allowed.is_empty() {
            return Some("no site is allowed for it");
        }
        let services = catalog.read_all(&records::objects("services", self.namespace));
        let services = Vec::from_iter(services.into_iter().map(|(_, service, _)| service));
        let needs = needs_of(std::slice::from_ref(job)).unwrap_or_default();
        let could_fit = allowed.iter().any(|site| needs.resources.fits(&site.total));
        array::why_whole(job, &services, could_fit)
    }

    /// Why an array that is placed by itself cannot be split.
    pub fn why_whole(&self, job: &Value) -> Option<&'static str> {
        self.why_whole_at(job, &self.prospect(job)?.allowed)
    }

    /// Splits the arrays that would otherwise get an Application or wait with one, and tends to those
    /// that are split.
    pub(super) async fn sync<'a>(
        &self,
        jobs: &BTreeMap<&'a str, &Job>,
        children: &BTreeMap<&'a str, &Child>,
        plan: &mut Plan<'a>,
    ) -> anyhow::Result<()> {
        let is_turned_down = |name: &&str| {
            let child = children[name];
            child.is_turned_down && !child.is_barred && self.is_unassigned(name)
        };
        let is_whole = |name: &&str| matches!(jobs[name].role, Role::Whole | Role::Stopping);
        let waiting = plan.kept.iter().copied().filter(is_whole).filter(|name| {
            is_turned_down(name)
                || jobs[name].progress == Progress::Suspended
                || jobs[name].role == Role::Stopping
        });
        let new = plan.created.iter().copied().filter(is_whole);
        let mut results = Vec::new();
        for name in Vec::from_iter(waiting.chain(new)) {
            let split = self.split(name, children.get(name).copied()).await;
            if !matches!(split, Ok(false)) {
                plan.created.retain(|other| *other != name);
                plan.kept.retain(|other| *other != name);
            }
            results.push(split.map(drop));
        }
        let names = jobs.iter().filter_map(|(name, job)| match job.role {
            Role::Split if !job.is_over => Some(*name),
            Role::Part => array::array_of(name),
            _ => None,
        });
        let names = BTreeSet::from_iter(names);
        results.extend(join_all(names.iter().map(|name| self.tend(name, children))).await);
        results.into_iter().collect()
    }

    /// Splits an array that has no pods, unless it is new and the best site has the capacity for all of them.
    /// `child` is its Application. Returns whether the array has changed.
    async fn split(&self, name: &str, child: Option<&Child>) -> anyhow::Result<bool> {
        let has_to_wait = child.is_some();
        let has_site = child.is_some_and(|it| it.is_placed || !self.is_unassigned(name));
        let is_at_rest = |(_, job): &(Stored, Value)| {
            let stops = job["spec"]["suspend"] == true || array::is_stopping(job);
            Placed::of(job) == Some(Placed::Alone)
                && (!stops || !has_site || array::is_stopped(job))
        };
        let Some((stored, job)) = self.stored(name)?.filter(is_at_rest) else {
            return Ok(false);
        };
        let could_split = array::why_whole(&job, &[], false).is_none();
        let splits = could_split
            && self
                .prospect(&job)
                .is_some_and(|Prospect { best, allowed, .. }| {
                    // Only parts can leave out the bad hours.
                    let is_whole = !has_to_wait
                        && JobSettings::of(&job).timing().is_none()
                        && best.is_some_and(|best| choosing::free_at(&best).take(&job));
                    !is_whole && self.why_whole_at(&job, &allowed).is_none()
                });
        let new = match splits {
            true => array::split(&job),
            false if array::is_stopping(&job) => array::stopping(&job, false),
            false => return Ok(false),
        };
        self.propose(vec![replace(&stored, &new)]).await?;
        Ok(true)
    }

    /// Stops a whole array for a split if its site lacks the capacity for its further pods. Until it
    /// has a site, the best one counts. Its Application is `now`, and would get `wanted` pods.
    /// Returns whether it stops.
    pub(super) async fn outgrow(
        &self,
        name: &str,
        now: &Child,
        wanted: u64,
    ) -> anyhow::Result<bool> {
        let grows = |(_, job): &(Stored, Value)| {
            array::is_array(job) && array::gains(job, now.width, wanted)
        };
        let Some((stored, job)) = self.stored(name)?.filter(grows) else {
            return Ok(false);
        };
        let Some(Prospect { best, allowed, .. }) = self.prospect(&job) else {
            return Ok(false);
        };
        let has_begun = ["active", "succeeded", "failed"]
            .iter()
            .any(|field| job["status"][field].as_u64() > Some(0));
        let further = narrowed(&job, wanted - if has_begun { now.width } else { 0 });
        let home = now.site.clone().or(best.map(|site| site.target.site));
        let (own, others): (Vec<_>, Vec<_>) = allowed
            .iter()
            .partition(|site| Some(&site.target.site) == home.as_ref());
        let stops = !others.is_empty()
            && !own
                .iter()
                .any(|site| choosing::free_at(site).take(&further))
            && self.why_whole_at(&job, &allowed).is_none();
        if stops {
            self.propose(vec![replace(&stored, &array::stopping(&job, true))])
                .await?;
        }
        Ok(stops)
    }

    fn is_unassigned(&self, name: &str) -> bool {
        jobs::is_unassigned(&self.federation.catalog, &app_of_job(self.namespace, name))
    }

    fn stored(&self, name: &str) -> Result<Option<(Stored, Value)>, RecordError> {
        let (catalog, key) = (&self.federation.catalog, jobs::key_of(self.namespace, name));
        let Some(entry) = catalog.get(catalog.group_of(&app_of(self.namespace)), &key) else {
            return Ok(None);
        };
        let job = records::read(&key, &entry.value)?;
        Ok(Some(((key, entry), job)))
    }

    /// The time before which an array that may wait gets no new part.
    fn rests(&self, job: &Value) -> Option<Timestamp> {
        let (deadline, left) = array::window(job).filter(|_| !self.inherited.starts_now())?;
        // Its own parts may fill the best site.
        let mut small = job.clone();
        let containers = small
            .pointer_mut("/spec/template/spec/containers")?
            .as_array_mut()?;
        containers
            .iter_mut()
            .for_each(|one| one["resources"] = json!({}));
        let (Prospect { best, weights, .. }, definitions) =
            (self.prospect(&small)?, self.federation.definitions());
        let hours = Hours {
            site: &best?,
            weights: &weights,
            definitions: &definitions,
            now: now(),
        };
        Some(hours.next_run(deadline, left)).filter(|start| *start > hours.now)
    }

    /// Takes the next step of the array with this name, or removes the parts that have outlasted it.
    /// `children` are the Applications of the namespace's Jobs.
    async fn tend(&self, name: &str, children: &BTreeMap<&str, &Child>) -> anyhow::Result<()> {
        let entries = parts(&self.federation.catalog, self.namespace, name);
        let (objects, found) = (stored::parse(&entries)?, self.stored(name)?);
        let open = found.filter(|(_, job)| {
            Placed::of(job) == Some(Placed::Split) && !has_ended(job) && !job.view().is_deleted()
        });
        let part_of = |object| Part::of(object, &open.as_ref()?.1);
        let orphans = entries
            .iter()
            .zip(&objects)
            .filter(|(_, object)| part_of(object).is_none());
        let orphans = Vec::from_iter(orphans.map(|(stored, _)| removal(stored)));
        super::propose(&self.federation.catalog, self.namespace, &orphans).await?;
        // The whole Job may still run somewhere.
        let Some((stored, job)) = open.as_ref().filter(|_| {
            !children
                .get(name)
                .is_some_and(|it| it.is_placed || !it.is_deleted)
        }) else {
            return Ok(());
        };
        let fails_over = self.inherited.fails_over();
        let parts = objects.iter().filter_map(part_of).map(|mut part| {
            if let Some(child) = children.get(part.name()) {
                (part.is_placed, part.is_barred) = (child.is_placed, child.is_barred);
                part.waits_for_site = !fails_over && child.trouble == Some(Trouble::Lost);
            }
            part
        });
        let step = array::next(job, &Vec::from_iter(parts), self.rests(job), now());
        if step.job == *job && step.written.is_empty() && step.removed.is_empty() {
            return Ok(());
        }
        let key = |name: &str| jobs::key_of(self.namespace, name);
        let entry = |name: &str| entries.iter().find(|(other, _)| *other == key(name));
        let written = step
            .written
            .iter()
            .map(|part| match entry(part.view().name()) {
                Some(stored) => replace(stored, part),
                None => put(
                    key(part.view().name()),
                    records::write(part),
                    Expect::Absent,
                ),
            });
        let removed = step
            .removed
            .iter()
            .filter_map(|name| entry(name))
            .map(removal);
        // The array's revision guards all of it, so no index gets two parts.
        let command = written.chain(removed).chain([replace(stored, &step.job)]);
        self.propose(command.collect()).await
    }

    async fn propose(&self, command: Vec<Operation>) -> anyhow::Result<()> {
        let catalog = &self.federation.catalog;
        catalog
            .propose(catalog.group_of(&app_of(self.namespace)), command)
            .await?;
        Ok(())
    }
}

fn replace((key, entry): &Stored, object: &Value) -> Operation {
    put(
        key,
        records::write(object),
        Expect::Revision(entry.modified),
    )
}
