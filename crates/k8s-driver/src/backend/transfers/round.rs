//! One look at a transfer: what both sides do with their movers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use krake_driver::{BackendError, Code, Side, TransferOrder};
use krake_model::Viewed as _;
use krake_model::command::Action;
use krake_model::keys::TRANSFER;
use krake_model::transfer::{Alarm, Stage};
use krake_mover::control::{Order, Task};
use krake_workload::data::mounted_by;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tracing::debug;

use super::{Active, CLAIMS, Kind, PODS, control, seconds_since};
use crate::backend::release::merge;
use crate::backend::{Inner, MANAGER};
use crate::cluster::{call, call_unless};
use crate::movers::pods::{
    Mover, bounded_resources, claims_in, is_running, manifest_of, mover_name, trouble_of,
};
use crate::movers::policies::{self, POLICY};
use crate::movers::report::Answer;
use crate::movers::security::{Access, Confinement, user_of};
use crate::movers::templates::add_level;
use crate::movers::volumes::{first_user, neighbour, starts, together, users};
use crate::movers::{MANUAL, Note, busy, named, noted, refused, transfer_of};
use crate::openshift;

/// How often the NetworkPolicies of a namespace are read.
const POLICIES_AGE: Duration = Duration::from_secs(10);
/// After this many seconds, a mover that still starts or ends is a problem.
const PATIENCE_SECONDS: i64 = 15;
/// For so many seconds, a move waits for a pod to mount its claim.
const MOUNT_SECONDS: i64 = 120;
/// For so many seconds, a claim without a pod is about to get one.
const NEW_SECONDS: i64 = 5;

/// An order, and its namespace as the API server has just shown it.
pub(super) struct Round<'a> {
    pub(super) inner: &'a Inner,
    pub(super) order: &'a TransferOrder,
    pub(super) place: &'a str,
    namespace: Value,
    pub(super) pods: Vec<Value>,
    pub(super) claims: Vec<Value>,
}

/// A part, and its mover if that runs.
pub(super) type Part<'a> = (&'a str, Result<Option<&'a Value>, BackendError>);

impl<'a> Round<'a> {
    pub(super) async fn read(
        inner: &'a Inner,
        order: &'a TransferOrder,
        place: &'a str,
    ) -> Result<Self, BackendError> {
        // A cache could lack a pod that writes the volumes.
        let fresh = ListParams::default();
        let (namespace, pods, claims) = tokio::try_join!(
            inner.read_namespace(place),
            inner.values(PODS, Some(place), &fresh),
            inner.values(CLAIMS, Some(place), &fresh),
        )?;
        if namespace.is_none() {
            inner.namespaces.lock().remove(place);
        }
        let namespace = json!(namespace);
        let round = Self {
            inner,
            order,
            place,
            namespace,
            pods,
            claims,
        };
        round.renew_notes().await.map(|()| round)
    }

    /// Whether an object belongs to this transfer.
    pub(super) fn owns(&self, object: &Value) -> bool {
        transfer_of(object) == Some(&self.order.transfer.id) && self.inner.has_marked(object)
    }

    pub(super) fn remembered<T>(&self, look: impl FnOnce(&mut Active) -> Option<T>) -> Option<T> {
        look(
            self.inner
                .moving
                .lock()
                .active
                .get_mut(&self.order.transfer.id)?,
        )
    }

    fn marked(&self, mut object: Value, of: &str) -> Value {
        let metadata = &mut object["metadata"];
        metadata["labels"][TRANSFER] = json!(self.order.transfer.id);
        metadata["annotations"][TRANSFER] = json!(Note::new(self.order, of)).to_string().into();
        for (key, own) in self.inner.marks() {
            metadata["labels"][key] = own.into();
        }
        object
    }

    /// Creates an object of this transfer, unless its name is taken. See [`Note::of`].
    pub(super) async fn create(
        &self,
        kind: Kind,
        object: Value,
        of: &str,
    ) -> Result<(), BackendError> {
        let what = format!("creating {} `{}`", kind.1, object.view().name());
        let object = serde_json::from_value(self.marked(object, of))
            .map_err(|error| BackendError::new(Code::Invalid, format!("{what}: {error}")))?;
        let api = self.inner.api_of(kind, Some(self.place)).await?;
        call_unless(409, &what, api.create(&PostParams::default(), &object))
            .await
            .map(drop)
    }

    /// Changes this very object, and no successor of its name.
    pub(super) async fn change(
        &self,
        kind: Kind,
        object: &Value,
        mut patch: Value,
    ) -> Result<(), BackendError> {
        patch["metadata"]["uid"] = object["metadata"]["uid"].clone();
        merge(
            &self.inner.api_of(kind, Some(self.place)).await?,
            object.view().name(),
            &patch,
        )
        .await
    }

