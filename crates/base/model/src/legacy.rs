//! The only code that derives a value from one of Krake's own sentences.
//!
//! Stored records have some reasons only as text, and the last release parses such texts. The
//! wording here therefore must not change. A new reason gets a typed field instead.

use crate::cause::WarningKind::{self, JobsFailing, NotChecked, RoleRefused};
use crate::cause::{Cause, Warning};
use crate::decision::Basis;

/// Precedes the name of a container that has failed or cannot start.
pub const CONTAINER_TROUBLE: &str = "container `";
/// The message for [`Cause::NodeRestarting`].
pub const RESTARTING: &str = "its node is restarting, and has up to 2 minutes to come back";
/// Begins the reason for [`Basis::Anchor`].
pub const ANCHORED: &str = "a move would leave behind";
/// Begins the reason of a decision that follows a pin.
pub const PINNED: &str = "it is pinned to";
/// The message of a move that its user or its policy no longer asks for.
pub const CALLED_OFF: &str = "the move was called off";
/// What a node reports about a cluster that it has not asked yet.
pub const NOT_ASKED: &str = "it has not been asked yet";
/// Begins the problem of a value that is far older than its source's interval.
pub const TOO_OLD: &str = "its newest value is too old";
/// Ends the refusal by a site that lacks a kind which other sites serve.
pub const SERVED_ELSEWHERE: &str = "; another site serves this kind";
/// Ends the refusal by a site that could never run all parallel pods of a Job at once.
pub const TOO_WIDE: &str = "; a Job has more parallel pods than would ever fit there";
/// Ends the reason against a site whose gateway is missing, or lacks an ingress controller.
pub const FOR_EXPOSE: &str = ", which spec.expose needs";
/// Begins the reason against a site that stayed busy or did not answer a request for capacity.
pub const GIVEN_UP: &str = "it could not be asked";
/// Follows the plain object because of which a site refuses a new copy.
pub const BLAME: &str = " is refused: ";
/// Ends a site's finding that begins with the name of an application which a restore has lost.
pub const FORGOTTEN: &str =
    "unknown to the federation, because it is newer than the restored backup";
/// Precedes the metric in a Job's saving, if higher values are better.
pub const MORE: &str = "more ";

/// The value that a text stands for, if it has the wording for one.
pub fn read<'a, T: FromText<'a>>(text: &'a str) -> Option<T> {
    T::from_text(text)
}

/// A value that [`read`] can find.
pub trait FromText<'a>: Sized {
    /// Implements [`read`].
    fn from_text(text: &'a str) -> Option<Self>;
}

impl FromText<'_> for Cause {
    fn from_text(text: &str) -> Option<Self> {
        Some(match text.split_once(CONTAINER_TROUBLE) {
            Some((_, why)) if why.contains("ErrImage") || why.contains("ImagePull") => Self::Image,
            Some(_) => Self::Container,
            None if text == RESTARTING => Self::NodeRestarting,
            None => Self::Other,
        })
    }
}

/// The beginning of the message of each warning that a stored status may have only as text.
pub(crate) const WARNINGS: [(WarningKind, &str); 3] = [
    (RoleRefused, "it runs without refused rights: "),
    (JobsFailing, "the newest run fails: "),
    (NotChecked, "not checked: "),
];

impl FromText<'_> for Warning {
    fn from_text(text: &str) -> Option<Self> {
        let mut known = WARNINGS.into_iter();
        known.find_map(|(kind, prefix)| Some(Self::new(kind, text.strip_prefix(prefix)?)))
    }
}

impl FromText<'_> for Basis {
    fn from_text(text: &str) -> Option<Self> {
        match text.contains(ANCHORED) {
            true => Some(Self::Anchor),
            false => (text.starts_with(PINNED) || text.contains(" stays")).then_some(Self::Stay),
        }
    }
}

