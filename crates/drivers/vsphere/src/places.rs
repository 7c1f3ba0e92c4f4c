//! The objects that the settings name, and the capacity of their hosts.

use std::collections::BTreeMap;

use krake_driver::Code;
use krake_model::Resources;

use crate::Settings;
use crate::collector::{along, from, wanted};
use crate::soap::{Client, Fault, Result, required};
use crate::xml::{Element, Reference, leaf, node};

/// The custom field of folders that holds the mark.
const FIELD: &str = "krake.mark";

/// An object whose absence does not prevent a list, or the error that reports its absence.
pub(crate) type Found<T> = std::result::Result<T, Fault>;

#[derive(Debug)]
pub(crate) struct Places {
    pub(crate) folder: Reference,
    pub(crate) pool: Reference,
    /// The key of the custom field.
    pub(crate) field: String,
    pub(crate) datastore: Found<Reference>,
    pub(crate) network: Found<Option<Reference>>,
    pub(crate) templates: BTreeMap<String, Found<Reference>>,
    pub(crate) total: Resources,
    pub(crate) largest: Resources,
}

async fn find(client: &Client, key: &str, path: &str, kinds: &[&str]) -> Result<Found<Reference>> {
    let (index, argument) = (
        client.manager("searchIndex").await?,
        leaf("inventoryPath", path.trim_matches('/')),
    );
    let found = client
        .call("FindByInventoryPath", &index, vec![argument])
        .await?
        .reference("returnval");
    Ok(found
        .filter(|found| kinds.contains(&found.kind.as_str()))
        .ok_or_else(|| {
            let text = format!(
                "{key}: the vCenter has no {} at {path}, or the account may not see it",
                kinds.join(" or ")
            );
            Fault::new(Code::Unsupported, text)
        }))
}

async fn defined_field(client: &Client, manager: &Reference) -> Result<Option<String>> {
    let defined = client.get(manager, &["field"]).await?;
    let mut fields = defined.all("field").flat_map(|all| &all.children);
    let field = fields.find(|field| field.text_of("name") == FIELD);
    Ok(field.map(|field| field.text_of("key").to_owned()))
}

async fn field(client: &Client) -> Result<String> {
    let manager = client.manager("customFieldsManager").await?;
    if let Some(key) = defined_field(client, &manager).await? {
        return Ok(key);
    }
    let arguments = vec![leaf("name", FIELD), leaf("moType", "Folder")];
    let added = match client.call("AddCustomFieldDef", &manager, arguments).await {
        // Another call, or another site, was faster.
        Err(fault) if fault.kind == "DuplicateName" => {
            return defined_field(client, &manager).await?.ok_or(fault);
        }
        added => added?,
    };
    Ok(added
        .all("returnval")
        .map(|field| field.text_of("key"))
        .collect())
}

/// What the site offers in all, and its largest machine.
async fn capacity(
    client: &Client,
    settings: &Settings,
    pool: &Reference,
) -> Result<(Resources, Resources)> {
    const LIMIT: &str = "config.memoryAllocation.limit";
    let hosts = along(
        "ResourcePool",
        "owner",
        vec![along("ComputeResource", "host", vec![])],
    );
    let spec = vec![
        wanted("ResourcePool", &[LIMIT]),
        wanted("HostSystem", &["summary.hardware"]),
        from(pool, vec![hosts]),
    ];
    let objects = client.retrieve(spec).await?;
    let of_hosts = |name| {
        let hosts = objects
            .iter()
            .filter_map(|host| host.properties.child("summary.hardware"));
        hosts.filter_map(move |hardware| hardware.number(name))
    };
    // A pool without a limit has -1, which is no number here.
    let limit = objects
        .iter()
        .find_map(|pool| pool.properties.number(LIMIT))
        .map_or(u64::MAX, |mib| mib << 20);
    let cpu = settings
        .cpu
        .map_or_else(|| of_hosts("numCpuThreads").sum(), u64::from);
    let memory_bytes = settings
        .memory_bytes()
        .unwrap_or_else(|| limit.min(of_hosts("memorySize").sum()));
    let largest = |name, total: u64| of_hosts(name).max().map_or(total, |most| most.min(total));
    Ok((
        Resources {
            cpu_millis: cpu * 1000,
            memory_bytes,
            pods: cpu,
        },
        Resources {
            cpu_millis: largest("numCpuThreads", cpu) * 1000,
            memory_bytes: largest("memorySize", memory_bytes),
            pods: 1,
        },
    ))
}

impl Places {
    pub(crate) async fn find(client: &Client, settings: &Settings) -> Result<Self> {
        let folder = find(client, "folder", &settings.folder, &["Folder"]).await??;
        let pool = find(
            client,
            "resource_pool",
            &settings.resource_pool,
            &["ResourcePool"],
        )
        .await??;
        let mut templates = BTreeMap::new();
        for (name, path) in &settings.images {
            templates.insert(
                name.clone(),
                find(client, &format!("images.{name}"), path, &["VirtualMachine"]).await?,
            );
        }
        let network = match &settings.network {
            Some(path) => find(
                client,
                "network",
                path,
                &["Network", "DistributedVirtualPortgroup"],
            )
            .await?
            .map(Some),
            None => Ok(None),
        };
        let (total, largest) = capacity(client, settings, &pool).await?;
        Ok(Self {
            field: field(client).await?,
            datastore: find(client, "datastore", &settings.datastore, &["Datastore"]).await?,
            folder,
            pool,
            network,
            templates,
            total,
            largest,
        })
    }

    pub(crate) fn template(&self, image: &str) -> Found<Reference> {
        self.templates.get(image).cloned().unwrap_or_else(|| {
            Err(Fault::new(
                Code::Unsupported,
                format!(
                    "the site has no image {image}: its operator can add a template to `images`"
                ),
            ))
        })
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let faults = self
            .templates
            .values()
            .chain([&self.datastore])
            .filter_map(|found| found.as_ref().err());
        faults
            .chain(self.network.as_ref().err())
            .map(|fault| fault.error.message.clone())
            .collect()
    }
}

/// The backing of a network adapter that connects it to a port group.
pub(crate) async fn backing(client: &Client, network: &Reference) -> Result<Element> {
    const SWITCH: &str = "config.distributedVirtualSwitch";
    if network.kind == "Network" {
        let name = leaf(
            "deviceName",
            client.get(network, &["name"]).await?.text_of("name"),
        );
        return Ok(node("backing", [name, network.named("network")])
            .of_class("VirtualEthernetCardNetworkBackingInfo"));
    }
    let group = client.get(network, &["key", SWITCH]).await?;
    let switch = client.get(&required(&group, SWITCH)?, &["uuid"]).await?;
    let port = node(
        "port",
        [
            leaf("switchUuid", switch.text_of("uuid")),
            leaf("portgroupKey", group.text_of("key")),
        ],
    );
    Ok(node("backing", [port]).of_class("VirtualEthernetCardDistributedVirtualPortBackingInfo"))
}
