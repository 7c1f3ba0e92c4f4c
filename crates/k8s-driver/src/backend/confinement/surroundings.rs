//! Reads from the cluster what the allowance of a namespace depends on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code, Tenancy};
use krake_model::Viewed as _;
use krake_model::keys::OFFER_TO;
use krake_workload::{list, offers};
use kube::api::ListParams;
use serde_json::{Value, json};

use super::if_shown;
use crate::backend::Inner;
use crate::backend::mirrors::{SERVICE, SLICE, selector_of};
use crate::backend::projects::created_for;
use crate::egress::{Allowance, Common, Grant, Ranges, backends_of, resolvers};

/// How long the Services of the cluster's resolver and API are used before they are read again.
const SERVICES_AGE: Duration = Duration::from_secs(10);
/// The labels of the Services for DNS: the usual ones, and that of OpenShift.
const OF_DNS: [&str; 2] = [
    "k8s-app in (kube-dns,coredns)",
    "dns.operator.openshift.io/owning-dns",
];
const SERVICE_RANGE: (&str, &str) = ("networking.k8s.io/v1", "ServiceCIDR");

#[derive(Default)]
pub(super) struct Surroundings {
    ranges: Ranges,
    /// The Services for DNS, and the way to the API server.
    dns: Vec<Value>,
    api: Vec<Grant>,
    read_at: Option<Instant>,
    common: Option<Arc<Common>>,
    /// The Services that are offered to each namespace of the federation.
    offers: BTreeMap<String, Vec<Grant>>,
    is_current: bool,
}

impl Inner {
    /// The namespace of the site's gateway, if that is a pod.
    pub(in crate::backend) fn gateway_namespace(&self, tenancy: &Tenancy) -> Option<String> {
        let (own, _) = tenancy.gateway.first()?;
        let namespace = self.capacity().with_addresses(|pods, _| {
            let (key, _) = pods.iter().find(|(_, pod)| pod.addresses.contains(own))?;
            Some(key.split_once('/')?.0.to_owned())
        });
        // The address of a gateway that has stopped may go to a user's pod.
        namespace?.filter(|name| !self.used.lock().contains(name))
    }
}

impl Surroundings {
    /// Has the next allowance computed from the present state.
    pub(super) const fn forget_allowances(&mut self) {
        self.is_current = false;
    }

    pub(super) async fn allowance(
        &mut self,
        inner: &Inner,
        of: &str,
        place: &str,
    ) -> Result<Allowance, BackendError> {
        let common = match self.common.clone().filter(|_| self.is_current) {
            Some(common) => common,
            None => self.compute(inner).await?,
        };
        let offers = self.offers.get(of).map_or(&[][..], Vec::as_slice);
        Ok(Allowance::new(place, offers, common))
    }

    async fn read_services(&mut self, inner: &Inner) -> Result<(), BackendError> {
        let all = async |kind, place, params: ListParams| {
            if_shown(inner.values(kind, place, &params.match_any()).await)
        };
        let mut dns = Vec::new();
        for labels in OF_DNS {
            for service in all(SERVICE, None, ListParams::default().labels(labels)).await? {
                // A user can give such a label to any Service.
                let namespace = inner.read_namespace(service.view().namespace()).await;
                let is_of_user = if_shown(namespace)?.is_some_and(|it| created_for(&it).is_some());
                dns.extend((!is_of_user).then_some(service));
            }
        }
        let named = ListParams::default().fields("metadata.name=kubernetes");
        let api = all(SERVICE, Some("default"), named).await?.pop();
        let behind = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
        let slices = all(SLICE, Some("default"), behind).await?;
        if inner
            .cluster
            .known(SERVICE_RANGE.0, SERVICE_RANGE.1)
            .is_some()
        {
            let ranges = all(SERVICE_RANGE, None, ListParams::default()).await?;
            let ranges = ranges
                .iter()
                .flat_map(|range| list(&range["spec"], "cidrs"));
            self.ranges.services = (ranges.filter_map(|it| it.as_str()?.parse().ok())).collect();
        }
        (self.dns, self.api) = (dns, backends_of(&api.unwrap_or_default(), &slices));
        self.read_at = Some(Instant::now());
        Ok(())
    }

    async fn compute(&mut self, inner: &Inner) -> Result<Arc<Common>, BackendError> {
        if self.read_at.is_none_or(|at| at.elapsed() > SERVICES_AGE) {
            self.read_services(inner).await?;
        }
        let (tenancy, capacity) = (inner.confinement.tenancy(), inner.capacity());
        capacity.ask(None, |_| ()).await?;
        // Without the offers, a policy would cut calls that work.
        if inner.cache.is_listing(SERVICE.0, SERVICE.1) && self.common.is_none() {
            return Err(BackendError::new(
                Code::Busy,
                "the Services have not been read yet",
            ));
        }
        (self.ranges.pods, self.ranges.nodes) = capacity.node_networks();
        capacity.with_addresses(|pods, _| {
            self.ranges
                .see(pods.values().flat_map(|pod| pod.addresses.iter().copied()));
        });
        let gateway = inner.gateway_namespace(&tenancy);
        let services = [resolvers(&self.dns, &self.ranges.nodes), self.api.clone()].concat();
        let common = Common::new(
            (&self.ranges, services),
            (&tenancy, gateway.as_deref()),
            &inner.config.reachable,
        );
        let common = (self.common.take().filter(|known| **known == common))
            .unwrap_or_else(|| Arc::new(common));
        self.offers.clear();
        for (_, place, service) in inner.cache.containing(|kind| kind == SERVICE.1, OFFER_TO) {
            let grant = Grant::of_pods(&place, &service, json!(selector_of(&service)));
            for caller in offers::namespaces(&service).unwrap_or_default() {
                self.offers.entry(caller).or_default().extend(grant.clone());
            }
        }
        (inner.confinement.has_offers).store(!self.offers.is_empty(), Ordering::Relaxed);
        self.is_current = true;
        Ok(Arc::clone(self.common.insert(common)))
    }
}
