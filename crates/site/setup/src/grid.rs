//! The questions about the site's grid zone, and the provider of its carbon intensity and price.

use anyhow::bail;
use krake_config::Config;
use krake_metric_sources::grid::{PROVIDERS, Provider};
use krake_metric_sources::zones;

use crate::arguments::SetupArguments;
use crate::dialogue::{Dialogue, Question, show};
use crate::machine::Machine;
use crate::site::Draft;

/// The answer that turns no provider on.
const NONE: &str = "none";

/// A zone is also a label for constraints and votes, so the operator may insist on any name.
pub(crate) fn ask_zone(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let is_typed = given.grid_zone.is_none() && dialogue.is_interactive();
    let mut doubted = String::new();
    let text = "Zone of the electricity grid, such as NO1";
    let question = Question::new(text, "--grid-zone", given.grid_zone.as_deref());
    dialogue.ask(&question.proposing(Some("")), |zone| {
        match zones::doubt(zone).filter(|_| !zone.is_empty() && zone != doubted) {
            Some(doubt) if is_typed => {
                zone.clone_into(&mut doubted);
                bail!("{doubt}\n  To keep it, type it again.");
            }
            Some(doubt) => show(&format!("warning: --grid-zone: {doubt}\n")),
            None => {}
        }
        draft.try_put("site.location.grid_zone", zone)
    })
}

/// Only the flag or a typed answer makes the node call the internet: `--yes` does not.
pub(crate) fn ask_provider(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    machine: &Machine,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let config = draft.config()?;
    let zone = &config.site.location.grid_zone;
    let offered = Provider::of_zone(zone);
    if given.grid_provider.is_none() {
        if !dialogue.is_interactive() || offered.is_empty() || config.grid.provider.is_some() {
            return Ok(());
        }
        show(&offer(&offered, zone));
    }
    let free = offered.iter().find(|one| one.token_header.is_none());
    let question = Question::new(
        "Provider, or none",
        "--grid-provider",
        given.grid_provider.as_deref(),
    );
    let question = question.proposing(Some(free.map_or(NONE, |free| free.name)));
    let provider = dialogue.ask(&question, |name| {
        if matches!(name, NONE | "no" | "n") {
            return Ok(None);
        }
        let provider = PROVIDERS.iter().find(|provider| provider.name == name);
        let mut changed = draft.clone();
        changed.put("grid.provider", name)?;
        if provider.is_some_and(|provider| provider.token_header.is_some()) {
            // The next question is for the real file.
            changed.put("grid.token_file", "token")?;
        }
        changed.config()?;
        Ok(provider)
    })?;
    let needs_token = provider.is_some_and(|provider| provider.token_header.is_some());
    if needs_token {
        let text = "File with your token, which the node can read";
        let question = Question::new(text, "--grid-token-file", given.grid_token_file.as_deref());
        let file = dialogue.ask(&question, |file| machine.readable(file))?;
        draft.put("grid.token_file", file)?;
    } else if given.grid_token_file.is_some() {
        bail!("--grid-token-file: this provider takes no token: leave the flag out");
    }
    provider.map_or(Ok(()), |provider| draft.put("grid.provider", provider.name))
}

fn offer(providers: &[&Provider], zone: &str) -> String {
    let lines = providers.iter().map(|provider| {
        let token = provider.token_header.map_or("", |_| ", with a token");
        format!(
            "  {}: {} from {}{token}\n    {}\n",
            provider.name,
            provider.metrics(zone).join(" and "),
            provider.url,
            provider.credit(zone)
        )
    });
    let lines: String = lines.collect();
    format!("The node can get the data of {zone} from the internet, with forecasts:\n{lines}")
}

/// The warning for a site that runs applications, but lacks carbon or price.
pub(crate) fn lack(config: &Config) -> Option<String> {
    let given = config.metric_names();
    let mut lacking = vec!["carbon", "price"];
    lacking.retain(|metric| !given.contains(metric));
    (!lacking.is_empty() && !config.backends.is_empty()).then(|| {
        let cure = match config.grid.provider {
            Some(_) => "give a value under [metrics]",
            None => "set grid.provider, or give values under [metrics]",
        };
        format!(
            "this site has no {}, so placement prefers sites that have values: {cure}",
            lacking.join(" and no ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offer_names_the_address_and_the_terms_of_each_provider() {
        let text = offer(&Provider::of_zone("NO1"), "NO1");
        for says in [
            "energy-charts: carbon and price from https://api.energy-charts.info\n",
            "private and internal use only",
            "https://api.electricitymaps.com, with a token",
        ] {
            assert!(text.contains(says), "{text}");
        }
    }

    #[test]
    fn a_site_with_a_backend_is_told_what_it_lacks() {
        let lack = |keys: &str| {
            let text = format!("site = {{name = 'a', location.grid_zone = 'GB'}}\n{keys}");
            lack(&Config::of(text.parse().unwrap()).unwrap()).unwrap_or_default()
        };
        assert_eq!(lack(""), "");
        assert!(lack("backends = [{}]").contains("has no carbon and no price,"));
        assert!(lack("backends = [{}]\ngrid.provider = 'neso'").contains("has no price,"));
    }
}
