//! Finds objects that two applications want under one name.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use krake_driver::{BackendError, Workload};
use krake_model::{AppKey, AppUid, Viewed as _};
use krake_workload::shipped::is_refused;
use serde_json::Value;

use super::ownership::taken;
use super::plain::is_plain;
use super::sharing::may_share;
use super::{Inner, Known};
use crate::ledger::{Ledger, ObjectRef};

/// The applications whose ledgers may have an object of a name, so that no check reads all ledgers.
#[derive(Debug, Default)]
pub(super) struct Names {
    by_name: BTreeSet<(u64, AppUid)>,
    by_app: BTreeMap<AppUid, Vec<u64>>,
}

fn hash(namespace: &str, object: &ObjectRef) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((namespace, &object.name))
}

impl Names {
    /// Notes the objects of a ledger. Call it whenever a known ledger may have got more.
    pub(super) fn note(&mut self, ledger: &Ledger) {
        self.forget(ledger.uid);
        let names = Vec::from_iter(
            ledger
                .objects
                .iter()
                .map(|one| hash(&ledger.namespace, one)),
        );
        self.by_name
            .extend(names.iter().map(|name| (*name, ledger.uid)));
        self.by_app.insert(ledger.uid, names);
    }

    pub(super) fn forget(&mut self, uid: AppUid) {
        for name in self.by_app.remove(&uid).unwrap_or_default() {
            self.by_name.remove(&(name, uid));
        }
    }

    /// The applications other than `own` that have this object.
    pub(super) fn holders<'a>(
        &self,
        known: &'a BTreeMap<AppUid, Known>,
        own: AppUid,
        (namespace, object): (&str, &ObjectRef),
    ) -> Vec<&'a Known> {
        let name = hash(namespace, object);
        let from = self
            .by_name
            .range((name, AppUid::new(Default::default()))..);
        let all = from
            .take_while(|one| one.0 == name)
            .filter_map(|(_, uid)| known.get(uid));
        all.filter(|Known { ledger, .. }| {
            ledger.uid != own
                && ledger.namespace == namespace
                && ledger.objects.iter().any(|one| one.is(object))
        })
        .collect()
    }
}

impl Inner {
    /// Refuses a workload that brings an object which another application has here, or will have
    /// in a moment. At another site the name may be free.
    pub(super) fn check_names(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError> {
        let place = self.place_of(workload);
        if workload.part_of.is_some()
            || is_plain(workload) && self.known.lock().contains_key(&workload.uid)
        {
            // The apply refuses the one object, and the others stay here.
            return Ok(());
        }
        let own = workload.components.iter().filter(|one| !is_refused(one));
        let own = own.filter_map(ObjectRef::of);
        let own: Vec<ObjectRef> = own.collect();
        // Names nearly always differ, so they are compared before anything is copied.
        let is_namesake = |manifest: &&Value| {
            let name = manifest.view().try_name();
            own.iter().any(|object| name == Some(&object.name))
        };
        let others = promised
            .iter()
            .filter(|other| other.uid != workload.uid && other.part_of.is_none());
        let coming: Vec<(ObjectRef, &AppKey)> = others
            .flat_map(|other| {
                let namesakes = other.components.iter().filter(is_namesake);
                let here = namesakes.filter(|_| self.place_of(other) == place);
                let objects = here.filter_map(ObjectRef::of);
                objects.map(|object| (object, &other.app))
            })
            .collect();
        let known = self.known.lock();
        for object in &own {
            let is_rival = |other: &AppKey| !may_share([&workload.app, other], object);
            let there = self
                .names
                .lock()
                .holders(&known, workload.uid, (&place, object));
            // What is being deleted makes room for its successor.
            let mut staying = there.iter().filter(|one| one.deleting_since.is_none());
            if let Some(other) = staying.find(|one| is_rival(&one.ledger.app)) {
                return Err(taken(object, &other.ledger.app.to_string()));
            }
            if let Some((_, other)) = coming
                .iter()
                .find(|(one, app)| one.is(object) && is_rival(app))
            {
                return Err(taken(object, &other.to_string()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use krake_driver::{Backend as _, Code};
    use serde_json::json;

    use super::*;
    use crate::KubernetesBackend;
    use crate::testing::{Objects, config, made, noted, uid};

    fn app(number: u8, namespace: &str, object: &str) -> Workload {
        let component =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": object}});
        Workload::new(
            format!("00000000-0000-0000-0001-{number:012}")
                .parse()
                .unwrap(),
            AppKey::new(namespace, format!("app{number}")),
            vec![component],
        )
    }

    #[tokio::test]
    async fn an_application_does_not_go_where_the_name_of_an_object_is_taken() {
        let scratch = tempfile::tempdir().unwrap();
        let cluster = Arc::<Objects>::default();
        let path = "/api/v1/namespaces/krake-default/configmaps/settings";
        cluster.found.lock().extend([
            (path.to_owned(), made("settings")),
            noted(&[["v1", "ConfigMap", "settings"]]),
        ]);
        let address = cluster.serve().await;
        let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
        let backend = backend.unwrap();
        backend.identity().await.unwrap();
        let check = |workload: &Workload, promised: &[Workload]| {
            let promised: Vec<_> = promised.iter().cloned().map(Arc::new).collect();
            backend.inner().check_names(workload, &promised)
        };
        let refusal = check(&app(1, "default", "settings"), &[]).unwrap_err();
        assert_eq!(refusal.code, Code::Conflict);
        let why = "ConfigMap `settings` belongs to application default/shop; rename one of the two";
        assert_eq!(refusal.message, why);
        check(&app(1, "other", "settings"), &[]).unwrap();
        let own = Workload {
            uid: uid(),
            ..app(1, "default", "settings")
        };
        check(&own, &[]).unwrap();
        // Another application was accepted a moment ago.
        let next = app(2, "default", "other");
        check(&next, &[]).unwrap();
        check(&next, &[app(3, "default", "other")]).unwrap_err();
        check(&next, &[app(3, "team", "other"), next.clone()]).unwrap();
    }
}
