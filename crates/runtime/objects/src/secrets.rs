//! The encryption of Secrets.

mod recovery;

pub use self::recovery::recover;
