//! What `up --demo` says about its applications.

use serde_json::Value;

use super::up::LISTED_MAX;
use crate::Testnet;
use crate::state::{KubeKind, State};

/// Explains with the scores of all sites why the demo application runs where it runs.
pub(super) fn because(why: &Value) -> Vec<String> {
    let decision = &why["decision"];
    let Some(site) = decision["chosen"]["site"].as_str() else {
        return vec![
            "The app shop runs; the reason for its site cannot be read right now.".to_owned(),
        ];
    };
    let mut lines = vec![format!(
        "The app shop runs at {site}: {}",
        decision["reason"].as_str().unwrap_or_default()
    )];
    for candidate in decision["candidates"]
        .as_array()
        .into_iter()
        .flatten()
        .take(LISTED_MAX)
    {
        let name = candidate["target"]["site"].as_str().unwrap_or_default();
        let line = match candidate["score"].as_f64() {
            Some(score) => {
                let terms = candidate["terms"].as_array().into_iter().flatten();
                let terms = terms.filter_map(|term| {
                    Some(format!(
                        "{} {}",
                        term["metric"].as_str()?,
                        short_number(&term["raw"])?
                    ))
                });
                format!(
                    "  {name:<14} {score:.3}  {}",
                    terms.collect::<Vec<_>>().join(", ")
                )
            }
            None => {
                let reasons = candidate["rejections"].as_array().into_iter().flatten();
                let reasons = reasons.filter_map(|reason| reason["message"].as_str());
                format!(
                    "  {name:<14} out    {}",
                    reasons.collect::<Vec<_>>().join("; ")
                )
            }
        };
        lines.push(line);
    }
    lines
}

fn short_number(value: &Value) -> Option<String> {
    let number = value.as_f64()?;
    Some(if number.fract() == 0.0 {
        format!("{number:.0}")
    } else {
        format!("{number:.3}").trim_end_matches('0').to_owned()
    })
}

/// The commands that move the demo application with a volume, or why this testnet has none.
pub(super) async fn move_with_data(
    testnet: &Testnet,
    state: &State,
    krakectl: &str,
) -> Option<String> {
    if state.kube != KubeKind::Containers {
        let why =
            "Simulated pods have no data. A testnet with --kube containers also moves volumes.";
        return Some(why.to_owned());
    }
    let sites = state.names();
    let client = testnet.client(sites.first()?).ok()?;
    let path = "/apis/krake.dev/v1/namespaces/default/applications/diary";
    let app = client.get(path).await.ok()?;
    let from = app["status"]["copies"][0]["site"].as_str()?;
    let to = sites.iter().find(|site| **site != from)?;
    Some(format!(
        "\nThe app diary notes each start in its volume at {from}. To move it with its data:\n  \
         {krakectl} move diary --to {to} --copy-data --wait\n  \
         {krakectl} logs diary"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_reason_is_told_with_its_numbers() {
        let why = json!({"decision": {"chosen": {"site": "oslo"}, "reason": "it has the best score",
            "candidates": [
                {"target": {"site": "oslo"}, "score": 0.91, "terms": [{"metric": "carbon", "raw": 28.0}]},
                {"target": {"site": "bonn"}, "score": null, "rejections": [{"message": "it is lost"}]}]}});
        let lines = because(&why);
        assert_eq!(lines[0], "The app shop runs at oslo: it has the best score");
        assert!(lines[1].contains("0.910  carbon 28"), "{}", lines[1]);
        assert!(lines[2].contains("it is lost"), "{}", lines[2]);
    }
}
