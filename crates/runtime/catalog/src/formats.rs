//! Which formats the members read. A new format is used only when all of them read it, so that
//! nodes of two versions work together while operators upgrade one site after the other.
//!
//! Each node writes the formats that it reads into its Node object, as `spec.reads`. Nodes of
//! earlier versions have no such field, and read none of these formats.
//!
//! A member that has never started has no such field either. It counts as reading the formats of
//! the federation's [level](crate::level): its data directory got that level when it joined, and a
//! program that does not know the level refuses the directory.

use std::collections::BTreeSet;

use krake_model::NodeId;

use crate::kinds::views::Node;

/// Site reports that say what one machine of each backend has free.
pub const REPORT_4: &str = "report/4";
/// The question whether a site has room, without a reservation.
pub const ASK_ROOM: &str = "ask-room";
/// Applications with the field `spec.placement.home`.
pub const HOME: &str = "application/home";
/// Exchanges of applications between sites: the requests between owners and sites, and the prices
/// in site reports. Nodes that read only `exchange` know no swaps, and encode the requests without
/// them.
pub const EXCHANGE: &str = "exchange/2";
/// Applications with kinds that belong to a whole cluster. Each site's policy decides about them.
pub const CLUSTER_KINDS: &str = "application/cluster-kinds";
/// Applications with `spec.failover.mode: exclusive`, and their leases.
pub const EXCLUSIVE: &str = "application/exclusive";
/// Metrics as objects of the catalog, and site reports that say when and where each value was
/// measured.
pub const METRICS: &str = krake_model::kinds::FORMAT_METRICS;
/// Users, roles, quotas and audit records, and tunnels to the pods of a site.
pub const ACCESS: &str = krake_model::kinds::FORMAT_ACCESS;
/// Site reports with 64 given metrics beside the two that the node measures.
pub const MORE_METRICS: &str = "report/66-metrics";
/// Site reports that say how long a backend has been silent.
pub const REPORT_7: &str = "report/7";
/// Site reports with forecasts.
pub const REPORT_8: &str = "report/8";
/// Kept volumes, and the question which site has a claim. Nodes that read this know level 2.
pub const VOLUMES: &str = "volumes";
/// The history of energy, carbon and cost. Nodes that read this remove its old records.
pub const SAVINGS: &str = "savings";
/// Requests to delete a pod at its site.
pub const DELETE_PODS: &str = "pods/delete";
/// Applications that wait for the data of a site that has left, or have started without theirs.
pub const LOST_DATA: &str = "lost-data";
/// The formats that this version reads.
pub const READS: [&str; 15] = [
    DELETE_PODS,
    LOST_DATA,
    SAVINGS,
    VOLUMES,
    REPORT_4,
    ASK_ROOM,
    HOME,
    CLUSTER_KINDS,
    EXCLUSIVE,
    EXCHANGE,
    METRICS,
    ACCESS,
    MORE_METRICS,
    REPORT_7,
    REPORT_8,
];

/// The formats that every released program reads which knows a level, in addition to those of lower
/// levels. A released level never changes, so a new format needs a level that is still open.
const OF_LEVEL: [(u32, &[&str]); 2] = [
    (
        2,
        &[
            SAVINGS,
            VOLUMES,
            REPORT_4,
            ASK_ROOM,
            HOME,
            CLUSTER_KINDS,
            EXCLUSIVE,
            EXCHANGE,
            METRICS,
            ACCESS,
            MORE_METRICS,
            REPORT_7,
        ],
    ),
    (3, &[DELETE_PODS, LOST_DATA, REPORT_8]),
];

/// Gives a Node object that names no formats those of the federation's level.
pub fn assume(node: &mut Node, level: u32) {
    let known = OF_LEVEL.iter().filter(|(from, _)| *from <= level);
    let known = known.flat_map(|(_, formats)| formats.iter().copied());
    node.spec
        .reads
        .get_or_insert_with(|| known.map(str::to_owned).collect());
}

/// The nodes that read a format, by the Node objects in the catalog.
pub fn readers(format: &str, nodes: &[Node]) -> BTreeSet<NodeId> {
    let reads = |node: &&Node| node.spec.reads.iter().any(|all| all.contains(format));
    nodes
        .iter()
        .filter(reads)
        .filter_map(|node| node.spec.node)
        .collect()
}

/// The formats that all `members` read, by the Node objects in the catalog.
pub fn common(members: impl IntoIterator<Item = NodeId>, nodes: &[Node]) -> BTreeSet<String> {
    let reads = |member: NodeId| {
        let own = nodes.iter().find(|node| node.spec.node == Some(member));
        own.and_then(|node| node.spec.reads.clone())
            .unwrap_or_default()
    };
    let all = members.into_iter().map(reads);
    all.reduce(|all, one| &all & &one).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use krake_fixtures::node;
    use serde_json::{Value, json};

    use super::*;
    use crate::kinds::views;

    #[test]
    fn a_format_is_used_when_all_members_read_it() {
        let object =
            |number: u8, reads: Value| json!({"spec": {"node": node(number), "reads": reads}});
        // This is the Node object of a version that names no formats.
        let old = json!({"spec": {"site": "oslo", "node": node(3), "replica": 4, "addresses": []}});
        let nodes = [
            object(1, json!([REPORT_4, "report/5"])),
            object(2, json!([REPORT_4])),
            old,
        ]
        .map(|one| views::of(&one));
        let common = |members: &[u8]| common(members.iter().map(|member| node(*member)), &nodes);
        assert_eq!(common(&[1, 2]), [REPORT_4.to_owned()].into());
        assert_eq!(common(&[1, 2, 3]), [].into());
        // A member without a Node object.
        assert_eq!(common(&[1, 2, 4]), [].into());
        assert_eq!(common(&[]), [].into());
        assert_eq!(readers("report/5", &nodes), [node(1)].into());
    }

    #[test]
    fn a_member_that_has_not_started_reads_what_all_programs_of_the_level_read() {
        let assumed = |level: u32, mut spec: Value| {
            spec["node"] = json!(node(1));
            let mut object = views::of(&json!({"spec": spec}));
            assume(&mut object, level);
            common([node(1)], &[object])
        };
        assert_eq!(assumed(1, json!({})), [].into());
        let second = assumed(2, json!({}));
        assert!(second.contains(ACCESS) && second.contains(SAVINGS));
        assert!(!second.contains(LOST_DATA));
        let third = assumed(3, json!({}));
        assert!(third.is_superset(&second) && third.contains(LOST_DATA));
        assert!(third.iter().all(|format| READS.contains(&&**format)));
        // Levels 4 to 6 have added no format.
        assert_eq!(assumed(crate::level::NEWEST, json!({})).len(), READS.len());
        // A node that has started knows better.
        assert_eq!(assumed(3, json!({"reads": [HOME]})).len(), 1);
    }
}
