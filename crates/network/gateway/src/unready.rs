//! Tells other gateways which pods of StatefulSets are not ready here.
//!
//! Their sites leave these pods out of DNS answers, as a cluster does. That changes too often for
//! the catalog, so the changes travel with the signs of life on each control link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use krake_traffic::routes::Routes;
use parking_lot::Mutex;

use crate::links::Peer;

/// The most changes in one message, which has 64 KiB. The others follow in the next ones.
const CHANGES_MAX: usize = 200;

type Pods = BTreeSet<String>;
/// Whether each of these pods is unready now.
pub(crate) type Changes = BTreeMap<String, bool>;

/// What another gateway has said on each of its control links. It ends with its link.
#[derive(Default)]
pub(crate) struct Unready(Mutex<Vec<Weak<Mutex<Pods>>>>);

impl Unready {
    pub(crate) fn of_new_link(&self) -> Arc<Mutex<Pods>> {
        let (heard, mut links) = (Arc::default(), self.0.lock());
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&heard));
        heard
    }

    fn pods(&self) -> Pods {
        let links = self.0.lock();
        let heard = links.iter().filter_map(Weak::upgrade);
        heard.flat_map(|heard| heard.lock().clone()).collect()
    }
}

pub(crate) fn apply(pods: &mut Pods, changes: &Changes) {
    for (pod, is_unready) in changes {
        match is_unready {
            true => pods.insert(pod.clone()),
            false => pods.remove(pod),
        };
    }
}

/// The next changes for a link on which `told` has been said.
pub(crate) fn news(told: &mut Pods, routes: &Routes) -> Changes {
    let Some(local) = &routes.local else {
        return Changes::new();
    };
    let changed = local.unready.symmetric_difference(told).take(CHANGES_MAX);
    let changes = changed.map(|pod| (pod.clone(), local.unready.contains(pod)));
    let changes: Changes = changes.collect();
    apply(told, &changes);
    changes
}

/// The unready pods at each gateway, this one included, for which this one has ports.
pub(crate) fn mirrored(routes: &Routes, peers: &[Arc<Peer>]) -> BTreeMap<String, Pods> {
    let has_port = |pod: &String| {
        let begin = format!("{pod}:");
        let next = routes.mirrored.range(begin.clone()..).next();
        next.is_some_and(|(key, _)| key.starts_with(&begin))
    };
    let own = (routes.local.iter()).map(|local| (routes.own.clone(), local.unready.clone()));
    let others = (peers.iter()).map(|peer| (peer.name.clone(), peer.unready.pods()));
    let mut all: BTreeMap<String, Pods> = own.chain(others).collect();
    all.retain(|_, pods| {
        pods.retain(has_port);
        !pods.is_empty()
    });
    all
}
