//! Joins Heat's stacks and Nova's servers into units.

use std::collections::BTreeMap;
use std::net::IpAddr;

use krake_driver::{BackendError, Code};
use krake_machines::{Instance, Mark, Progress, State, Unit};
use parking_lot::Mutex;
use serde_json::Value;

use crate::client::{Client, Service};
use crate::native::SERVER;
use crate::template::{NAME_KEY, PART_KEY, STACK_KEY, STACK_SUFFIX};
use crate::{errors, items, stacks, tags, text};

/// A server of a `HeatStack`, which only Heat can tell from other servers of the project.
#[derive(Debug, Clone)]
struct Member {
    part: String,
    resource: String,
    id: String,
}

#[derive(Debug, Default)]
pub(crate) struct Units {
    /// The members of stacks at rest by the stack's id, with the listing for which they were read.
    members: Mutex<BTreeMap<String, (Value, Vec<Member>)>>,
}

fn progress(stack: &Value) -> Progress {
    let reason = text(&stack["stack_status_reason"]);
    match text(&stack["stack_status"]).split_once('_') {
        Some(("DELETE", "FAILED")) => Progress::Failed(BackendError::new(
            Code::Busy,
            errors::failure(reason).message,
        )),
        Some(("CREATE" | "UPDATE" | "ROLLBACK", "FAILED")) => {
            Progress::Failed(errors::failure(reason))
        }
        // An operator's check adds nothing to what Nova says about the machines.
        Some((action, "COMPLETE" | "FAILED")) if action != "DELETE" => Progress::Done,
        _ => Progress::Working,
    }
}

fn state(server: &Value) -> State {
    match (
        text(&server["status"]),
        text(&server["OS-EXT-STS:task_state"]),
    ) {
        (
            _,
            "deleting" | "soft-deleting" | "powering-off" | "powering-on" | "resuming"
            | "unpausing" | "unshelving",
        ) => State::Changing,
        ("ACTIVE" | "MIGRATING" | "PASSWORD" | "VERIFY_RESIZE", _) => State::Running,
        ("SHUTOFF" | "SUSPENDED" | "PAUSED" | "SHELVED" | "SHELVED_OFFLOADED", _) => State::Stopped,
        ("ERROR", _) => State::Broken(
            server["fault"]["message"]
                .as_str()
                .unwrap_or("Nova reports an error")
                .trim()
                .to_owned(),
        ),
        _ => State::Changing,
    }
}

fn instance(server: &Value, name: &str, part: &str) -> Instance {
    let address = |kind: &str| {
        let all = server["addresses"]
            .as_object()
            .into_iter()
            .flatten()
            .flat_map(|(_, all)| items(all));
        let all = all.filter(|one| one["OS-EXT-IPS:type"] == kind);
        all.filter_map(|one| text(&one["addr"]).parse().ok())
            .min_by_key(IpAddr::is_ipv6)
    };
    let public_address = address("floating");
    Instance {
        name: name.to_owned(),
        part: part.to_owned(),
        id: text(&server["id"]).to_owned(),
        state: state(server),
        // A site has floating addresses because its node cannot reach the fixed ones.
        address: public_address.or_else(|| address("fixed")),
        public_address,
        created: server["created"].as_str().map(str::to_owned),
    }
}

fn add_instances(unit: &mut Unit, members: &[Member], servers: &[Value]) {
    let is_done = unit.progress == Progress::Done;
    for server in servers
        .iter()
        .filter(|server| server["metadata"][STACK_KEY] == unit.id)
    {
        let mut own = instance(
            server,
            text(&server["metadata"][NAME_KEY]),
            text(&server["metadata"][PART_KEY]),
        );
        if is_done && own.state == State::Running && own.address.is_none() {
            own.state = State::Broken("its network port was removed".to_owned());
        }
        unit.instances.push(own);
    }
    for member in members {
        match servers.iter().find(|server| server["id"] == member.id) {
            Some(server) => {
                unit.instances
                    .push(instance(server, text(&server["name"]), &member.part))
            }
            None if is_done => unit.instances.push(Instance {
                id: member.id.clone(),
                state: State::Broken(format!("its server `{}` was deleted", member.resource)),
                ..instance(&Value::Null, &member.resource, &member.part)
            }),
            None => {}
        }
    }
    unit.instances
        .sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
}

impl Units {
    async fn members(
        &self,
        client: &Client,
        unit: &Unit,
        stack: &Value,
    ) -> Result<Vec<Member>, BackendError> {
        let mark = unit.mark.as_deref().and_then(Mark::read);
        if !mark.is_some_and(|mark| mark.parts.iter().any(|part| part.replicas.is_none())) {
            return Ok(Vec::new());
        }
        if let Some((_, members)) = self
            .members
            .lock()
            .get(&unit.id)
            .filter(|(then, _)| then == stack)
        {
            return Ok(members.clone());
        }
        let mut members = Vec::new();
        for resource in stacks::resources(client, unit).await? {
            let Some(part) = text(&resource["resource_name"]).strip_suffix(STACK_SUFFIX) else {
                continue;
            };
            let nested = stacks::nested(client, &resource).await?;
            let servers = nested.iter().filter(|one| one["resource_type"] == SERVER);
            members.extend(servers.map(|one| Member {
                part: part.to_owned(),
                resource: text(&one["resource_name"]).to_owned(),
                id: text(&one["physical_resource_id"]).to_owned(),
            }));
        }
        if unit.progress != Progress::Working {
            self.members
                .lock()
                .insert(unit.id.clone(), (stack.clone(), members.clone()));
        }
        Ok(members)
    }

    /// Forgets the members of all other stacks.
    pub(crate) fn retain(&self, stacks: &[Value]) {
        self.members
            .lock()
            .retain(|id, _| stacks.iter().any(|stack| stack["id"] == *id));
    }

    /// Servers are read after their stacks, so a stack that is complete never lacks a new machine.
    pub(crate) async fn of(
        &self,
        client: &Client,
        stacks: &[Value],
    ) -> Result<Vec<Unit>, BackendError> {
        if stacks.is_empty() {
            return Ok(Vec::new());
        }
        let servers = client
            .list(Service::Nova, "servers/detail", "servers")
            .await?;
        if servers.iter().any(|server| !server["metadata"].is_object()) {
            return Err(BackendError::new(
                Code::Unreachable,
                "Nova cannot list all machines: one of its cells is down",
            ));
        }
        let mut units = Vec::new();
        for stack in stacks {
            let mut unit = Unit {
                name: text(&stack["stack_name"]).to_owned(),
                id: text(&stack["id"]).to_owned(),
                mark: tags::decode(&stack["tags"]),
                progress: progress(stack),
                instances: Vec::new(),
            };
            let members = self.members(client, &unit, stack).await?;
            add_instances(&mut unit, &members, &servers);
            // Heat retries a machine for a long time, and another site may have room now.
            let no_room = unit.instances.iter().find_map(|one| match &one.state {
                State::Broken(why) if errors::cause(why) == Some(Code::NoCapacity) => {
                    Some(errors::failure(why))
                }
                _ => None,
            });
            if let Some(error) = no_room.filter(|_| stack["stack_status"] == "CREATE_IN_PROGRESS") {
                unit.progress = Progress::Failed(error);
            }
            units.push(unit);
        }
        Ok(units)
    }
}
