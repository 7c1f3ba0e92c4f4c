//! Plain objects: the checks of their writes, and the composer that hands them to their
//! Application.

pub(crate) mod admission;
pub(crate) mod composer;
pub(crate) mod ingresses;
mod limits;
pub(crate) mod releases;
mod sealed;
pub(crate) mod stored;
