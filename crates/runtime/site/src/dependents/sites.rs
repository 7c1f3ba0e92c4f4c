//! Finds the sites that have dependents of a namespace, and sends requests to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Body;
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use krake_access::identity::Principal;
use krake_driver::{DependentKind, is_shown_as_claim};
use krake_model::NodeId;
use krake_model::plain::{app_of, app_of_job};
use krake_node_catalog::kinds::views;
use krake_node_catalog::records::{self, Home, Prefix};
use krake_node_catalog::volumes;
use krake_node_federation::federation::Federation;
use krake_node_objects::plain::jobs;
use krake_owner::world::{Liveness, World as _};
use krake_plain::shown::JOB_NAMES;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::Selection;
use crate::pods::{PRINCIPAL, SitePods};

/// How long a site may take to answer a read.
const READ_TIME: Duration = Duration::from_secs(5);
/// The largest size of such an answer, in bytes.
const READ_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The way from this node to the dependents of all sites.
#[derive(Debug)]
pub struct Sites {
    pub(super) federation: Federation,
    own: SitePods,
}

impl Sites {
    pub(super) const fn new(federation: Federation, own: SitePods) -> Self {
        Self { federation, own }
    }

    /// The sites with applications of a namespace, or of all.
    pub fn running(&self, namespace: Option<&str>) -> BTreeMap<NodeId, String> {
        let catalog = &self.federation.catalog;
        let own = namespace.map(|name| format!("{name}/")).unwrap_or_default();
        let assigned = catalog
            .read_all(&records::assignments().join(&own))
            .into_iter();
        let copies = assigned.flat_map(|(_, record, _)| record.copies);
        copies
            .map(|copy| (copy.target.node, copy.target.site))
            .collect()
    }

    /// The working sites that a namespace has left. Pods that its pods have created stay there.
    fn former(&self, namespace: Option<&str>) -> BTreeMap<NodeId, String> {
        let catalog = &self.federation.catalog;
        let known = namespace.map(|name| {
            let key = records::placement_key(&app_of(name)).view::<views::Placement>();
            let status = catalog.read(&key).map(|(one, _)| one.status);
            let status = status.unwrap_or_default();
            let last = status.decision.and_then(|one| Some(one.previous?.site));
            let earlier = status.history.into_iter().filter_map(|one| one.previous);
            let earlier = earlier.chain(last);
            let claims = volumes::unowned(catalog, name).into_iter();
            BTreeSet::from_iter(earlier.chain(claims.map(|one| one.target.site)))
        });
        let moment = self.federation.moment();
        let working = (moment.sites().iter())
            .filter(|one| !one.is_silent() && one.unhealthy.is_none())
            .map(|one| &one.target);
        working
            .filter(|at| known.as_ref().is_none_or(|all| all.contains(&at.site)))
            .map(|at| (at.node, at.site.clone()))
            .collect()
    }

    /// The sites that may have some dependents. For the pods of one plain Job, this reads no other.
    pub fn selected(&self, kind: DependentKind, selection: &Selection) -> BTreeMap<NodeId, String> {
        let (catalog, namespace) = (&self.federation.catalog, selection.namespace.as_deref());
        let job = JOB_NAMES.iter().find_map(|key| selection.labels.get(*key));
        let job = namespace.zip(job).filter(|_| kind == DependentKind::Pod);
        let stored = job.and_then(|(namespace, name)| {
            catalog.entry(&records::object(jobs::PLURAL, namespace, name))
        });
        let Some(((namespace, name), stored)) = job.zip(stored) else {
            return self.having(kind, namespace);
        };
        let apps = [app_of(namespace), app_of_job(namespace, name)];
        let slots = apps
            .iter()
            .flat_map(|app| catalog.assignments(app).unwrap_or_default());
        let copies = slots.flat_map(|(_, assign, _)| assign.copies);
        let members = catalog
            .members()
            .into_iter()
            .map(|one| (one.node, one.site.name));
        let mut sites = self.former(Some(namespace));
        sites.extend(members.filter(|(_, site)| jobs::sites(&stored).any(|one| one == site)));
        sites.extend(copies.map(|copy| (copy.target.node, copy.target.site)));
        sites
    }

