//! What the leaving of a site does to the data that it has, as its operator has to confirm it.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use krake_workload::data::{Fate, fate_at};
use krake_workload::list;
use serde_json::Value;

use super::{NAMED_MAX, key_of};
use crate::api::transfers::Handovers;

/// What happens to the data of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Copied,
    Holds,
    StaysBehind,
    StartsEmpty,
    LosesStandby,
}

impl Outcome {
    const fn heading(self) -> &'static str {
        match self {
            Self::Copied => {
                "Volumes are copied to other sites, and their applications restart there"
            }
            Self::Holds => {
                "Applications whose volumes cannot be copied keep running, and the site waits for them unless you give --force"
            }
            Self::StaysBehind => {
                "Applications with data stay behind in this cluster, and wait until the site joins again or their users start them without this data"
            }
            Self::StartsEmpty => {
                "Applications whose spec allows it restart elsewhere with empty volumes"
            }
            Self::LosesStandby => {
                "Standbys at this site are given up. An application that runs gets a new one if another site fits"
            }
        }
    }
}

/// An application with data at the site.
#[derive(Debug)]
pub(super) struct Stake {
    outcome: Outcome,
    app: String,
    detail: Option<String>,
}

impl Stake {
    /// `handovers` is `None` if the site neither copies volumes nor waits for them.
    pub(super) fn of(app: &Value, site: &str, handovers: Option<&Handovers>) -> Option<Self> {
        let (name, status) = (key_of(app).to_string(), &app["status"]);
        let copied_to = status["transfer"]["to"]
            .as_str()
            .filter(|_| status["transfer"]["from"] == site);
        // During the last pass the site has no copy, but it still has the data.
        let fate = fate_at(app, site).or(copied_to.map(|_| Fate::Waits));
        let claims = list(status, "claims")
            .iter()
            .filter_map(Value::as_str)
            .join(", ");
        let handover = handovers.map(|all| match (copied_to, all.get(&name)) {
            (Some(to), _) => Ok(format!("to {to}, under way")),
            (None, Some(known)) => known.clone(),
            (None, None) => Err("its volumes are not known yet".to_owned()),
        });
        let (outcome, detail) = match (fate, handover) {
            (None, _) if status["standby"]["site"] == site => (Outcome::LosesStandby, None),
            (None, _) => return None,
            (_, Some(Ok(way))) => (Outcome::Copied, Some(format!("{claims} {way}"))),
            (Some(Fate::StartsEmpty), _) => (Outcome::StartsEmpty, None),
            (Some(Fate::Waits), Some(Err(why))) => (Outcome::Holds, Some(why)),
            (Some(Fate::Waits), None) => (Outcome::StaysBehind, None),
        };
        Some(Self {
            outcome,
            app: name,
            detail,
        })
    }

    /// Why its volumes keep the site from leaving.
    pub(super) fn obstacle(self) -> Option<String> {
        self.detail.filter(|_| self.outcome == Outcome::Holds)
    }
}

/// One paragraph for each outcome.
pub(super) fn text(stakes: &[Stake]) -> String {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for stake in stakes {
        groups.entry(stake.outcome).or_default().push(stake);
    }
    let mut lines = Vec::new();
    for (outcome, stakes) in groups {
        let named = stakes.iter().take(NAMED_MAX).map(|one| &one.app).join(", ");
        let more = match stakes.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(", and {more} more"),
        };
        lines.push(format!("{} ({named}{more})", outcome.heading()));
        lines.extend(
            stakes
                .iter()
                .filter_map(|one| Some(super::indented(&one.app, one.detail.as_ref()?))),
        );
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_operator_learns_which_volumes_go_where_and_what_force_leaves_behind() {
        let app = |name: &str, status: &Value| json!({"metadata": {"namespace": "a", "name": name}, "status": status});
        let here =
            json!({"copies": [{"site": "oslo", "role": "active"}], "claims": ["rows", "wal"]});
        let apps = [
            app("db", &here),
            app("raw", &here),
            app(
                "last",
                &json!({"transfer": {"from": "oslo", "to": "lund"}, "claims": ["log"]}),
            ),
            app("far", &json!({"standby": {"site": "oslo"}})),
            app("other", &json!({"standby": {"site": "lund"}})),
        ];
        let told = |handovers| {
            text(&Vec::from_iter(
                apps.iter()
                    .filter_map(|app| Stake::of(app, "oslo", handovers)),
            ))
        };
        let handovers = Handovers::from([
            ("a/db".to_owned(), Ok("to paris".to_owned())),
            ("a/raw".to_owned(), Err("it is pinned".to_owned())),
        ]);
        let listed = told(Some(&handovers));
        for part in [
            "restart there (a/db, a/last)\n  a/db: rows, wal to paris\n  a/last: log to lund, under way\n",
            "--force (a/raw)\n  a/raw: it is pinned\n",
            "site fits (a/far)",
        ] {
            assert!(listed.contains(part), "{listed}");
        }
        assert!(told(None).contains("without this data (a/db, a/raw, a/last)\nStandbys"));
    }
}
