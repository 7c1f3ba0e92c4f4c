//! [`OpenStack`]: one project as a platform for machines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ipnet::IpNet;
use krake_driver::{BackendError, Code};
use krake_machines::{Instance, Machine, Mark, Order, Platform, Room, Shape, Unit};
use krake_model::Resources;
use reqwest::Method;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::client::{Client, Service};
use crate::groups::Groups;
use crate::offer::Offer;
use crate::template::Template;
use crate::units::Units;
use crate::{Settings, native, stacks, text};

/// How long the lists of flavours, images and networks are used.
const OFFER_TIME: Duration = Duration::from_secs(60);
/// The pauses between two lists. OpenStack has no notifications for tenants.
const BUSY_PAUSE: Duration = Duration::from_millis(500);
const REST_PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct OpenStack {
    client: Client,
    settings: Settings,
    units: Units,
    groups: Groups,
    offer: Mutex<Option<(Arc<Offer>, Instant)>>,
}

impl OpenStack {
    pub(crate) fn new(client: Client, settings: Settings, prefix: &str) -> Self {
        Self {
            client,
            settings,
            units: Units::default(),
            groups: Groups::new(prefix),
            offer: Mutex::default(),
        }
    }

    async fn offer(&self) -> Result<Arc<Offer>, BackendError> {
        let mut known = self.offer.lock().await;
        if let Some((offer, _)) = known.as_ref().filter(|(_, at)| at.elapsed() < OFFER_TIME) {
            return Ok(Arc::clone(offer));
        }
        let offer = Arc::new(Offer::read(&self.client, &self.settings).await?);
        *known = Some((Arc::clone(&offer), Instant::now()));
        Ok(offer)
    }

    async fn preview(
        &self,
        machine: &Machine,
        text: &str,
        parameters: &Map<String, Value>,
    ) -> Result<Value, BackendError> {
        let mut template = Template::default();
        template.nest(machine, text, parameters)?;
        let mut body = template.body();
        body["stack_name"] = "krake-preview".into();
        let preview = self
            .client
            .call(Service::Heat, Method::POST, "stacks/preview", Some(&body))
            .await;
        let preview = preview.map_err(|error| {
            BackendError::new(
                error.code,
                format!("{}: {}", machine.title(), error.message),
            )
        })?;
        let resources = Some(preview["stack"]["resources"].clone()).filter(Value::is_array);
        resources
            .ok_or_else(|| BackendError::new(Code::Unreachable, "Heat answers with no preview"))
    }

    async fn act(&self, instance: &Instance, action: Value) -> Result<Value, BackendError> {
        let path = format!("servers/{}/action", instance.id);
        self.client
            .call(Service::Nova, Method::POST, &path, Some(&action))
            .await
    }
}

