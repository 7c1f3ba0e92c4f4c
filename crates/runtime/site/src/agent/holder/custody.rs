//! Carries out [`krake_seal::custody`]: checks each start and each transfer of a sealed
//! application against what the holders themselves know.

use krake_agent::custody::{Grant, Signed, Starting};
use krake_agent::orders::Run;
use krake_agent::transfers::Duty;
use krake_agent::volumes::Reuse;
use krake_driver::{BackendError, Code, HeldTransfer, Side};
use krake_model::application::{Assignment, PinVolumes};
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::transfer::{Stage, TransferReport};
use krake_model::volume::{KeptVolume, VolumeSpec};
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::sealed::Holding;
use krake_seal::custody::Custody;
use krake_seal::whole::{of_application, of_volume};
use krake_workload::data::Claims;

use super::Holder;
use crate::agent::SiteBackend;

pub(super) fn busy(why: impl std::fmt::Display) -> BackendError {
    BackendError::new(Code::Busy, format!("{why:#}"))
}

/// The error for a refusal, which is also reported.
fn refused(holding: &Holding, app: &AppKey, what: &str, why: &str) -> BackendError {
    holding.report(format_args!("{what} of {}: {why}", app.name));
    busy(format_args!("the namespace is sealed, and {why}"))
}

async fn keeps_volume(backend: &SiteBackend, app: &AppKey) -> Result<bool, BackendError> {
    let kept = backend.driver.kept_volumes().await?;
    Ok(kept.iter().any(|one| one.bound && one.keeping.app == *app))
}

/// Stores a grant on the holder's disk.
pub(crate) async fn note_grant(
    holding: &Holding,
    assignment: &Assignment,
    grant: Grant,
) -> Result<(), BackendError> {
    let apply = |own: &mut Custody| grant.apply(own, &assignment.backend);
    holding
        .save(&assignment.app.name, apply)
        .await
        .map_err(busy)
}

impl Holder {
    fn signed(&self, holding: &Holding, app: &AppKey) -> Result<Signed, BackendError> {
        let found = holding.view(&self.context.federation.catalog, app, |view| {
            let since = view.whole.has_data_since;
            Some(Signed {
                spec: spec_of(&view.application()?).0,
                is_orphaned: since.is_some_and(|step| view.held.seal.has_lost_a_holder_since(step)),
                floor: view.whole.number << 32,
            })
        });
        found.ok_or_else(|| busy("the application has changed"))
    }

    /// Makes each last pass from here worthless, because a copy is about to write again.
    pub(crate) async fn end_last_passes(
        &self,
        holding: &Holding,
        backend: &SiteBackend,
        app: &AppKey,
    ) -> Result<(), BackendError> {
        let stopped = holding.save(&app.name, |own| {
            own.sent = None;
            own.stopped.clone()
        });
        for id in stopped.await.map_err(busy)? {
            if let Some(driver) = backend.driver.transfers() {
                driver.end(&id, None).await?;
            }
            let ended = holding.save(&app.name, |own| own.stopped.remove(&id));
            ended.await.map_err(busy)?;
        }
        Ok(())
    }

    /// Decides which kept volumes a copy starts with.
    pub(crate) async fn may_start(
        &self,
        holding: &Holding,
        at: &SiteBackend,
        run: &Run,
        is_new: bool,
    ) -> Result<(Reuse, Grant), BackendError> {
        let Assignment {
            app, uid, backend, ..
        } = &run.assignment;
        let site = &self.context.federation.site;
        let (signed, own) = (self.signed(holding, app)?, &holding.custody(&app.name));
        let starting = Starting {
            site,
            run,
            is_new,
            own,
        };
        let mut others = Vec::new();
        if starting.needs_answers() {
            others = self.standings(holding, app, *uid).await;
            let except = own.keeps_at(backend).then_some(&**backend);
            let here = self.standing(holding, app, *uid, except).await;
            others.push((site.to_string(), here.ok()));
        }
        let why = match starting.decide(signed, &others) {
            Ok((Reuse::Any, _)) if !keeps_volume(at, app).await? => {
                format!("{site} keeps no volume of it")
            }
            Ok(allowed) => return Ok(allowed),
            Err(why) => why,
        };
        let has_data = others
            .iter()
            .find(|(_, one)| one.iter().any(|it| it.is_keeper && it.has_data));
        let [kept, empty] = [
            Action::UseKept(has_data.map_or("SITE", |(site, _)| site)),
            Action::AbandonData(site),
        ]
        .map(|action| app.command(action));
        // The report outlasts the cause, so only the status has the commands.
        let why = refused(holding, app, "a start", &why).message;
        Err(busy(format_args!(
            "{why}. {kept} starts it with the volumes that are kept there, and {empty} with empty ones"
        )))
    }