    /// Notes that a restored catalog has the transfer, too.
    async fn renew_notes(&self) -> Result<(), BackendError> {
        for (kind, objects) in [(PODS, &self.pods), (CLAIMS, &self.claims)] {
            for object in objects {
                if let Some(note) = noted::<Note>(object, TRANSFER)
                    && self.owns(object)
                    && note.epoch.incarnation < self.order.workload.epoch.incarnation
                {
                    self.change(kind, object, self.marked(json!({}), &note.of))
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Fails if another volume has the directory of one of these claims.
    pub(super) async fn require_own_directories(
        &self,
        claims: &[&Value],
    ) -> Result<(), BackendError> {
        let known = self
            .remembered(|one| Some(one.separate.clone()))
            .unwrap_or_default();
        let is_known = |claim: &&Value| known.iter().any(|uid| claim.view().uid() == *uid);
        if !claims.iter().all(is_known) {
            let separate = self.inner.check_directories(claims).await?;
            self.remembered(|one| Some(std::mem::replace(&mut one.separate, separate)));
        }
        Ok(())
    }

    pub(super) async fn remove_movers(
        &self,
        is_meant: impl Fn(&str) -> bool,
    ) -> Result<(), BackendError> {
        for pod in &self.pods {
            if self.owns(pod) && is_meant(pod.view().name()) {
                self.inner.discard(PODS, pod).await?;
            }
        }
        Ok(())
    }

    /// Writes the NetworkPolicies. Most namespaces need none, so a failure stops nothing.
    pub(super) async fn open_network(&self, paused: &[&Value]) {
        let (doors, last) = (&self.order.doors, self.remembered(|one| one.opened.clone()));
        if last.is_some_and(|(at, before)| at.elapsed() < POLICIES_AGE && before == *doors) {
            return;
        }
        let written = async {
            let (place, params) = (Some(self.place), PatchParams::apply(MANAGER).force());
            let present = self
                .inner
                .values(POLICY, place, &ListParams::default())
                .await?;
            let mut wanted = policies::render(self.order, &present, paused);
            for policy in &mut wanted {
                let of = &self.order.workload.app.namespace;
                self.inner.narrow((of, self.place), policy).await?;
            }
            let api = self.inner.api_of(POLICY, place).await?;
            for policy in &wanted {
                let name = policy.view().name();
                if named(&present, name).is_none_or(|found| found["spec"] != policy["spec"]) {
                    let patch = Patch::Apply(self.marked(policy.clone(), ""));
                    call(name, api.patch(name, &params, &patch)).await?;
                }
            }
            for policy in &present {
                if self.owns(policy) && named(&wanted, policy.view().name()).is_none() {
                    self.inner.discard(POLICY, policy).await?;
                }
            }
            Ok::<(), BackendError>(())
        };
        if let Err(error) = written.await {
            debug!(app = %self.order.workload.app, %error, "the NetworkPolicies of movers could not be written");
        }
        self.remembered(|one| one.opened.replace((Instant::now(), doors.clone())));
    }

    /// Gives each part its mover, and removes all others. `usable` are the claims that they may
    /// mount, unless there is a `clone` of the only one.
    pub(super) async fn run_movers(
        &self,
        usable: &[&Value],
        clone: Option<&Value>,
    ) -> Result<Vec<Part<'_>>, BackendError> {
        let (transfer, side) = (&self.order.transfer, self.order.side);
        let parts = transfer.parts();
        let names = Vec::from_iter(
            parts
                .iter()
                .map(|part| mover_name(&transfer.id, side, part)),
        );
        self.remove_movers(|name| names.iter().all(|own| own != name))
            .await?;
        let image = self.inner.mover_image().await?;
        let runs = Vec::from_iter(
            parts
                .iter()
                .map(|part| self.run_mover(part, (usable, clone), &image)),
        );
        let movers = join_all(runs).await;
        Ok(parts.into_iter().zip(movers).collect())
    }

    async fn run_mover(
        &self,
        part: &str,
        (usable, clone): (&[&Value], Option<&Value>),
        image: &Result<String, String>,
    ) -> Result<Option<&Value>, BackendError> {
        let (order, names) = (self.order, claims_in(self.order, part));
        let name = mover_name(&order.transfer.id, order.side, part);
        let claims = Vec::from_iter(
            usable
                .iter()
                .copied()
                .filter(|one| names.contains(one.view().name())),
        );
        if claims.len() < names.len() {
            // Kubernetes deletes no claim while a pod mounts it.
            self.remove_movers(|own| own == name).await?;
            let names = Vec::from_iter(names).join("`, `");
            return Err(busy(format!(
                "a claim is missing or being deleted, among `{names}`"
            )));
        }
        let confinement = Confinement::of(&self.namespace, self.inner.config.pod_security);
        let is_beside = order.side == Side::Sends && clone.is_none();
        let (controllers, mut others) = (self.controllers(&names), Vec::new());
        if is_beside {
            others.extend(users(&self.pods, |one| names.contains(one)));
            others.extend(controllers.iter().map(|one| &**one));
        }
        let mut next = manifest_of(order, part).clone();
        let minor = self.inner.cluster.minor().await?;
        add_level(
            &mut next,
            &order.workload.app.namespace,
            &Value::Null,
            (true, minor),
        );
        let mover = Mover {
            order,
            part,
            // Some storage can mount a clone only where its source is.
            neighbour: neighbour(&self.pods, &claims).filter(|_| order.side == Side::Sends),
            confinement,
            access: match order.side {
                Side::Sends => confinement.access(&others, &next),
                Side::Receives => Access::default(),
            },
            clone: clone.map(|it| it.view().name()),
        };
        let wanted = image
            .as_ref()
            .map_err(refused)
            .and_then(|image| mover.render(image));
        let Some(pod) = named(&self.pods, &name) else {
            // After the parts have changed, an earlier mover may still have one of the claims.
            let has_one = |pod: &Value| {
                self.owns(pod) && mounted_by(&pod["spec"]).any(|one| names.contains(one))
            };
            return match self.pods.iter().find(|pod| has_one(pod)) {
                Some(earlier) => self.explain(earlier, &[]).await.map(|()| None),
                None if is_beside && (mover.has_to_wait() || !self.may_mount(&claims)?) => Ok(None),
                None => self.start_mover(wanted?, part).await.map(|()| None),
            };
        };
        if !self.owns(pod) {
            return Err(refused(format!(
                "pod `{name}` has the name of a mover; delete it"
            )));
        }
        // The disk may have been mounted again for the application, and the sender does not see
        // that.
        let last_start = starts(&users(&self.pods, |one| names.contains(one))).pop_last();
        let is_stale = clone.is_none()
            && order.transfer.alarm.as_ref().is_some_and(Alarm::is_emptied)
            && last_start > pod.view().created();
        if pod.view().is_deleted() || is_stale || mover.replaces(pod, wanted.as_ref().ok()) {
            self.inner.discard(PODS, pod).await?;
        } else if is_running(pod) {
            return Ok(Some(pod));
        }
        let explained = self
            .explain(pod, &clone.map_or(claims, |one| vec![one]))
            .await;
        explained.map(|()| None).map_err(|mut error| {
            if is_beside && error.message.contains("MountVolume") {
                let copy_later = self.order.workload.app.command(Action::Set("--copy-after-stop"));
                error.message += &match mover.access.is_read_only {
                    true => ". Restart the application's pods with a rollout, so that the mover can share their mount".to_owned(),
                    false => format!(". If the storage cannot mount a volume twice, use {copy_later}"),
                };
            }
            error
        })
    }

    /// The application's controllers whose pods mount one of these claims.
    fn controllers(&self, claims: &BTreeSet<&str>) -> Vec<Arc<Value>> {
        let known = self.inner.known.lock();
        let ledger = known.get(&self.order.workload.uid).map(|one| &one.ledger);
        let all = ledger.into_iter().flat_map(|it| self.inner.controllers(it));
        let all = all.map(|(_, live)| live);
        all.filter(|one| !together(one, claims).is_empty())
            .collect()
    }

    /// Whether a sender may mount these claims, because no pod is about to be the first to do so.
    /// Fails when that pod takes long.
    fn may_mount(&self, claims: &[&Value]) -> Result<bool, BackendError> {
        let age = |object| seconds_since(object, "creationTimestamp").unwrap_or(i64::MAX);
        let is_move = self.order.transfer.stage != Stage::Standby;
        for claim in claims {
            let name = claim.view().name();
            match first_user(&self.pods, name) {
                // A move may be the remedy for this pod, and a claim that is older has had another.
                Some(pod)
                    if age(pod) > MOUNT_SECONDS
                        && (is_move || age(claim) - MOUNT_SECONDS > age(pod)) => {}
                Some(pod) if age(pod) > PATIENCE_SECONDS => {
                    return Err(busy(format!(
                        "the mover waits until pod `{}` has mounted claim `{name}`",
                        pod.view().name()
                    )));
                }
                Some(_) => return Ok(false),
                // The pod of a new claim comes a moment after it.
                None if (0..NEW_SECONDS).contains(&age(claim))
                    && users(&self.pods, |one| one == name).is_empty() =>
                {
                    return Ok(false);
                }
                None => {}
            }
        }
        Ok(true)
    }

    async fn start_mover(&self, mut pod: Value, part: &str) -> Result<(), BackendError> {
        // `kubectl drain` refuses a pod without a controller, and a ReplicaSet could adopt it.
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Namespace",
            "name": self.place, "uid": self.namespace["metadata"]["uid"], "controller": true}]);
        let mut created = self.create(PODS, pod.clone(), part).await;
        if created.as_ref().is_err_and(|error| error.code.elsewhere()) {
            pod["spec"]["containers"][0]["resources"] = bounded_resources();
            created = self.create(PODS, pod, part).await;
        }
        created.map_err(|error| {
            // A quota counts a deleted pod for a moment, and a new namespace lacks its account.
            let may_pass =
                error.code == Code::NoCapacity || error.message.contains("service account");
            let code = if may_pass { Code::Busy } else { error.code };
            BackendError::new(
                code,
                format!("{}; see {MANUAL}", openshift::explain(error.message)),
            )
        })
    }

