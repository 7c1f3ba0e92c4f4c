//! [`Copies`] for a platform: admits, builds, observes and removes the units of applications.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use krake_driver::{Backend as _, BackendError, Code, Copies, Deletion, Observed, Workload};
use krake_model::command::Action;
use krake_model::{AppUid, Epoch, Resources};
use krake_workload::machines::Machine;
use krake_workload::{machines, title};
use tokio::sync::broadcast;

use crate::backend::{Machines, copy_of};
use crate::cache::Entry;
use crate::judge::Marked;
use crate::mark::{Mark, Part};
use crate::platform::{Order, Progress};

/// The most sizes that are remembered.
const SIZES_MAX: usize = 2000;

fn key_of(workload: &Workload) -> String {
    krake_workload::history::digest_of(&workload.components)
}

fn outdated(newest: Epoch, asked: Epoch) -> Result<(), BackendError> {
    let text = || {
        format!(
            "this assignment ({asked}) is outdated: the site has already seen a newer one ({newest})"
        )
    };
    if newest > asked {
        Err(BackendError::new(Code::Outdated, text()))
    } else {
        Ok(())
    }
}

/// The pieces that a version has to rebuild or resize, each with the build that it has now.
///
/// # Errors
/// When it would cost a piece its data.
fn replaced(
    copy: Marked<'_>,
    parts: &[Part],
    contents: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, BackendError> {
    let mut replaced = BTreeMap::new();
    for piece in copy.pieces() {
        let build = copy.mark.build_of(piece.part, &piece.name);
        let next = parts
            .iter()
            .find(|part| part.pieces().contains(&piece.name));
        let content = (piece.part.content.as_ref()).or(contents.get(&piece.part.build));
        let only_resizes =
            |next: &Part| next.keeps_disk && content.is_some() && content == next.content.as_ref();
        if next.is_some_and(|next| next.build == build && (next.keeps_disk || !piece.has_data)) {
            continue;
        } else if piece.has_data && !next.is_some_and(only_resizes) {
            let text = format!(
                "machine {} has data, and this version would replace or remove it",
                piece.name
            );
            return Err(BackendError::new(Code::Invalid, text));
        }
        replaced.extend(next.map(|_| (piece.name, build.to_owned())));
    }
    Ok(replaced)
}

/// The mark that an apply stores, and the pieces that it rebuilds or resizes.
fn next_mark(
    workload: &Workload,
    machines: &[Machine],
    copy: Option<Marked<'_>>,
    has_checker: bool,
    contents: &mut BTreeMap<String, String>,
) -> Result<(Mark, BTreeSet<String>), BackendError> {
    let before = copy.map_or(&[][..], |copy| &copy.mark.parts);
    let mut mark = Mark {
        uid: workload.uid,
        app: workload.app.clone(),
        epoch: workload.epoch,
        parts: machines.iter().map(|one| Part::of(one, before)).collect(),
        data: copy.map(Marked::data).unwrap_or_default(),
        outdated: BTreeMap::new(),
        resized: copy
            .map(|copy| copy.mark.resized.clone())
            .unwrap_or_default(),
        unchecked: copy.map(Marked::unchecked).unwrap_or_default(),
        kept: None,
        is_off: false,
        is_aside: false,
    };
    let released = mark
        .parts
        .iter()
        .zip(machines)
        .filter(|(part, _)| part.content.is_none());
    contents.extend(released.map(|(part, machine)| (part.build.clone(), machine.content())));
    let mut due = BTreeSet::new();
    if let Some(copy) = copy {
        outdated(copy.mark.epoch, workload.epoch)?;
        mark.outdated = replaced(copy, &mark.parts, contents)?;
        let next = Marked {
            mark: &mark,
            ..copy
        };
        due = &next.due() | &copy.to_rebuild();
        mark.outdated.retain(|name, _| !due.contains(name));
        if !due.is_empty() && copy.unit.progress == Progress::Done {
            mark.resized.clear();
        }
        mark.resized.extend(&due & &mark.data);
    }
    let staying = &BTreeSet::from_iter(before.iter().flat_map(Part::pieces)) - &due;
    let is_unchecked =
        |name: &String| mark.unchecked.contains(name) || (has_checker && !staying.contains(name));
    let checked = (mark.parts.iter()).filter(|part| part.checked_port().is_some());
    mark.unchecked = checked
        .flat_map(Part::pieces)
        .filter(is_unchecked)
        .collect();
    Ok((mark, due))
}

impl Machines {
    /// Reads the manifests of a workload, and checks the site's policy.
    fn read(&self, workload: &Workload) -> Result<Vec<Machine>, BackendError> {
        krake_driver::admit_namespace(&self.site.namespaces, &workload.app.namespace)?;
        let read = workload.components.iter().map(|manifest| {
            if !machines::is_machine(manifest) {
                return Err(self.lacks(&format!(
                    "{}: it runs only virtual machines",
                    title(manifest)
                )));
            }
            let invalid = |wrong: krake_workload::Unreadable| {
                format!("{}{}: {}", title(manifest), wrong.path, wrong.message)
            };
            Machine::read(manifest)
                .map_err(|wrong| BackendError::new(Code::Invalid, invalid(wrong)))
        });
        read.collect()
    }

    /// Asks the platform whether it can build a workload, and remembers its size.
    async fn check(&self, workload: &Workload, machines: &[Machine]) -> Result<(), BackendError> {
        // Machines that exist stay valid when the site stops offering their image or flavour.
        let split = self.cache.look(|units| {
            let parts = copy_of(units, workload.uid).map_or(&[][..], |copy| &copy.mark.parts);
            machines.iter().cloned().partition::<Vec<_>, _>(|machine| {
                let next = Part::of(machine, parts);
                parts.iter().any(|part| {
                    (&part.name, &part.build, part.replicas)
                        == (&next.name, &next.build, next.replicas)
                })
            })
        });
        let (built, new) = split.await?;
        let namespace = &workload.app.namespace;
        if let Some(why) = self.cache.platform.why_guests_choose()
            && !new.is_empty()
            && self.tenancy.lock().is_closed(namespace, None)
        {
            return Err(BackendError::new(Code::Forbidden, why));
        }
        let size = self.cache.platform.check(namespace, &new).await?;
        let size = built
            .iter()
            .fold(size, |all, one| all.saturating_add(&one.resources()));
        let mut sizes = self.sizes.lock();
        if sizes.len() >= SIZES_MAX {
            sizes.clear();
        }
        sizes.insert(key_of(workload), size);
        Ok(())
    }

    /// The room that a workload takes beyond the machines that it has, and the bytes of its disks.
    fn lacking(&self, units: &BTreeMap<String, Entry>, workload: &Workload) -> (Resources, u64) {
        let all: Vec<Machine> = machines::all(&workload.components).collect();
        let instances = copy_of(units, workload.uid).map_or(&[][..], |copy| &copy.unit.instances);
        let (mut asked, mut disk, mut missing) = (Resources::ZERO, 0, 0);
        for machine in &all {
            let has = instances
                .iter()
                .filter(|one| one.part == machine.name)
                .count() as u64;
            let lacks = machine
                .replicas
                .saturating_sub(if machine.is_stack() && has > 0 {
                    u64::MAX
                } else {
                    has
                });
            asked = asked.saturating_add(&machine.resources());
            disk += machine.disk
                * if machine.is_stack() {
                    lacks.min(1)
                } else {
                    lacks
                };
            missing += lacks;
        }
        let size = self
            .sizes
            .lock()
            .get(&key_of(workload))
            .copied()
            .unwrap_or(asked);
        let share = |amount: u64| amount.saturating_mul(missing) / asked.pods.max(1);
        (
            Resources {
                cpu_millis: share(size.cpu_millis),
                memory_bytes: share(size.memory_bytes),
                pods: missing,
            },
            disk,
        )
    }

    /// The name of an application's unit: the one that it has, or a free one.
    async fn name_for(&self, workload: &Workload) -> Result<String, BackendError> {
        let stem = self.site.stem(workload.uid);
        self.cache
            .look(|units| {
                let is_free =
                    |name: &String| units.get(name).is_none_or(|entry| entry.mark.is_none());
                let mut names = (0..=units.len()).map(|number| {
                    format!("{stem}{number}-{:.30}", workload.app.name)
                        .trim_end_matches('-')
                        .to_owned()
                });
                copy_of(units, workload.uid)
                    .map(|copy| copy.unit.name.clone())
                    .or_else(|| names.find(is_free))
                    .unwrap_or_default()
            })
            .await
    }
}

#[async_trait]
impl Copies for Machines {
    async fn admit(&self, workload: &Workload) -> Result<(), BackendError> {
        self.check(workload, &self.read(workload)?).await
    }

    async fn check_capacity(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError> {
        let others = promised
            .iter()
            .map(|other| &**other)
            .filter(|other| other.uid != workload.uid);
        let needs = self.cache.look(|units| {
            let promised = others.map(|other| self.lacking(units, other));
            let promised = promised.fold((Resources::ZERO, 0), |all, one| {
                (all.0.saturating_add(&one.0), all.1 + one.1)
            });
            (self.lacking(units, workload), promised)
        });
        let ((needs, disk), (promised, promised_disk)) = needs.await?;
        // Read afterwards, so that a machine that appears in between counts twice and not never.
        let room = self.cache.platform.room().await?;
        let (free, free_disk) = (
            room.free.saturating_sub(&promised),
            room.free_disk
                .map_or(u64::MAX, |free| free.saturating_sub(promised_disk)),
        );
        for (what, needs, free, unit) in [
            ("CPU", needs.cpu_millis, free.cpu_millis, 1000),
            (
                "MiB of memory",
                needs.memory_bytes,
                free.memory_bytes,
                1 << 20,
            ),
            ("machines", needs.pods, free.pods, 1),
            ("GiB of disk", disk, free_disk, 1 << 30),
        ] {
            if needs > free {
                let text = format!(
                    "it needs {} {what}, and the backend has {} left",
                    needs.div_ceil(unit),
                    free / unit
                );
                return Err(BackendError::new(Code::NoCapacity, text));
            }
        }
        Ok(())
    }

    async fn is_accounted(&self, workload: &Workload) -> bool {
        self.cache
            .look(|units| self.lacking(units, workload).0.pods == 0)
            .await
            == Ok(true)
    }

    async fn apply(&self, workload: &Workload) -> Result<(), BackendError> {
        let (machines, name) = (self.read(workload)?, &self.name_for(workload).await?);
        let _turn = self.turn(name).await;
        let mut entry = self.cache.look(|units| units.get(name).cloned()).await?;
        if entry.is_none() {
            // A call that was cancelled may have created it.
            entry = self.cache.refresh(name).await?;
        }
        let (unit, copy) = (
            entry.as_ref().map(|entry| &entry.unit),
            entry.as_ref().and_then(Entry::copy),
        );
        if copy.is_none() && unit.is_some_and(|unit| unit.mark.is_some()) {
            return Err(BackendError::new(
                Code::Busy,
                format!(
                    "{name} is kept, or has a mark that this version of krake-node cannot read"
                ),
            ));
        }
        if copy.is_none()
            && workload.has_started
            && machines.iter().any(|machine| machine.keeps_disk)
        {
            let text = format!(
                "its machines are missing at the backend. They had data, so they are not rebuilt: delete the application, or start it elsewhere with {}",
                workload.app.command(Action::AbandonData("SITE"))
            );
            return Err(BackendError::new(Code::Conflict, text));
        }
        let has_checker = self.cache.has_checker();
        let (mut mark, due) = next_mark(
            workload,
            &machines,
            copy,
            has_checker,
            &mut self.contents.lock(),
        )?;
        self.cache
            .look(|units| {
                for part in &mut mark.parts {
                    part.sources = self.sources(units, &workload.app.namespace, part);
                }
            })
            .await?;
        let platform = &self.cache.platform;
        match copy.filter(|copy| copy.mark.parts == mark.parts) {
            Some(copy) if !copy.needs_build() => {
                if *copy.mark == mark && copy.stopped().next().is_none() {
                    return Ok(());
                }
                for instance in copy.stopped() {
                    platform.power(instance, true).await?;
                }
                if *copy.mark != mark {
                    if copy.builds_stack() {
                        let text = format!("stack {} is being built", copy.unit.name);
                        return Err(BackendError::new(Code::Busy, text));
                    }
                    platform.set_mark(copy.unit, &mark.text()).await?;
                }
            }
            same => {
                if same.is_none() {
                    self.check(workload, &machines).await?;
                }
                let (namespace, text) = (&workload.app.namespace, &mark.text());
                let order = Order {
                    name,
                    mark: text,
                    namespace,
                    machines: &machines,
                    rebuild: &(&due - &mark.data),
                    resize: &(&due & &mark.data),
                    protected: &mark.data,
                };
                let built = platform.build(unit, &order).await;
                self.cache.restart_clock(name);
                // Even a call that has failed may have left something.
                let refreshed = self.cache.refresh(name).await;
                return built.and(refreshed.map(drop));
            }
        }
        self.cache.refresh(name).await.map(drop)
    }

    async fn observe(&self) -> Result<Vec<Observed>, BackendError> {
        self.cache
            .look(|units| {
                units
                    .values()
                    .filter_map(Entry::copy)
                    .map(Marked::observe)
                    .collect()
            })
            .await
    }

    async fn observe_one(&self, uid: AppUid) -> Result<Option<Observed>, BackendError> {
        self.cache
            .look(|units| {
                let copy = copy_of(units, uid)?;
                let mut observed = copy.observe();
                // An update would interrupt the work on a stack.
                observed.drifted |=
                    !copy.unit.progress.is_working() && self.has_other_sources(units, copy);
                Some(observed)
            })
            .await
    }

    fn watch(&self) -> broadcast::Receiver<AppUid> {
        self.cache.changes.subscribe()
    }

    async fn adopt(&self, workload: &Workload) -> Result<(), BackendError> {
        // The name of a unit says whose it is, so it only has to be in the cache.
        let name = self.name_for(workload).await?;
        if !self.cache.look(|units| units.contains_key(&name)).await? {
            self.cache.refresh(&name).await?;
        }
        Ok(())
    }

    async fn delete(&self, uid: AppUid, epoch: Epoch) -> Result<Deletion, BackendError> {
        let stem = self.site.stem(uid);
        let is_own = |entry: &&Entry| match &entry.mark {
            Some(mark) => mark.uid == uid && !mark.is_off,
            None => entry.unit.mark.is_none() && entry.unit.name.starts_with(&stem),
        };
        let own: Vec<Entry> = self
            .cache
            .look(|units| units.values().filter(is_own).cloned().collect())
            .await?;
        let mut left = Vec::new();
        for Entry { unit, mark, .. } in own {
            let is_gone = match mark {
                Some(mark) if mark.kept.is_some() => self.power_off(&unit.name).await?,
                mark => {
                    outdated(mark.map(|mark| mark.epoch).unwrap_or_default(), epoch)?;
                    let _turn = self.turn(&unit.name).await;
                    self.cache.platform.remove(&unit).await?;
                    self.cache.refresh(&unit.name).await?.is_none()
                }
            };
            left.extend((!is_gone).then_some(unit.name));
        }
        Ok(if left.is_empty() {
            Deletion::Gone
        } else {
            Deletion::InProgress(left)
        })
    }

    async fn collect_garbage(&self) -> Result<(), BackendError> {
        let is_on = |entry: &&Entry| {
            entry
                .mark
                .as_ref()
                .is_some_and(|mark| mark.kept.is_some() && !mark.is_off)
        };
        let kept: Vec<String> = self
            .cache
            .look(|units| {
                units
                    .values()
                    .filter(is_on)
                    .map(|entry| entry.unit.name.clone())
                    .collect()
            })
            .await?;
        for name in kept {
            self.power_off(&name).await?;
        }
        let namespaces = self.cache.look(|units| {
            let marks = units.values().filter_map(|entry| entry.mark.as_ref());
            marks.map(|mark| mark.app.namespace.clone()).collect()
        });
        self.cache.platform.tidy(&namespaces.await?).await
    }

    async fn fence(&self, _: AppUid) -> Result<(), BackendError> {
        Err(self.lacks("leases"))
    }

    async fn renew_lease(&self, _: AppUid, _: Duration) -> Result<(), BackendError> {
        Err(self.lacks("leases"))
    }
}
