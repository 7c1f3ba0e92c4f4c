//! Keeps the records up to date by a long poll.
//!
//! An update only says which units to read again. So all records come from reads, which can be
//! ordered by time, and a late update cannot undo what a call has just read.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use krake_driver::{BackendError, Code};

use crate::collector::{Object, along, from};
use crate::mark::PIECE;
use crate::soap::{Fault, Result};
use crate::unit::{ADAPTERS, ADDRESS, CONNECTION, POWER};
use crate::vcenter::{VCenter, of_units, to_units};
use crate::xml::{Element, Reference, leaf, node};

const WAIT: Duration = Duration::from_secs(10);
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// When more units have changed, one read of all units is cheaper.
const SINGLE_READS_MAX: usize = 10;

/// The names of folders and pools, and the folders of machines and of the pieces of marks.
#[derive(Default)]
struct Index {
    names: BTreeMap<Reference, String>,
    parents: BTreeMap<Reference, Reference>,
}

impl Index {
    fn unit_of(&self, object: &Reference) -> Option<String> {
        self.names
            .get(self.parents.get(object).unwrap_or(object))
            .cloned()
    }

    /// Applies an `UpdateSet`, and returns the names of the units that it touches.
    fn update(&mut self, set: &Element) -> Vec<String> {
        let updates = set
            .all("filterSet")
            .flat_map(|filter| filter.all("objectSet"));
        let updates: Vec<_> = updates
            .filter_map(|one| {
                Some((
                    Object::read(one, "changeSet")?,
                    one.text_of("kind") == "leave",
                ))
            })
            .collect();
        let mut touched: Vec<String> = updates
            .iter()
            .filter_map(|(one, _)| self.unit_of(&one.reference))
            .collect();
        for (
            Object {
                reference,
                properties,
            },
            has_left,
        ) in &updates
        {
            if *has_left {
                self.names.remove(reference);
                self.parents.remove(reference);
            } else if reference.kind == "VirtualMachine"
                || properties.text_of("name").starts_with(PIECE)
            {
                self.parents.extend(
                    properties
                        .reference("parent")
                        .map(|parent| (reference.clone(), parent)),
                );
            } else {
                self.names.extend(
                    properties
                        .child("name")
                        .map(|name| (reference.clone(), name.text.clone())),
                );
            }
        }
        touched.extend(
            updates
                .iter()
                .filter_map(|(one, _)| self.unit_of(&one.reference)),
        );
        touched
    }
}

fn report(vcenter: &VCenter, health: std::result::Result<(), BackendError>) {
    vcenter.health.send_replace(Some(health));
    vcenter.changed.notify_one();
}

/// Watches until a call fails. `created` gets the objects to destroy then, each with its method.
async fn watch(
    vcenter: &VCenter,
    created: &mut Vec<(&str, Reference)>,
    has_worked: &mut bool,
) -> Result<Infallible> {
    let (client, places) = (&vcenter.client, vcenter.find_places().await?);
    let roots = vec![places.folder.named("obj"), places.pool.named("obj")];
    let view = client
        .create(
            "CreateListView",
            &client.manager("viewManager").await?,
            roots,
        )
        .await?;
    created.push(("DestroyView", view.clone()));
    let collector = client
        .create(
            "CreatePropertyCollector",
            &client.manager("propertyCollector").await?,
            vec![],
        )
        .await?;
    created.push(("DestroyPropertyCollector", collector.clone()));
    let mut spec = of_units(&[
        "name",
        "parent",
        POWER,
        CONNECTION,
        ADDRESS,
        ADAPTERS,
        "config.changeVersion",
    ]);
    spec.push(from(
        &view,
        vec![along("ListView", "view", to_units().into())],
    ));
    client
        .call(
            "CreateFilter",
            &collector,
            vec![node("spec", spec), leaf("partialUpdates", false)],
        )
        .await?;

    let (mut index, mut version, mut touched) = (Index::default(), String::new(), BTreeSet::new());
    loop {
        let arguments = vec![
            leaf("version", &version),
            node("options", [leaf("maxWaitSeconds", WAIT.as_secs())]),
        ];
        let answer = client
            .call_waiting(WAIT, "WaitForUpdatesEx", &collector, arguments)
            .await?;
        let now = vcenter.places().await?;
        if (&now.folder, &now.pool) != (&places.folder, &places.pool) {
            return Err(Fault::new(
                Code::Busy,
                "the site's folder or resource pool was replaced",
            ));
        }
        if let Some(set) = answer.child("returnval") {
            set.text_of("version").clone_into(&mut version);
            touched.extend(
                index
                    .update(set)
                    .into_iter()
                    .filter(|name| name.starts_with(&vcenter.prefix)),
            );
            if set.text_of("truncated") == "true" {
                continue;
            }
        }
        if !*has_worked || touched.len() > SINGLE_READS_MAX {
            vcenter.read_all().await?;
        } else {
            for name in &touched {
                vcenter.read(name).await?;
            }
        }
        touched.clear();
        *has_worked = true;
        report(vcenter, Ok(()));
    }
}

pub(crate) async fn follow(vcenter: Arc<VCenter>) {
    loop {
        let (mut created, mut has_worked) = (Vec::new(), false);
        let Err(fault) = watch(&vcenter, &mut created, &mut has_worked).await;
        // The collector ends with its session. That is no outage if a new one works.
        if !has_worked || fault.kind.is_empty() {
            report(&vcenter, Err(fault.error));
        }
        tokio::time::sleep(FAILED_PAUSE).await;
        for (method, object) in created.iter().rev() {
            // If this fails, the object ends with its session.
            let _ = vcenter.client.call(method, object, vec![]).await;
        }
    }
}
