//! Guards the sealed namespaces of a node that has lost its files.
//!
//! Such a node would trust the catalog. So each holder keeps a [`Mark`] in its own cluster, and a
//! node changes nothing in a namespace whose mark it finds without the seal.

use std::collections::BTreeSet;

use krake_driver::BackendError;
use krake_model::{AppKey, GroupId, NodeId};
use krake_node_catalog::records::SEALS;
use krake_node_catalog::sealed::Holding;
use krake_node_objects::namespaces::one_in;
use krake_seal::recovery::{Mark, readmit_command};

use super::Holder;
use super::custody::busy;
use crate::agent::SiteBackend;

impl Holder {
    /// Reads the marks of a backend, unless this process has done that.
    pub(crate) async fn read_marks(&self, backend: &SiteBackend) -> Result<(), BackendError> {
        if backend.marks.lock().is_some() {
            return Ok(());
        }
        self.read_marks_again(backend).await
    }

    pub(super) async fn read_marks_again(&self, backend: &SiteBackend) -> Result<(), BackendError> {
        let (federation, texts) = (&self.context.federation, backend.driver.seal_marks().await?);
        let (site, is_first, mut lost) =
            (&federation.site, backend.marks.lock().is_none(), Vec::new());
        for (namespace, text) in &texts {
            let mark = || Mark::read(text, site).filter(|mark| mark.seal.namespace() == namespace);
            let Some(holding) = federation.seals.get(namespace) else {
                // A pod can write a mark with a key of its own. But a node that has lost its key
                // has run nothing in the namespace since.
                let has_run = || {
                    self.context
                        .ledger
                        .apps()
                        .iter()
                        .any(|app| app.namespace == *namespace)
                };
                lost.extend(mark().filter(|mark| mark.signer == federation.own || !has_run()));
                continue;
            };
            // The operator may have put back an old copy of the files.
            if is_first
                && let Some(mark) = mark().filter(|mark| mark.is_of(site, &holding.held().seal))
            {
                holding.take(&mark.seal, None).await.map_err(busy)?;
                holding.recover(mark.custody).await.map_err(busy)?;
            }
        }
        federation.seals.note_marks(&backend.name, lost);
        *backend.marks.lock() = Some(texts);
        Ok(())
    }

    pub(super) async fn write_mark(
        &self,
        backend: &SiteBackend,
        holding: &Holding,
    ) -> Result<(), BackendError> {
        self.read_marks(backend).await?;
        let namespace = &holding.namespace;
        let text = Mark::write(
            &holding.own.signer,
            &holding.held().seal,
            holding.custodies(),
        );
        let is_written =
            (backend.marks.lock().as_ref()).is_some_and(|all| all.get(namespace) == Some(&text));
        if !is_written
            && self.remedy(namespace).is_none()
            && backend.driver.mark_seal(namespace, &text).await?
        {
            backend
                .marks
                .lock()
                .get_or_insert_default()
                .insert(namespace.clone(), text);
        }
        Ok(())
    }

    /// The command that brings a seal back, if this site has lost it. Without a mark, as at a
    /// backend for machines, the catalog says whether the site is a holder.
    fn remedy(&self, namespace: &str) -> Option<String> {
        let federation = &self.context.federation;
        let (seals, site) = (&federation.seals, &*federation.site);
        let holders = seals.holders(&federation.catalog, namespace)?;
        let lacks = |node: &NodeId| *node != federation.own || seals.get(namespace).is_none();
        let is_lost = holders.get(site).is_some_and(lacks) || seals.mark(namespace).is_some();
        is_lost.then(|| readmit_command(namespace, holders, site, federation.own))
    }

    /// Says that this site has lost the seal of a namespace, if it has.
    pub(crate) fn loss(&self, namespace: &str) -> Option<String> {
        self.remedy(namespace).map(|command| format!(
            "this site has lost the seal of {namespace}, and changes nothing there until an admin of the namespace runs {command}"
        ))
    }

    /// Checks that this site may change what a backend has of an application.
    pub(crate) async fn may_change(
        &self,
        backend: &SiteBackend,
        app: &AppKey,
    ) -> Result<(), BackendError> {
        self.read_marks(backend).await?;
        (self.loss(&app.namespace)).map_or(Ok(()), |why| Err(busy(why)))
    }

    /// Why the backends that answer do not keep other namespaces out of a sealed one.
    pub(super) async fn gaps(&self) -> Vec<String> {
        let (site, mut gaps) = (&self.context.federation.site, Vec::new());
        for backend in self
            .context
            .backends
            .iter()
            .filter(|one| one.inventory.lock().is_ok())
        {
            let gap = backend.driver.isolation_gap().await;
            gaps.extend(gap.map(|why| format!("{site}/{}: {why}", backend.name)));
        }
        gaps
    }

    /// What is wrong with the sealed namespaces at this site, each with what to do.
    pub(crate) async fn findings(&self) -> Vec<(String, String)> {
        let federation = &self.context.federation;
        let (seals, catalog, site) = (&federation.seals, &federation.catalog, &federation.site);
        let recorded = catalog.list(GroupId::META, SEALS).into_iter();
        let mut namespaces =
            BTreeSet::from_iter(recorded.map(|(key, _)| key[SEALS.len()..].to_owned()));
        namespaces.retain(|namespace| one_in(catalog, "applications", namespace).is_some());
        namespaces.extend(
            seals
                .lost()
                .iter()
                .map(|mark| mark.seal.namespace().to_owned()),
        );
        let mut findings = seals.findings(site);
        for namespace in namespaces {
            findings.extend(self.remedy(&namespace).map(|command| (
                format!("{site} has lost the seal of the sealed namespace {namespace}, and changes and deletes nothing there"),
                format!("an admin of the namespace confirms the id with the operator of {site}, and runs {command}. The volumes stay. If the site is to hold it no more, see docs/trust.md#when-a-holder-loses-its-files"),
            )));
        }
        if seals.all().iter().any(|one| one.held().keys.is_some()) {
            let help = "let the node create and patch namespaces, as in examples/cluster-role.yaml, or choose another holder";
            findings.extend(
                self.gaps()
                    .await
                    .into_iter()
                    .map(|gap| (gap, help.to_owned())),
            );
        }
        findings
    }
}