/// A fact that a released format carries inside a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// A move with data was cancelled.
    Cancelled,
    /// A backend has not been asked since its node started.
    NotAsked,
    /// The value of a metric is too old.
    TooOld,
    /// Another site serves the refused kind, so the namespace moves there if it can.
    ServedElsewhere,
    /// A site could never run all parallel pods of a Job at once.
    TooWide,
    /// A site stayed busy, or did not answer.
    GivenUp,
    /// A site cannot publish what `spec.expose` names.
    NoGateway,
    /// A Job's saving is an increase of its metric.
    Gain,
}

impl FromText<'_> for Marker {
    fn from_text(text: &str) -> Option<Self> {
        match text {
            NOT_ASKED => Some(Self::NotAsked),
            CALLED_OFF => Some(Self::Cancelled),
            _ if text.starts_with(TOO_OLD) => Some(Self::TooOld),
            _ if text.ends_with(SERVED_ELSEWHERE) => Some(Self::ServedElsewhere),
            _ if text.ends_with(TOO_WIDE) => Some(Self::TooWide),
            _ if text.ends_with(FOR_EXPOSE) => Some(Self::NoGateway),
            _ if text.starts_with(GIVEN_UP) => Some(Self::GivenUp),
            _ if text.split_inclusive(' ').any(|word| word == MORE) => Some(Self::Gain),
            _ => None,
        }
    }
}

/// An entry of a Job's savings, without the measured values that follow in parentheses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saving<'a>(pub &'a str);

impl<'a> FromText<'a> for Saving<'a> {
    fn from_text(text: &'a str) -> Option<Self> {
        text.split(" (").next().map(Self)
    }
}

/// A site's refusal of a new copy because of one plain object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blame<'a> {
    /// The text that ends with the object's `Kind/name`.
    pub subject: &'a str,
    /// The site's reason.
    pub why: &'a str,
}

impl<'a> FromText<'a> for Blame<'a> {
    fn from_text(text: &'a str) -> Option<Self> {
        let (subject, why) = text.split_once(BLAME)?;
        Some(Self { subject, why })
    }
}

/// Whether a copy's message blames the object with this title. Sites name a failed hook only there.
pub fn blames(message: &str, title: &str) -> bool {
    message.contains(&format!("{title} "))
}

/// What is wrong with a field. The causes in a Kubernetes `Status` have no field for this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldProblem {
    /// A manifest names another namespace than its application.
    OtherNamespace,
    /// A manifest has a cluster-scoped kind.
    ClusterScoped,
    /// The field is missing.
    Required,
    /// The federation does not define the metric.
    UnknownMetric,
    /// Another problem with a metric.
    Metric,
}

impl FromText<'_> for FieldProblem {
    fn from_text(text: &str) -> Option<Self> {
        match text {
            _ if text.starts_with("unknown metric") => Some(Self::UnknownMetric),
            _ if text.contains("but the application is in") => Some(Self::OtherNamespace),
            _ if text.contains("belongs to a whole cluster") => Some(Self::ClusterScoped),
            _ if text.contains("is required") => Some(Self::Required),
            _ => text.contains("metric").then_some(Self::Metric),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warnings_of_older_sites_keep_their_text() {
        for (text, kind) in [
            (
                "it runs without refused rights: Role/a",
                WarningKind::RoleRefused,
            ),
            ("the newest run fails: CronJob/a", WarningKind::JobsFailing),
            ("not checked: no port", WarningKind::NotChecked),
        ] {
            let message = text.to_owned();
            assert_eq!(
                read(text),
                Some(Warning {
                    objects: Vec::new(),
                    kind,
                    message
                })
            );
        }
        assert_eq!(read::<Warning>("0 of 1 pods are ready"), None);
    }

    #[test]
    fn the_reasons_of_older_decisions_have_a_basis() {
        for (text, basis) in [
            (
                "oslo stays: a move would leave behind the claim a",
                Some(Basis::Anchor),
            ),
            ("oslo stays: no other site fits", Some(Basis::Stay)),
            ("it is pinned to oslo", Some(Basis::Stay)),
            ("oslo is still the best", None),
        ] {
            assert_eq!(read(text), basis, "{text}");
        }
    }
}