    /// Checks that the volumes of a committed transfer are the newest, and takes them over.
    pub(crate) async fn may_keep(
        &self,
        holding: &Holding,
        duty: &Duty,
    ) -> Result<Grant, BackendError> {
        let (site, app, id) = (
            &self.context.federation.site,
            &duty.assignment.app,
            &duty.transfer.id,
        );
        let Signed { spec, floor, .. } = self.signed(holding, app)?;
        let own = holding.custody(&app.name);
        let refuse = |why: String| {
            let why = match own.has_standby(id) {
                true => format!("{why}: {}", app.command(Action::UseStandby)),
                false => why,
            };
            refused(holding, app, "the end of a transfer", &why)
        };
        let after = match own.commit(id, (&spec, site), now()) {
            _ if duty.only_keeps(&own) => None,
            Err(why) => return Err(refuse(why)),
            Ok(Some(keeper)) if let Some(keeper) = holding.held().seal.successor(&keeper) => {
                let (from, taken) = (
                    &duty.transfer.from.site,
                    self.take_over(keeper, app, id).await,
                );
                Some(taken.map_err(|why| {
                    busy(format_args!(
                        "{from} has not handed the data over: {why}. If that site is lost, remove it from the holders"
                    ))
                })?)
            }
            Ok(_) if own.word(&spec, site) == Some(PinVolumes::Standby) => Some(floor),
            Ok(_) => {
                let others = self.standings(holding, app, duty.assignment.uid).await;
                Some(own.promote(&others).map_err(refuse)?)
            }
        };
        Ok(Grant {
            spec,
            after,
            spends: after.is_some(),
            transfer: Some(id.clone()),
        })
    }

