//! The security group that all machines of a closed namespace have. It has no rules: those of each
//! machine name it as a source.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_driver::BackendError;
use reqwest::Method;
use serde_json::json;
use tokio::sync::Mutex;

use crate::client::{Client, Service, with_query};
use crate::text;

const PATH: &str = "security-groups";
/// How long a group is kept for the stack that was to use it.
const GRACE: Duration = Duration::from_secs(30);

pub(crate) struct Groups {
    /// The beginning of their names.
    prefix: String,
    /// When the group of each namespace was last needed. `None` until Neutron has listed them.
    known: Mutex<Option<BTreeMap<String, Instant>>>,
}

impl Groups {
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            prefix: format!("{prefix}namespace-"),
            known: Mutex::default(),
        }
    }

    async fn ids(&self, client: &Client, namespace: &str) -> Result<Vec<String>, BackendError> {
        let path = with_query(PATH, &[("name", &format!("{}{namespace}", self.prefix))]);
        let found = client
            .list(Service::Neutron, &path, "security_groups")
            .await?;
        Ok(found
            .iter()
            .map(|group| text(&group["id"]).to_owned())
            .collect())
    }

    /// The id of a namespace's group, which is created if it is missing.
    pub(crate) async fn provide(
        &self,
        client: &Client,
        namespace: &str,
    ) -> Result<String, BackendError> {
        let mut known = self.known.lock().await;
        self.read(client, &mut known)
            .await?
            .insert(namespace.to_owned(), Instant::now());
        if let Some(id) = self.ids(client, namespace).await?.into_iter().min() {
            return Ok(id);
        }
        let body = json!({"security_group": {"name": format!("{}{namespace}", self.prefix)}});
        let created = client
            .call(Service::Neutron, Method::POST, PATH, Some(&body))
            .await?;
        Ok(text(&created["security_group"]["id"]).to_owned())
    }

    async fn read<'a>(
        &self,
        client: &Client,
        known: &'a mut Option<BTreeMap<String, Instant>>,
    ) -> Result<&'a mut BTreeMap<String, Instant>, BackendError> {
        if known.is_none() {
            let all = client
                .list(Service::Neutron, PATH, "security_groups")
                .await?;
            let own = all
                .iter()
                .filter_map(|it| text(&it["name"]).strip_prefix(&self.prefix));
            *known = Some(own.map(|name| (name.to_owned(), Instant::now())).collect());
        }
        Ok(known.get_or_insert_default())
    }

    /// Deletes the groups of other namespaces than `used`. Neutron refuses that while a port has one.
    pub(crate) async fn tidy(
        &self,
        client: &Client,
        used: &BTreeSet<String>,
    ) -> Result<(), BackendError> {
        let mut known = self.known.lock().await;
        let known = self.read(client, &mut known).await?;
        for (namespace, needed_at) in known.clone() {
            if !used.contains(&namespace) && needed_at.elapsed() > GRACE {
                for id in self.ids(client, &namespace).await? {
                    client
                        .if_exists(Service::Neutron, Method::DELETE, &format!("{PATH}/{id}"))
                        .await?;
                }
                known.remove(&namespace);
            }
        }
        Ok(())
    }
}
