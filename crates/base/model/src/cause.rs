//! Why a copy is not ready, and its warnings, as values that decisions can use.

use serde::{Deserialize, Serialize};

use crate::legacy;

/// The kind of trouble that the message of a copy describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The image of a container cannot be pulled.
    Image,
    /// A container has failed, or cannot start for another reason.
    Container,
    /// The site's node has announced a restart. Only the owner sets this.
    NodeRestarting,
    /// The operator's limit leaves too little for a new revision. The site applies it when it can.
    Limit,
    /// An administrator has suspended the namespace.
    Suspended,
    /// Anything else, including the causes that only later versions know.
    #[default]
    #[serde(other)]
    Other,
}

impl Cause {
    /// Whether a container has failed or cannot start.
    pub fn is_of_container(self) -> bool {
        matches!(self, Self::Image | Self::Container)
    }
}

/// A problem of a copy that is independent of its readiness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// The kind of problem.
    pub kind: WarningKind,
    /// The problem, for people.
    pub message: String,
    /// All objects that it is about, as `KIND/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
}

/// The kind of a [`Warning`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarningKind {
    /// The copy lacks a Role or a binding, because its site refuses it.
    RoleRefused,
    /// The newest run of a CronJob fails.
    JobsFailing,
    /// Its machines count as ready when they are powered on.
    NotChecked,
    /// A kind that only later versions know.
    #[serde(other)]
    Other,
}

impl Warning {
    /// A warning with the fixed beginning of its message.
    pub fn new(kind: WarningKind, detail: &str) -> Self {
        let known = legacy::WARNINGS.iter().find(|(own, _)| *own == kind);
        let message = format!("{}{detail}", known.map_or("", |(_, prefix)| prefix));
        Self {
            kind,
            message,
            objects: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_older_sites_become_causes() {
        for (why, cause) in [
            ("container `web`: ErrImagePull: not found", Cause::Image),
            ("container `web`: ImagePullBackOff", Cause::Image),
            ("container `web`: exit code 3 (Error)", Cause::Container),
            ("0 of 1 pods are ready", Cause::Other),
            ("ErrImagePull", Cause::Other),
        ] {
            let message = format!("Deployment/web: {why}");
            assert_eq!(legacy::read(&message), Some(cause), "{message}");
        }
    }

    #[test]
    fn a_warning_of_a_later_version_is_read_as_other() {
        let read: Warning = serde_json::from_str(r#"{"kind":"Hot","message":"m"}"#).unwrap();
        assert_eq!(read.kind, WarningKind::Other);
    }

    #[test]
    fn a_cause_of_a_later_version_is_read_as_other() {
        let read = |text| serde_json::from_str::<Cause>(text).unwrap();
        assert_eq!(read(r#""Image""#), Cause::Image);
        assert_eq!(read(r#""Container""#), Cause::Container);
        assert_eq!(read(r#""VolumeCopy""#), Cause::Other);
    }
}
