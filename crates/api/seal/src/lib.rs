//! Sealed namespaces trust their *holders*, and nothing in the catalog. The reasons are in
//! `docs/internals/adr/0023-sealed-namespaces.md`.
//!
//! - [`signed`]: signatures with the keys of nodes, and with the recovery key
//! - [`seal`]: the record with the holders, the tokens and the wrapped keys
//! - [`keys`]: the keys of a namespace, which seal values and tag objects
//! - [`values`]: which values of an object are sealed
//! - [`whole`]: what a holder signs at each write
//! - [`custody`]: which holder has the newest data of an application
//! - [`recovery`]: what a holder that has lost its files, or a restored catalog, needs
//! - [`token`]: the texts that users keep
//! - [`mod@file`]: the files with recovery keys
//!
//! The same keys encrypt the Secrets of applications that must stay in a country:
//!
//! - [`keyring`]: which nodes have the key of an application
//! - [`encryption`]: its records with encrypted values

pub mod custody;
pub mod encryption;
pub mod file;
pub mod keyring;
pub mod keys;
pub mod recovery;
pub mod seal;
pub mod signed;
#[cfg(test)]
mod tests;
pub mod token;
pub mod values;
pub mod whole;
