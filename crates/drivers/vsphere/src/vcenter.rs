//! A vCenter, and what is known of the site's units there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_driver::BackendError;
use krake_machines::Unit;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::Settings;
use crate::collector::{along, from, wanted};
use crate::places::Places;
use crate::soap::{Client, Result};
use crate::unit::{self, Addresses, OWN_ID, Objects, Work, machine_name};
use crate::xml::{Element, leaf};

/// How long the objects that the settings name are remembered.
const PLACES_TIME: Duration = Duration::from_secs(60);
/// How long a unit that is gone is remembered, so that a slow read cannot bring it back.
const GONE_TIME: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) objects: Objects,
    pub(crate) work: Work,
    /// When the read of `objects` began.
    read_at: Option<Instant>,
}

impl Record {
    fn store(&mut self, begun: Instant, mut objects: Objects) {
        if self.read_at <= Some(begun) {
            if objects.folder.is_none() {
                self.work.failed.clear();
            }
            objects.remember(&self.objects, begun);
            (self.objects, self.read_at) = (objects, Some(begun));
        }
    }
}

fn addresses(records: &BTreeMap<String, Record>) -> Addresses {
    let mut all = Addresses::new();
    for (name, record) in records {
        for (instance, vm) in &record.objects.machines {
            if let Some(address) = vm.reported_address() {
                all.entry(address)
                    .or_default()
                    .push((machine_name(name, instance), vm.since));
            }
        }
    }
    all
}

pub(crate) struct VCenter {
    pub(crate) client: Client,
    pub(crate) settings: Settings,
    pub(crate) prefix: String,
    places: Mutex<Option<(Instant, Arc<Places>)>>,
    pub(crate) records: Mutex<BTreeMap<String, Record>>,
    /// Whether the records follow the vCenter. `None` before the first attempt has ended.
    pub(crate) health: watch::Sender<Option<std::result::Result<(), BackendError>>>,
    pub(crate) changed: Notify,
}

/// The traversals from the site's folder and pool to the objects of its units.
pub(crate) fn to_units() -> [Element; 2] {
    [
        along(
            "Folder",
            "childEntity",
            vec![along("Folder", "childEntity", vec![])],
        ),
        along("ResourcePool", "resourcePool", vec![]),
    ]
}

/// The properties of units, with these for machines.
pub(crate) fn of_units(of_machines: &[&str]) -> Vec<Element> {
    vec![
        wanted("Folder", &["name", "parent", "customValue"]),
        wanted("ResourcePool", &["name", "parent"]),
        wanted("VirtualMachine", of_machines),
    ]
}

impl VCenter {
    pub(crate) fn new(settings: &Settings, prefix: String) -> Result<Self> {
        Ok(Self {
            client: Client::new(settings)?,
            settings: settings.clone(),
            prefix,
            places: Mutex::default(),
            records: Mutex::default(),
            health: watch::Sender::default(),
            changed: Notify::new(),
        })
    }

    pub(crate) async fn find_places(&self) -> Result<Arc<Places>> {
        let places = Arc::new(Places::find(&self.client, &self.settings).await?);
        *self.places.lock() = Some((Instant::now(), Arc::clone(&places)));
        Ok(places)
    }

    pub(crate) async fn places(&self) -> Result<Arc<Places>> {
        let known = self.places.lock().clone();
        match known {
            Some((at, places)) if at.elapsed() < PLACES_TIME => Ok(places),
            _ => self.find_places().await,
        }
    }

    pub(crate) fn with<T>(&self, name: &str, change: impl FnOnce(&mut Record) -> T) -> T {
        change(self.records.lock().entry(name.to_owned()).or_default())
    }

    /// Reads all units.
    pub(crate) async fn read_all(&self) -> Result<()> {
        let (places, begun) = (self.places().await?, Instant::now());
        let ([folders, pools], mut spec) = (to_units(), of_units(unit::PROPERTIES));
        spec.extend([
            from(&places.folder, vec![folders]),
            from(&places.pool, vec![pools]),
        ]);
        let mut found = unit::group(
            &self.client.retrieve(spec).await?,
            &places,
            (&self.prefix, &self.settings.subnets),
        );
        let mut records = self.records.lock();
        for (name, record) in records.iter_mut() {
            record.store(begun, found.remove(name).unwrap_or_default());
        }
        for (name, objects) in found {
            records.entry(name).or_default().store(begun, objects);
        }
        Ok(())
    }

    /// Reads one unit.
    pub(crate) async fn read(&self, name: &str) -> Result<Objects> {
        let (places, index) = (
            self.places().await?,
            self.client.manager("searchIndex").await?,
        );
        let (begun, mut roots) = (Instant::now(), Vec::new());
        for (parent, next) in [
            (&places.folder, vec![along("Folder", "childEntity", vec![])]),
            (&places.pool, vec![]),
        ] {
            let arguments = vec![parent.named("entity"), leaf("name", name)];
            let found = self
                .client
                .call("FindChild", &index, arguments)
                .await?
                .reference("returnval");
            roots.extend(found.map(|found| from(&found, next)));
        }
        let mut found = Vec::new();
        if !roots.is_empty() {
            let spec = [
                of_units(unit::PROPERTIES),
                roots,
                vec![leaf("reportMissingObjectsInResults", true)],
            ];
            found = self.client.retrieve(spec.concat()).await?;
        }
        let objects = unit::group(&found, &places, (name, &self.settings.subnets))
            .remove(name)
            .unwrap_or_default();
        Ok(self.with(name, |record| {
            record.store(begun, objects);
            record.objects.clone()
        }))
    }

    /// What the operator has to repair in the units.
    pub(crate) fn problems(&self) -> Vec<String> {
        let (records, mut problems) = (self.records.lock(), Vec::new());
        for (address, machines) in addresses(&records) {
            if machines.len() > 1 {
                let machines =
                    Vec::from_iter(machines.into_iter().map(|(name, _)| name)).join(", ");
                problems.push(format!(
                    "the machines {machines} share the address {address}: {OWN_ID}"
                ));
            }
        }
        for (name, Record { objects, .. }) in records.iter() {
            if objects.is_mark_damaged {
                problems.push(format!("the mark of the folder {name} is damaged: restore the attribute krake.mark there and in its folders `mark-…`"));
            }
            problems.extend(objects.machines.iter().filter_map(|(instance, vm)| {
                let (machine, connection) = (machine_name(name, instance), vm.unseen()?);
                Some(format!(
                    "the machine {machine} is {connection}: check its host and its datastore"
                ))
            }));
        }
        problems
    }

    pub(crate) fn unit(&self, name: &str) -> Option<Unit> {
        let records = self.records.lock();
        let Record { objects, work, .. } = records.get(name)?;
        objects.unit(name, work, &addresses(&records))
    }

    pub(crate) fn units(&self) -> Vec<Unit> {
        let (mut records, mut units) = (self.records.lock(), Vec::new());
        let addresses = addresses(&records);
        records.retain(|name, record| {
            let unit = record.objects.unit(name, &record.work, &addresses);
            let stays = unit.is_some()
                || !record.work.running.is_empty()
                || record.read_at.is_some_and(|at| at.elapsed() < GONE_TIME);
            units.extend(unit);
            stays
        });
        units
    }
}