    /// Fails with the reason why a mover does not run, unless it only needs a moment.
    async fn explain(&self, pod: &Value, claims: &[&Value]) -> Result<(), BackendError> {
        let is_late = |field| seconds_since(pod, field) > Some(PATIENCE_SECONDS);
        let unbound = claims.iter().find(|one| one["status"]["phase"] != "Bound");
        let why = if pod.view().is_deleted() {
            is_late("deletionTimestamp")
                .then(|| "its machine does not confirm that it has ended".to_owned())
        } else if pod["status"]["phase"] == "Pending" && is_late("creationTimestamp") {
            match (unbound, trouble_of(pod)) {
                (Some(claim), words) => self.warning_about(claim).await.or(words),
                (None, None) => self.warning_about(pod).await,
                (None, words) => words,
            }
            .or_else(|| Some("it is still pending".to_owned()))
        } else {
            trouble_of(pod).filter(|_| unbound.is_none())
        };
        let name = pod.view().name();
        why.map_or(Ok(()), |why| {
            Err(busy(format!(
                "the mover `{name}` does not run: {why}; see {MANUAL}"
            )))
        })
    }

    /// Only events say why a volume is not provisioned or mounted.
    async fn warning_about(&self, object: &Value) -> Option<String> {
        let uid = object.view().try_uid()?;
        let params =
            ListParams::default().fields(&format!("involvedObject.uid={uid},type=Warning"));
        let events = self
            .inner
            .values(("v1", "Event"), Some(self.place), &params)
            .await
            .ok()?;
        Some(events.last()?["message"].as_str()?.to_owned())
    }

