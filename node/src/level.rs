//! The level of a federation: a number that only rises, and that every member's program has to
//! know.
//!
//! Formats say what the members read now, and an operator can still go back to an older program.
//! The level rules that out: it is in the data directory of each node, and a node that joins has to
//! know it. So features that an older node would misread wait for the level.

use krake_model::GroupId;

use crate::catalog::Catalog;

/// The level of federations that 0.4.0 or an earlier version has founded.
pub const FIRST: u32 = 1;
/// The level of new federations. It allows gateways, pins, overlaps of applications, the history of
/// revisions, and the setting for exchanges.
pub const NEWEST: u32 = 2;
/// The meta group's key of the level. It is absent at the first one.
pub const KEY: &str = "level";
/// The code with which a node is refused that does not know the level.
pub const TOO_OLD: &str = "krake::too-old";
/// Why a feature is refused at the first level.
pub const NEEDED: &str =
    "needs level 2 of the federation: upgrade every node, then run `krakectl upgrade finish`";

/// The level in this node's replica.
pub fn of(catalog: &Catalog) -> u32 {
    catalog
        .read(GroupId::META, KEY)
        .map_or(FIRST, |(level, _)| level)
}