    /// The sites that may have dependents of a kind. Claims outlast their applications, and so do the
    /// pods of Jobs.
    fn having(&self, kind: DependentKind, namespace: Option<&str>) -> BTreeMap<NodeId, String> {
        let (catalog, mut sites) = (&self.federation.catalog, self.running(namespace));
        if kind == DependentKind::Pod {
            let groups = catalog.shard_groups().into_iter();
            let all =
                Vec::from_iter(groups.flat_map(|group| {
                    jobs::entries_in(catalog, group, namespace.unwrap_or_default())
                }));
            let used = BTreeSet::from_iter(all.iter().flat_map(|(_, entry)| jobs::sites(entry)));
            let members = catalog
                .members()
                .into_iter()
                .map(|one| (one.node, one.site.name));
            sites.extend(members.filter(|(_, site)| used.contains(&**site)));
            sites.extend(self.former(namespace));
        } else if kind == DependentKind::Claim {
            let prefix = records::object_key(volumes::PLURAL, namespace.unwrap_or_default(), "");
            let groups = catalog.shard_groups().into_iter();
            let kept = groups.flat_map(|group| {
                volumes::under(catalog, &Prefix::new(Some(Home::Group(group)), &prefix))
            });
            let shown = kept.filter(|one| is_shown_as_claim(&one.spec.volume));
            // These sites were silent when their application was deleted, and have its claims.
            let groups = catalog.shard_groups().into_iter();
            let silent = groups
                .flat_map(|group| catalog.read_all(&records::tombstones().within(group)))
                .filter(|(_, tomb, _)| namespace.is_none_or(|name| tomb.app.namespace == name))
                .flat_map(|(_, tomb, _)| tomb.targets);
            let members = catalog.members();
            let targets = shown.map(|one| one.spec.target).chain(silent);
            let targets = targets.filter(|at| members.iter().any(|one| one.node == at.node));
            sites.extend(targets.map(|at| (at.node, at.site)));
        }
        sites
    }

    /// Sends a request to a site, in the name of a user if there is one.
    ///
    /// # Errors
    /// Why its node cannot be reached.
    pub async fn ask(
        &self,
        node: NodeId,
        user: Option<&Principal>,
        mut request: http::request::Builder,
    ) -> Result<Response<Body>, String> {
        if let Some(user) = user {
            request = request.header(PRINCIPAL, hex::encode(json!(user).to_string()));
        }
        let request = request.body(Body::empty());
        let request = request.map_err(|error| error.to_string())?;
        let tunnel = if node == self.federation.own {
            let (near, far) = tokio::io::duplex(256 * 1024);
            tokio::spawn(self.own.clone().serve(node, far));
            near
        } else {
            self.federation.network.tunnel(node).await?
        };
        let opened = hyper::client::conn::http1::handshake(TokioIo::new(tunnel)).await;
        let (mut sender, connection) = opened.map_err(|error| error.to_string())?;
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await;
        Ok(answer.map_err(|error| error.to_string())?.map(Body::new))
    }

    /// Reads JSON at a site. A lost site is not asked, so that it delays no list.
    ///
    /// # Errors
    /// Why the site has not given it.
    pub async fn read<T: DeserializeOwned>(
        &self,
        node: NodeId,
        user: Option<&Principal>,
        path: &str,
    ) -> Result<T, String> {
        let federation = &self.federation;
        if node != federation.own
            && federation.moment().liveness(&node, federation.lost_after) == Liveness::Lost
        {
            return Err("the site is lost".to_owned());
        }
        let work = async {
            let answer = self.ask(node, user, Request::get(path)).await?;
            let bytes = axum::body::to_bytes(answer.into_body(), READ_BYTES_MAX).await;
            let bytes = bytes.map_err(|error| error.to_string())?;
            serde_json::from_slice(&bytes).map_err(|error| error.to_string())
        };
        let read = tokio::time::timeout(READ_TIME, work).await;
        read.unwrap_or_else(|_| Err("it does not answer in time".to_owned()))
    }
}