    /// What the movers of a part are told at both sites.
    pub(super) fn order_for(&self, part: &str, task: Task) -> Order {
        Order {
            user: user_of(manifest_of(self.order, part)),
            secret: self.order.secret,
            task,
            refresh: self.order.transfer.refresh,
            bytes_per_second: self.inner.moving.lock().rate(),
            ..Order::default()
        }
    }

    /// Gives each mover that runs the order for its part.
    pub(super) async fn ask_all(
        &self,
        parts: &[Part<'_>],
        order: impl Fn(&str) -> Order,
    ) -> Vec<Answer> {
        let calls = Vec::from_iter(parts.iter().map(|part| self.ask(part, order(part.0))));
        join_all(calls).await
    }

    async fn ask(&self, (part, pod): &Part<'_>, order: Order) -> Answer {
        let open = self.remembered(|one| one.sockets.remove(*part));
        let Some(pod) = pod.clone()? else {
            return Ok(None);
        };
        let uid = &pod["metadata"]["uid"];
        let open = open.filter(|(of, _)| of == uid).map(|(_, socket)| socket);
        let (status, socket) = control::ask(&self.inner.cluster.client, pod, open, &order).await?;
        if !status.guards {
            return Err(refused(
                "the movers' image is too old to notice an emptied disk; the site's operator has to upgrade the guard or `mover_image`".to_owned(),
            ));
        }
        self.remembered(|one| {
            one.proven_image = pod["spec"]["containers"][0]["image"]
                .as_str()
                .map(str::to_owned);
            one.sockets
                .insert((*part).to_owned(), (uid.clone(), socket))
        });
        Ok(Some(status))
    }
}