#[async_trait]
impl Platform for OpenStack {
    fn kind(&self) -> &'static str {
        "openstack"
    }

    fn has_console(&self) -> bool {
        true
    }

    fn has_groups(&self) -> bool {
        true
    }

    fn allowed_sources(&self) -> &[IpNet] {
        &self.settings.allowed_sources
    }

    async fn tidy(&self, namespaces: &BTreeSet<String>) -> Result<(), BackendError> {
        self.groups.tidy(&self.client, namespaces).await
    }

    async fn identity(&self) -> Result<String, BackendError> {
        self.client.project().await
    }

    async fn room(&self) -> Result<Room, BackendError> {
        let limits = self
            .client
            .call(Service::Nova, Method::GET, "limits", None)
            .await?;
        let limits = Some(&limits["limits"]["absolute"]).filter(|limits| limits.is_object());
        let limits = limits
            .ok_or_else(|| BackendError::new(Code::Unreachable, "Nova answers with no limits"))?;
        let offer = self.offer().await?;
        let quota = offer.quota_of_all(&self.client).await;
        Ok(Room {
            takes_stacks: !self.settings.heat_stack_namespaces.is_empty(),
            ..offer.room(limits, quota)
        })
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Unit>, BackendError> {
        let mut stacks = self.client.list(Service::Heat, "stacks", "stacks").await?;
        stacks.retain(|stack| text(&stack["stack_name"]).starts_with(prefix));
        self.units.retain(&stacks);
        self.units.of(&self.client, &stacks).await
    }

    async fn read(&self, name: &str) -> Result<Option<Unit>, BackendError> {
        let stack = stacks::find(&self.client, name).await?;
        Ok(self.units.of(&self.client, stack.as_slice()).await?.pop())
    }

    async fn changed(&self, is_busy: bool) {
        tokio::time::sleep(if is_busy { BUSY_PAUSE } else { REST_PAUSE }).await;
    }

    async fn check(
        &self,
        namespace: &str,
        machines: &[Machine],
    ) -> Result<Resources, BackendError> {
        let (offer, mut all) = (self.offer().await?, Resources::ZERO);
        let mut quota = offer.quota(&self.client).await;
        for machine in machines {
            all = all.saturating_add(&match &machine.shape {
                Shape::Machine { image, .. } => {
                    let mut size = Resources::ZERO;
                    for _ in 0..machine.replicas {
                        let flavor = offer.choose(machine, image, &mut quota)?.flavor;
                        size = size.saturating_add(&Resources { cpu_millis: flavor.cpu * 1000, memory_bytes: flavor.memory, pods: 1 });
                    }
                    size
                }
                Shape::Stack { .. } if !self.settings.heat_stack_namespaces.iter().any(|one| one == namespace) => {
                    let why = format!("{}: this site admits none from namespace `{namespace}`; its operator can add that to `heat_stack_namespaces`", machine.title());
                    return Err(BackendError::new(Code::Forbidden, why));
                }
                Shape::Stack { template, parameters } => native::size(machine, &self.preview(machine, template, parameters).await?, &offer.flavors)?,
            });
        }
        Ok(all)
    }

    async fn build(&self, unit: Option<&Unit>, order: &Order<'_>) -> Result<(), BackendError> {
        let mut parts = Mark::read(order.mark)
            .into_iter()
            .flat_map(|mark| mark.parts);
        let group = match parts.any(|part| part.sources.is_some()) {
            true => Some(self.groups.provide(&self.client, order.namespace).await?),
            false => None,
        };
        stacks::build(
            &self.client,
            unit,
            (order, group.as_deref()),
            &*self.offer().await?,
        )
        .await
    }

    async fn set_mark(&self, unit: &Unit, mark: &str) -> Result<(), BackendError> {
        stacks::set_mark(&self.client, unit, mark).await
    }

    async fn power(&self, instance: &Instance, is_on: bool) -> Result<(), BackendError> {
        let path = format!("servers/{}", instance.id);
        let server = self
            .client
            .if_exists(Service::Nova, Method::GET, &path)
            .await?
            .unwrap_or_default();
        let action = match (is_on, text(&server["server"]["status"])) {
            (false, "ACTIVE") => "os-stop",
            (true, "SHUTOFF") => "os-start",
            (true, "SUSPENDED") => "resume",
            (true, "PAUSED") => "unpause",
            (true, "SHELVED" | "SHELVED_OFFLOADED") => "unshelve",
            _ => return Ok(()),
        };
        self.act(instance, json!({action: null})).await.map(drop)
    }

    async fn remove(&self, unit: &Unit) -> Result<(), BackendError> {
        stacks::remove(&self.client, unit).await
    }

    async fn console(
        &self,
        instance: &Instance,
        lines: Option<u32>,
    ) -> Result<String, BackendError> {
        let answer = self
            .act(instance, json!({"os-getConsoleOutput": {"length": lines}}))
            .await?;
        Ok(text(&answer["output"]).to_owned())
    }

    async fn problems(&self) -> Vec<String> {
        self.offer()
            .await
            .map_or_else(|error| vec![error.message], |offer| offer.problems.clone())
    }
}