    /// Checks this site's part in a transfer that is not committed. Returns whether the other side
    /// may connect: a standby also starts after its keeper was removed.
    pub(crate) async fn may_transfer(
        &self,
        holding: &Holding,
        backend: &SiteBackend,
        duty: &Duty,
    ) -> Result<bool, BackendError> {
        let (transfer, app, uid) = (&duty.transfer, &duty.assignment.app, duty.assignment.uid);
        let refuse = |why: String| Err(refused(holding, app, "a transfer", &why));
        // After a start from a standby, an honest owner orders a transfer before the sender has taken
        // the data over. So that refusal is not reported.
        let wait = |why: String| Err(busy(format_args!("the namespace is sealed, and {why}")));
        let (held, own) = (holding.held(), holding.custody(&app.name));
        if duty.side == Side::Sends {
            let newest = Claims::of(&self.signed(holding, app)?.spec.source.manifests);
            if !newest
                .dropped_by(&Claims::of(&duty.assignment.manifests))
                .is_empty()
            {
                return refuse("the revision that runs lacks a claim of the newest one".to_owned());
            } else if !held.seal.has(&transfer.to.node) {
                return refuse(format!("{} is no holder", transfer.to));
            } else if !own.keeps_at(&backend.name) {
                return wait(format!("{} does not have the newest data", transfer.from));
            } else if transfer.stage == Stage::Final {
                if backend.driver.observe_one(uid).await?.is_some() {
                    return Err(busy("its copy is still being removed"));
                }
                let noted = holding.save(&app.name, |own| own.stopped.insert(transfer.id.clone()));
                noted.await.map_err(busy)?;
            }
            return Ok(true);
        }
        if transfer.kept.is_some() {
            let admitted = holding.save(&app.name, |own| own.admit_kept(transfer));
            return admitted
                .await
                .map_err(busy)?
                .map_or_else(refuse, |()| Ok(false));
        }
        let is_holder = held.seal.has(&transfer.from.node);
        let is_known = own.source == Some((transfer.id.clone(), transfer.from.node));
        let is_waiting = matches!(transfer.stage, Stage::Standby | Stage::Precopy);
        if !is_known && !is_holder {
            return refuse(format!("{} is no holder", transfer.from));
        }
        // The keeper may have got or lost claims. Once the application is down, it is not asked.
        if is_holder && (!is_known || is_waiting && backend.transfers.is_due(&transfer.id)) {
            match self.standing_at(transfer.from.node, app, uid).await {
                Ok(sender) => {
                    let admitted = holding.save(&app.name, |own| own.admit(transfer, &sender));
                    match admitted.await.map_err(busy)? {
                        Err(why) if sender.is_keeper => {
                            let command = app.command(Action::UseKept(&transfer.from.site));
                            return wait(format!("{why}. {command} confirms the data there"));
                        }
                        Err(why) => return wait(why),
                        Ok(()) => {}
                    }
                }
                Err(why) if !is_known => {
                    return Err(busy(format_args!("{}: {why}", transfer.from)));
                }
                Err(_) => {}
            }
        }
        let covers = holding.save(&app.name, |own| {
            own.doubt_received(Some(transfer));
            own.is_covered_by(transfer)
        });
        match covers.await.map_err(busy)? || transfer.volumes.is_empty() {
            true => Ok(is_holder),
            false => Err(busy("the transfer does not name all volumes yet")),
        }
    }

    /// Notes what the backend has reported about a transfer, before the owner learns of it.
    pub(crate) async fn note_transfer(
        holding: &Holding,
        duty: &Duty,
        report: &TransferReport,
    ) -> Result<(), BackendError> {
        let note = |own: &mut Custody| match duty.side {
            Side::Sends => own.note_sent(&duty.transfer, report),
            Side::Receives => own.note_received(&duty.transfer, report),
        };
        let app = &duty.assignment.app;
        holding.save(&app.name, note).await.map_err(busy)
    }

    /// Whether the deletion of a Volume object counts: in a sealed namespace, only with a word.
    pub(crate) fn may_delete(&self, target: &Target, volume: &KeptVolume) -> bool {
        let (federation, app) = (&self.context.federation, &volume.keeping.app);
        let Some(holding) = federation.seals.get(&app.namespace) else {
            return true;
        };
        let spec = VolumeSpec {
            target: target.clone(),
            volume: volume.clone(),
        };
        let is_said = holding.view(&federation.catalog, app, |view| {
            view.whole.deletes(&of_volume(&spec))
        });
        if !is_said {
            let name = spec.name();
            holding.report(format_args!(
                "the deletion of the volume {name}, for which no user has asked"
            ));
        }
        is_said
    }

    /// Checks that what is left of a transfer is no standby with the only data.
    pub(crate) async fn may_discard(
        &self,
        holding: &Holding,
        held: &HeldTransfer,
    ) -> Result<(), String> {
        let (app, own) = (&held.app, holding.custody(&held.app.name));
        let is_unwanted = holding.view(&self.context.federation.catalog, app, |view| {
            let has_none = |object: serde_json::Value| !object.app_view().has_standby();
            view.whole.deletes(&of_application(held.uid))
                || view.application().is_some_and(has_none)
        });
        // A holder that has sent the data has no capture since.
        if !is_unwanted && own.sent.is_none() && own.backend.is_none() {
            let others = self.standings(holding, app, held.uid).await;
            if own.promote(&others).is_ok() {
                return Err("no other holder has the data of this standby".to_owned());
            }
        }
        let doubted = holding.save(&app.name, |own| {
            if own.source.as_ref().is_some_and(|(id, _)| *id == held.id) {
                own.doubt_received(None);
            }
        });
        doubted.await.map_err(|error| error.to_string())
    }
}
