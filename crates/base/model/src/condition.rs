//! The types and reasons of conditions, and the reasons of events.
//!
//! After a change, write `docs/reference/conditions.md` again:
//! `KRAKE_WRITE=1 cargo test -p krake-model reference`.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::ConditionType::*;
use crate::Viewed as _;
use crate::application::AppPhase;

/// Defines an enum that is sent as the name of its variant. Each row has the details and the
/// meaning that the reference page shows.
macro_rules! names {
    ($(#[$doc:meta])* $name:ident($($field:ty),*) {
        $($variant:ident($($detail:expr),*): $meaning:literal,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $(#[doc = $meaning] $variant,)*
            /// A name that only a later version knows. It is written back unchanged.
            #[serde(untagged)]
            Unknown(String),
        }

        impl $name {
            /// Every known name, with its details and its meaning.
            pub const ALL: &[(Self, $($field,)* &str)] =
                &[$((Self::$variant, $($detail,)* $meaning)),*];

            /// The name in the API.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                    Self::Unknown(name) => name,
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl PartialEq<$name> for Value {
            fn eq(&self, name: &$name) -> bool {
                self == name.as_str()
            }
        }
    };
}

names! {
    /// The type of a condition.
    ConditionType() {
        Ready(): "The newest spec is ready at all its sites.",
        Placed(): "The application has a site.",
        Synced(): "Its sites have applied the newest spec.",
        PolicyMet(): "Its constraints hold where it runs, and wherever it has volumes.",
        WishesMet(): "Its preferences about several sites are met.",
        Available(): "At least one of several copies serves.",
        VolumesKept(): "False if it has left its volumes at another backend.",
        StartedWithoutData():
            "A [loss of data](../volumes.md#after-a-start-without-its-data) is not confirmed yet.",
        DataMoved(): "Its last move with data has succeeded.",
        StandbyCurrent(): "Its standby is recent enough.",
        StartedFromStandby(): "It has started from its standby.",
        StartedFromKeptVolumes(): "It has started on kept volumes, which lack later writes.",
        JobsFailing(): "A CronJob fails at its present site. This lasts until a run succeeds.",
        Exposed(): "Gateways serve its public names.",
        Https(): "Its public names have certificates.",
        ServicesOffered(): "False if other sites cannot call one of its Services.",
        NeighboursReachable(): "It can reach the Services that it calls.",
        Stalled(): "A site refuses this plain object, or one of this Application. Flux counts that as failed.",
    }
}

impl ConditionType {
    /// The condition of this type in the status of an object.
    pub fn of<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        object.view().condition(self.as_str())
    }
}

names! {
    /// The reason of a condition. Its details are the conditions that have it, with their status.
    Reason(&[(ConditionType, bool)]) {
        Running(&[(Ready, true)]): "the newest spec is ready",
        Moving(&[(Ready, true)]): "it is ready, and moves to another site",
        Completed(&[(Ready, true)]): "it consists of Jobs, and all have completed",
        Pending(&[(Ready, false), (Placed, false)]): "its owner has not decided yet",
        Unplaceable(&[(Ready, false)]): "no site fits",
        Progressing(&[(Ready, false)]): "its objects are being applied, or are not ready yet",
        Degraded(&[(Ready, false)]): "it is applied, but not healthy",
        Failed(&[(Ready, false)]): "its site cannot run it",
        Lost(&[(Ready, false)]): "its site or cluster is silent",
        Deleting(&[(Ready, false)]): "its copies are being removed",
        NotApplied(&[(Ready, false), (Synced, false)]): "no site has the newest spec yet",
        RolledBack(&[(Ready, false), (Synced, false)]): "an earlier revision runs instead",
        RollingOut(&[(Ready, false)]): "a rollout at several sites is under way",
        Paused(&[(Ready, false)]): "a rollout at several sites is paused",
        NoWorkload(&[(Ready, false), (Placed, false)]):
            "no plain object has pods; a policy that a client has written then has no `Ready`",
        Placed(&[(Placed, true)]): "it has a site",
        NoSuitableSite(&[(Placed, false)]): "no site fits",
        WaitsForData(&[(Placed, false)]): "the site with its data has left the federation",
        SiteLost(&[(Placed, true), (Placed, false)]): "its site or cluster is silent",
        Applied(&[(Synced, true)]): "its sites have applied the newest spec",
        ConstraintsHold(&[(PolicyMet, true)]): "its constraints hold where it runs",
        ConstraintsBroken(&[(PolicyMet, false)]): "the message says why it stays",
        DataAtExcludedSite(&[(PolicyMet, false)]):
            "an [excluded site](data.md#data-at-excluded-sites) still has some of its volumes",
        WishesMet(&[(WishesMet, true)]):
            "all its [preferences](../placement.md#several-sites-and-preferences) are met",
        WishesBroken(&[(WishesMet, false)]): "the message names the unmet preferences",
        Available(&[(Available, true)]): "at least one of several copies serves",
        NoCopyReady(&[(Available, false)]): "no copy serves",
        NewVolumes(&[(VolumesKept, false), (StartedWithoutData, true)]):
            "it has started with empty volumes",
        DataLooksLost(&[(StartedWithoutData, true), (StandbyCurrent, false)]):
            "its [disk looks emptied](../databases.md#when-its-disk-comes-back-empty)",
        Copied(&[(DataMoved, true)]): "its volumes [have moved with it](../databases.md)",
        Copying(&[(DataMoved, false)]): "it is under way, or waits; see `status.transfer`",
        DowntimeTooLong(&[(DataMoved, false)]): "it would exceed `migration.maxDowntime`",
        CopyFailed(&[(DataMoved, false)]): "the move was given up",
        Refreshed(&[(StandbyCurrent, true)]): "its standby is being refreshed in time",
        NoStandby(&[(StandbyCurrent, false)]): "no site can hold a standby",
        FirstCopy(&[(StandbyCurrent, false)]): "the first refresh has not ended",
        RefreshFailed(&[(StandbyCurrent, false)]): "the standby is still young, but refreshes fail",
        Aging(&[(StandbyCurrent, false)]): "its age is more than halfway from `every` to `maxLoss`",
        TooOld(&[(StandbyCurrent, false)]): "its age exceeds `maxLoss`",
        StandbyUsed(&[(StartedFromStandby, true)]): "it has the data of `status.dataFrom`",
        OlderData(&[(StartedFromKeptVolumes, true)]): "it was moved with `--use-kept-volumes`",
        RunFailed(&[(JobsFailing, true)]):
            "the newest run of a [CronJob](../kubectl.md#cronjobs) fails",
        Published(&[(Exposed, true)]): "gateways serve all entries of `spec.expose`",
        NotPublished(&[(Exposed, false)]): "an entry lacks a name, a port or a gateway",
        Unproven(&[(Exposed, false)]): "a host name waits for its [proof](networking.md#proofs-of-host-names)",
        NoGateway(&[(Exposed, false)]): "a gateway that its clients need does not run",
        Certified(&[(Https, true)]):
            "each name that wants [HTTPS](../networking.md#https) has a certificate at some gateway",
        NoCertificate(&[(Https, false)]): "a name has no certificate",
        Withheld(&[(ServicesOffered, false)]):
            "a Service or a pod is [not offered](../networking.md#services-that-are-not-offered)",
        Reachable(&[(NeighboursReachable, true)]): "it reaches all Services in its manifests",
        Unreachable(&[(NeighboursReachable, false)]):
            "one is unreachable, or [lacks an offer](../networking.md#call-another-namespace)",
        CallExcluded(&[(NeighboursReachable, false)]):
            "gateways refuse a call [because of a constraint](networking.md#calls-and-constraints)",
        Refused(&[(Stalled, true), (Ready, false), (Synced, false)]): "its site refuses this version of a plain object",
        NoLiveCopy(&[(Ready, false), (Available, false)]): "no live site runs this plain object",
    }
}

impl From<AppPhase> for Reason {
    fn from(phase: AppPhase) -> Self {
        match phase {
            AppPhase::Pending => Self::Pending,
            AppPhase::Unplaceable => Self::Unplaceable,
            AppPhase::Progressing => Self::Progressing,
            AppPhase::Running => Self::Running,
            AppPhase::Moving => Self::Moving,
            AppPhase::Degraded => Self::Degraded,
            AppPhase::Lost => Self::Lost,
            AppPhase::Failed => Self::Failed,
            AppPhase::Deleting => Self::Deleting,
        }
    }
}

const NORMAL: &str = "Normal";
const WARNING: &str = "Warning";
const APP: &str = "Application";

names! {
    /// The reason of an event. Its details are the type of the event, and the objects that get it.
    EventReason(&str, &str) {
        Placed(NORMAL, APP): "it got a site",
        Moving(NORMAL, APP): "a move has begun",
        Copying(NORMAL, APP): "a move with data, or a start from a standby, has begun",
        Copied(NORMAL, APP): "a move with data is committed",
        FailedOver(NORMAL, APP): "it got another site, because its own is lost",
        Ready(NORMAL, APP): "its phase became `Running`",
        Deleting(NORMAL, APP): "its copies are being removed",
        RolloutStarted(NORMAL, APP): "the first of several sites gets a new revision",
        RolledOut(NORMAL, APP): "the revision has reached all sites",
        Retiring(NORMAL, APP): "one of several copies goes when the others are ready",
        JobWaiting(NORMAL, APP): "a [Job that may wait](../jobs.md) has a plan",
        JobStarted(NORMAL, APP): "a Job that may wait has started",
        JobStartedLate(WARNING, APP): "such a Job has started too late for its deadline",
        Preempted(WARNING, "plain Job"): "it has given way, and waits again",
        LeftOut(WARNING, "plain object"): "its site runs without this object of an optional kind",
        NoSuitableSite(WARNING, "Application, plain object"): "no site fits",
        Degraded(WARNING, APP): "it was ready, and is not now",
        Failed(WARNING, APP): "its site cannot run it",
        SiteLost(WARNING, APP): "its site or cluster is silent",
        ConstraintsBroken(WARNING, APP): "it stays at a site that violates its constraints",
        DataLooksLost(WARNING, APP): "its disk looks emptied",
        MoveCalledOff(WARNING, APP): "the new copy failed, or was not ready in time",
        RolledBack(WARNING, APP): "an earlier revision runs instead",
        CopyFailed(WARNING, APP): "a move with data was given up",
        TooOld(WARNING, APP): "its standby is older than `maxLoss`",
        OlderData(WARNING, APP): "it has started on kept volumes",
        StandbyUsed(WARNING, APP): "it has started from its standby",
        NewVolumes(WARNING, APP): "it has started with empty volumes",
        Refused(WARNING, "Application, plain object"): "a site refuses an object, such as a Role",
        JobsFailing(WARNING, "Application, CronJob"): "the newest run of a CronJob fails",
        HeldBack(WARNING, "the Application `objects`"):
            "a quota or size limit keeps changes from the sites",
        VolumeExpiring(WARNING, APP):
            "a site will soon delete its [kept volume](../volumes.md#kept-volumes)",
    }
}

impl EventReason {
    /// The type of the event: `Normal` or `Warning`.
    pub fn kind(&self) -> &'static str {
        let row = Self::ALL.iter().find(|(reason, ..)| reason == self);
        row.map_or(WARNING, |(_, kind, ..)| kind)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn known_and_unknown_names_are_written_as_they_were_read() {
        let later = Reason::Unknown("Hibernating".to_owned());
        for reason in Reason::ALL.iter().map(|row| &row.0).chain([&later]) {
            let name = json!(reason.as_str());
            assert_eq!(json!(reason), name);
            assert_eq!(Reason::deserialize(name).unwrap(), *reason);
        }
    }
}
