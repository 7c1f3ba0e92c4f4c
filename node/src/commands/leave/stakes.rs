//! What the leaving of a site does to its applications and its data, as its node foresees it.

use krake_answers::stakes::{lines, path};
use krake_kube_api::error::escaped;
use krake_model::stakes::{Emptying, Outcome, Stake, Stakes};

use super::body_of;

/// The most applications that are explained while the site waits.
const NAMED_MAX: usize = 20;

async fn read(
    http: &reqwest::Client,
    site: &str,
    how: Emptying,
    brief: bool,
) -> anyhow::Result<Vec<Stake>> {
    let url = format!("http://node{}", path(site, how, &[], brief));
    let answer = http.get(url).send().await?;
    Ok(serde_json::from_value::<Stakes>(body_of(answer).await?)?.stakes)
}

/// What the leaving of a site costs.
pub(super) struct Effect {
    pub(super) text: String,
    /// Whether it concerns data, so that the operator has to confirm it.
    pub(super) has_data: bool,
}

/// `None` if the leaving costs nothing.
pub(super) async fn effect(
    http: &reqwest::Client,
    site: &str,
    is_leaving: bool,
    force: bool,
) -> anyhow::Result<Option<Effect>> {
    let how = if force {
        Emptying::Force
    } else {
        Emptying::Leave
    };
    let stakes = read(http, site, how, false).await?;
    let lines = lines(stakes.iter().filter(|one| one.is_cost()), how);
    // Users control parts of the text.
    let text = itertools::join(lines.iter().map(|line| escaped(line)), "\n");
    let what = if is_leaving {
        format!("{site} is leaving already, and will no longer wait for its applications")
    } else {
        format!("this removes {site} from the federation permanently")
    };
    Ok((!lines.is_empty()).then(|| Effect {
        text: format!("{what}.\n{text}"),
        has_data: stakes.iter().any(|one| one.has_data),
    }))
}

/// Why applications are still at `site`, and what the operator can do. Empty if none is.
pub(super) async fn held_by(http: &reqwest::Client, site: &str) -> anyhow::Result<Vec<String>> {
    let is_stuck = |one: &Stake| matches!(one.outcome, Outcome::Blocked | Outcome::Stays);
    let is_only = |one: &Stake| one.outcome == Outcome::OnlyStandby;
    let mut held = read(http, site, Emptying::Leave, true).await?;
    held.retain(|one| one.outcome.is_awaited() || is_stuck(one) || is_only(one));
    let named = held.iter().take(NAMED_MAX);
    let mut lines =
        Vec::from_iter(named.map(|one| format!("  {}: {}", one.name, escaped(&one.detail))));
    if held.len() > NAMED_MAX {
        lines.push(format!("  and {} more", held.len() - NAMED_MAX));
    }
    if held.iter().any(is_only) {
        lines.push(format!(
            "the site waits until the users of these standbys have decided. Leaving by force can lose their data. krakectl site uncordon {site} cancels the leaving"
        ));
    } else if held.iter().any(is_stuck) {
        lines.push(format!(
            "the site waits until these can run elsewhere. Free capacity at another site, move, change or delete them, or let them keep running here outside the federation (krake-node leave --force). krakectl site uncordon {site} cancels the leaving"
        ));
    }
    Ok(lines)
}
