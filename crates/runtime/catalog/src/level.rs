//! The level of a federation: a number that only rises, and that every member's binary has to know.
//!
//! The level is in the data directory of each node, and a node that joins has to know it. So a
//! feature that the last release would misread waits for [`is_newest`].
//!
//! The newest level stays open until a version with it is released. More features may enter it, and
//! builds in between need not read each other's data. A released level never changes.

use crate::catalog::Catalog;
use crate::records::{Home, Key};

/// The level of federations that 0.4.0 or an earlier version has founded.
pub const FIRST: u32 = 1;
/// The level of the last release. Below it, a node only waits until the federation has it.
pub const FLOOR: u32 = 5;
/// The version of that release.
pub const FLOOR_VERSION: &str = "0.8.0";
/// The highest level that this binary knows, and the level of new federations.
pub const NEWEST: u32 = krake_model::member::NEWEST_LEVEL;
/// The meta group's key of the level. It is absent at the first one.
pub const KEY: &str = "level";
/// The code with which a node is refused that does not know the level.
pub const TOO_OLD: &str = "krake::too-old";

/// The record of the level.
pub fn key() -> Key<u32> {
    Key::new(Home::META, KEY)
}

/// The level in this node's replica.
pub fn of(catalog: &Catalog) -> u32 {
    catalog.read(&key()).map_or(FIRST, |(level, _)| level)
}

/// The one gate for everything that nodes of the last release would drop or misread.
pub fn is_newest(catalog: &Catalog) -> bool {
    of(catalog) >= NEWEST
}
