//! Adopts a namespace: all of it or nothing.
//!
//! The objects enter the catalog while the namespace is frozen, and no site gets them. One command
//! then adds their Application with its assignment to this site. Before that command, nothing in
//! the cluster has changed but the marks of the namespace.

use std::time::Duration;

use anyhow::{Context as _, bail};
use krake_consensus::{Entry, Expect, Operation};
use krake_model::application::CopyRole;
use krake_model::command::Action;
use krake_model::plain::{APP, app_of};
use krake_model::{AppUid, GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::{PATIENCE, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::frozen::{self, Freeze, Stage};
use krake_node_catalog::records::{self, Assigned, AssignedCopy};
use krake_node_catalog::{shares, volumes};
use krake_node_federation::audit;
use krake_node_objects::namespaces::one_in;
use krake_node_objects::quota::Denial;
use serde_json::Value;
use tokio::time::Instant;
use tracing::info;

use super::plan::{lacking, named};
use super::survey::Adoptee;
use super::{Adoptions, OPERATIONS_MAX, Order, Outcome, Plan, adoption_of, only};
use crate::agent::SiteBackend;

/// The namespaces of Krake's own programs, and the beginnings of those of the cluster.
const OF_KRAKE: [&str; 2] = ["krake", "krake-guard"];
const OF_CLUSTER: [&str; 2] = ["kube-", "openshift"];
/// A command takes no further object once it has this many bytes.
const COMMAND_BYTES: usize = 256 * 1024;
/// How long the namespace stays frozen while its cluster answers, and refuses an object.
const TAKEOVER_TIME: Duration = Duration::from_secs(60);

impl Adoptions {
    pub(super) async fn adopt(&self, namespace: &str, order: &Order) -> anyhow::Result<Plan> {
        if let Some(why) = self.against_any_adoption(namespace) {
            return Ok(Plan::refused(why));
        }
        let mut backends = self.backends(order)?;
        backends.retain(|backend| backend.driver.adoption().is_some());
        if let Some(what) = self.content_of(namespace)? {
            for backend in backends {
                if adoption_of(backend)?.is_adopted(namespace).await? {
                    return Ok(Plan::ending(Outcome::Done));
                }
            }
            return Ok(Plan::refused(format!(
                "the federation uses a namespace {namespace} already, which has {what}"
            )));
        }
        let preferred = Vec::from_iter(self.served().iter().map(|kind| kind.full_name()));
        let mut found = Vec::new();
        for backend in backends {
            let contents = adoption_of(backend)?.contents(namespace, &preferred);
            found.extend(contents.await?.map(|contents| (backend, contents)));
        }
        let Some((backend, contents)) = only(found)? else {
            let why = format!("no cluster of this site has a namespace {namespace}");
            return Ok(Plan::refused(why));
        };
        let (mut plan, adoptee) = self.survey(namespace, backend, &contents).await?;
        if !plan.is_ordered(order) {
            return Ok(plan);
        }
        if let Err(error) = self.store_adoptee(namespace, backend, &adoptee).await {
            let is_over = self.resume(namespace).await.is_ok();
            return Err(error.context(match is_over && self.content_of(namespace)?.is_none() {
                true => "nothing was adopted",
                false => "the adoption was interrupted. The node finishes or undoes it as soon as it can: run the command again",
            }));
        }
        info!(namespace, "a namespace is adopted");
        plan.outcome = Outcome::UnderWay;
        Ok(plan)
    }

    fn against_any_adoption(&self, namespace: &str) -> Option<String> {
        let federation = &self.federation;
        if OF_KRAKE.contains(&namespace) || OF_CLUSTER.iter().any(|of| namespace.starts_with(of)) {
            Some(format!(
                "{namespace} belongs to the cluster or to Krake itself"
            ))
        } else if federation.is_leaving() || federation.is_draining() {
            let site = &federation.site;
            Some(format!(
                "{site} is drained or leaving: `krakectl site uncordon {site}` ends that"
            ))
        } else {
            None
        }
    }

    /// Something that the federation has in a namespace, other than rights.
    fn content_of(&self, namespace: &str) -> anyhow::Result<Option<String>> {
        let example = |plural, what| {
            one_in(self.catalog(), plural, namespace).map(|name| format!("the {what} {name}"))
        };
        let objects = self.plain_objects(namespace)?;
        let object = objects.values().next().map(krake_workload::title);
        Ok(object
            .or_else(|| example("applications", "Application"))
            .or_else(|| example(volumes::PLURAL, "kept volume")))
    }

    async fn store_adoptee(
        &self,
        namespace: &str,
        backend: &SiteBackend,
        adoptee: &Adoptee,
    ) -> anyhow::Result<()> {
        let text = |object: &Value| object.view().try_uid().map(str::to_owned);
        let uid: AppUid = text(&adoptee.application).unwrap_or_default().parse()?;
        let listed = adoptee.objects.iter();
        let freeze = Freeze {
            stage: Stage::Copying,
            target: self.target(backend),
            place: namespace.to_owned(),
            apps: [(APP.to_owned(), uid)].into(),
            objects: (listed.filter_map(|(key, one)| Some((key.clone(), text(one)?)))).collect(),
        };
        let (catalog, group) = (self.catalog(), frozen::group(self.catalog(), namespace));
        let record = frozen::key(namespace).put(&freeze, Expect::Absent);
        let begun = catalog.submit(group, vec![record]);
        let begun = begun.await?.revision;
        for group in [GroupId::META, group] {
            self.copy(namespace, group, begun, adoptee).await?;
        }
        let objects = Vec::from_iter(adoptee.objects.values().cloned());
        adoption_of(backend)?.mark(namespace, &objects).await?;
        self.commit(namespace, (freeze, begun), (uid, &adoptee.application))
            .await
    }

    /// Writes the objects of one group. `begun` is the revision of the record.
    async fn copy(
        &self,
        namespace: &str,
        group: GroupId,
        begun: Revision,
        adoptee: &Adoptee,
    ) -> anyhow::Result<()> {
        let (catalog, all) = (self.catalog(), adoptee.objects.iter());
        let mut left =
            Vec::from_iter(all.filter(|(key, _)| self.group_of(namespace, key) == group));
        while !left.is_empty() {
            if let Some(why) = shares::refusal(catalog, group, namespace) {
                bail!(why);
            }
            // A write that arrives late must not outlast the undoing.
            let still_frozen = (group != GroupId::META).then(|| Operation::Check {
                key: frozen::key(namespace).into(),
                expect: Expect::Revision(begun),
            });
            let (mut operations, mut bytes) = (Vec::from_iter(still_frozen), 0);
            while bytes < COMMAND_BYTES
                && operations.len() < OPERATIONS_MAX
                && let Some((key, object)) = left.pop()
            {
                let value = records::write(object);
                bytes += value.len();
                operations.push(put(key, value, Expect::Absent));
            }
            catalog.submit(group, operations).await?;
        }
        Ok(())
    }

    /// The point of no return. The assignment is part of it, so no other site can get the objects.
    async fn commit(
        &self,
        namespace: &str,
        (mut freeze, begun): (Freeze, Revision),
        (uid, application): (AppUid, &Value),
    ) -> anyhow::Result<()> {
        let (app, quotas) = (app_of(namespace), &self.store.quotas);
        // The owner assigns the first generation as it does any other, with a stored decision.
        let mut assign = Assigned::empty(uid, app.clone(), 0);
        assign.copies.push(AssignedCopy {
            target: freeze.target.clone(),
            role: CopyRole::Active,
            since: now(),
        });
        freeze.stage = Stage::TakingOver;
        freeze.objects.clear();
        let permit = quotas.claim(&app, application, None, Instant::now() + PATIENCE);
        let permit = match permit.await {
            Ok(permit) => permit,
            Err(Denial::Exceeded(why)) => bail!(why),
            Err(Denial::Busy) => bail!("other writes of the namespace wait for its quota"),
            Err(Denial::Unwritten(error)) => bail!(error),
            Err(Denial::Unread(error)) => bail!(error),
        };
        let mut operations = vec![
            frozen::key(namespace).put(&freeze, Expect::Revision(begun)),
            records::app_key(&app).put(application, Expect::Absent),
            records::assign_key(&app).put(&assign, Expect::Absent),
        ];
        operations.extend(permit.iter().map(|permit| permit.fence.clone()));
        let (catalog, command) = (self.catalog(), audit::command(operations, namespace));
        (catalog.submit(catalog.group_of(&app), command)).await?;
        Ok(())
    }

    /// Undoes an adoption that was not committed. A site that has left has no `backend`.
    pub(super) async fn undo(
        &self,
        namespace: &str,
        (freeze, entry): (&Freeze, &Entry),
        backend: Option<&SiteBackend>,
    ) -> anyhow::Result<()> {
        // The commit may still be on its way. It fails once the record has another revision.
        let (group, key) = (
            frozen::group(self.catalog(), namespace),
            frozen::key(namespace),
        );
        let fence = put(key, entry.value.clone(), Expect::Revision(entry.modified));
        self.propose(group, vec![fence]).await?;
        self.catch_up(&[group]).await?;
        self.delete_listed(namespace, freeze).await?;
        if let Some(backend) = backend {
            adoption_of(backend)?.unmark(namespace).await?;
        }
        info!(namespace, "an interrupted adoption is undone");
        self.note(namespace, None);
        Ok(())
    }

    /// Whether users may change an adopted namespace. The site has to apply each object first:
    /// otherwise it would not own the fields that a change drops, and they would stay.
    pub(super) async fn has_taken_over(
        &self,
        namespace: &str,
        freeze: &Freeze,
        backend: &SiteBackend,
    ) -> anyhow::Result<bool> {
        let (app, catalog) = (app_of(namespace), self.catalog());
        let stored = catalog.read(&records::app_key(&app));
        let application = stored.map(|(object, _)| object).unwrap_or_default();
        let uid = freeze.apps.get(APP).context("the record has no UID")?;
        let observed = backend.driver.observe_one(*uid).await?;
        let lacking = lacking(application.manifests(), observed.as_ref());
        if lacking.is_empty() {
            self.note(namespace, None);
            return Ok(true);
        }
        let mut memory = self.memory.lock();
        let memory = memory.entry(namespace.to_owned()).or_default();
        if let Err(why) = &*backend.inventory.lock() {
            memory.waits_since = None;
            bail!("the cluster does not answer: {why}");
        }
        let is_late = memory
            .waits_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > TAKEOVER_TIME;
        memory.problem = is_late.then(|| {
            format!(
                "the namespace is adopted, but the site has not taken over {}. It keeps trying: {} says why, and `krake-node release {namespace}` undoes the adoption",
                named(&lacking),
                app_of(namespace).command(Action::Describe)
            )
        });
        Ok(is_late)
    }
}
