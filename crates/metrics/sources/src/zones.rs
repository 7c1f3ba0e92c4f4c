//! The grid zones of Europe, under the names that providers give them.

/// The terms under which Energy-Charts gives the day-ahead price of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Price {
    /// CC BY 4.0, from Bundesnetzagentur | SMARD.de.
    Open,
    /// For private and internal use only.
    Restricted,
}

/// A zone of the European day-ahead market.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Zone {
    /// The name at Electricity Maps. It begins with the country.
    pub key: &'static str,
    /// The name of the bidding zone at Energy-Charts.
    pub bidding: &'static str,
    pub price: Price,
}

const fn open(key: &'static str, bidding: &'static str) -> Zone {
    let price = Price::Open;
    Zone {
        key,
        bidding,
        price,
    }
}

const fn restricted(key: &'static str, bidding: &'static str) -> Zone {
    let price = Price::Restricted;
    Zone {
        key,
        bidding,
        price,
    }
}

/// Great Britain is not in the European market, and has its prices in pounds.
pub(crate) const GREAT_BRITAIN: &str = "GB";

pub(crate) const ZONES: &[Zone] = &[
    open("AT", "AT"),
    open("BE", "BE"),
    restricted("BG", "BG"),
    open("CH", "CH"),
    open("CZ", "CZ"),
    open("DE", "DE-LU"),
    open("DK-DK1", "DK1"),
    open("DK-DK2", "DK2"),
    restricted("EE", "EE"),
    restricted("ES", "ES"),
    restricted("FI", "FI"),
    open("FR", "FR"),
    restricted("GR", "GR"),
    restricted("HR", "HR"),
    open("HU", "HU"),
    restricted("IT-CNO", "IT-Centre-North"),
    restricted("IT-CSO", "IT-Centre-South"),
    // The documentation lists it as open, but users report answers with the restricted terms.
    restricted("IT-NO", "IT-North"),
    restricted("IT-SAR", "IT-Sardinia"),
    restricted("IT-SIC", "IT-Sicily"),
    restricted("IT-SO", "IT-South"),
    // Electricity Maps counts Calabria as a part of the south.
    restricted("IT-SO", "IT-Calabria"),
    restricted("LT", "LT"),
    open("LU", "DE-LU"),
    restricted("LV", "LV"),
    restricted("ME", "ME"),
    open("NL", "NL"),
    restricted("NO-NO1", "NO1"),
    open("NO-NO2", "NO2"),
    restricted("NO-NO3", "NO3"),
    restricted("NO-NO4", "NO4"),
    restricted("NO-NO5", "NO5"),
    open("PL", "PL"),
    restricted("PT", "PT"),
    restricted("RO", "RO"),
    restricted("RS", "RS"),
    restricted("SE-SE1", "SE1"),
    restricted("SE-SE2", "SE2"),
    restricted("SE-SE3", "SE3"),
    open("SE-SE4", "SE4"),
    open("SI", "SI"),
    restricted("SK", "SK"),
];

impl Zone {
    /// The first zone that has one of its names, in upper or lower case.
    pub fn named(name: &str) -> Option<Self> {
        let has_name = |zone: &Self| {
            zone.key.eq_ignore_ascii_case(name) || zone.bidding.eq_ignore_ascii_case(name)
        };
        ZONES.iter().copied().find(has_name)
    }

    pub fn country(self) -> &'static str {
        self.key.split('-').next().unwrap_or_default()
    }
}

/// Whether a name has the form of Electricity Maps' zones, such as `IE` or `US-CAL-CISO`.
pub(crate) fn has_form(name: &str) -> bool {
    let mut parts = name.split('-');
    let country = parts.next().unwrap_or_default();
    let is_word = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric());
    country.len() == 2 && country.chars().all(|c| c.is_ascii_alphabetic()) && parts.all(is_word)
}

/// The zones that an unknown name may stand for.
fn similar(name: &str) -> Vec<&'static str> {
    let name = name.to_ascii_uppercase();
    if name == "UK" {
        return vec![GREAT_BRITAIN];
    }
    let is_near =
        |known: &&str| strsim::damerau_levenshtein(&known.to_ascii_uppercase(), &name) <= 1;
    let mut names = Vec::new();
    for zone in ZONES {
        // Every code of a country is one letter away from several others.
        let near = match name.len() {
            2 => (zone.country() == name).then_some(zone.bidding),
            _ => [zone.bidding, zone.key].into_iter().find(is_near),
        };
        names.extend(near.filter(|near| !names.contains(near)));
    }
    names
}

/// Why the name of a zone is probably a mistake. Outside Europe, only its form is checked.
pub fn doubt(name: &str) -> Option<String> {
    if Zone::named(name).is_some() {
        return None;
    }
    let advice = match &similar(name)[..] {
        [] if has_form(name) => return None,
        [] => "write one such as DE, NO1, GB or US-CAL-CISO".to_owned(),
        [one] => format!("did you mean `{one}`?"),
        several => format!("did you mean one of {}?", several.join(", ")),
    };
    Some(format!(
        "`{}` is not a known grid zone; {advice}",
        name.escape_debug()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_zone_gets_a_suggestion() {
        for (name, says) in [
            ("N05", "did you mean `NO5`?"),
            ("SE-ES3", "did you mean `SE-SE3`?"),
            ("uk", "did you mean `GB`?"),
            ("DK", "one of DK1, DK2?"),
            ("Bavaria", "write one such as"),
            ("é", "write one such as"),
        ] {
            let doubt = doubt(name).unwrap();
            assert!(doubt.contains(says), "{doubt}");
        }
        for name in [
            "no5",
            "NO-NO5",
            "DE-LU",
            "GB",
            "IE",
            "GB-NIR",
            "US-CAL-CISO",
        ] {
            assert_eq!(doubt(name), None);
        }
    }

    #[test]
    fn the_manual_lists_each_zone_with_the_terms_of_its_price() {
        let manual = include_str!("../../../../docs/operate/grid-data.md");
        for zone in ZONES {
            let start = match zone.price {
                Price::Open => "\n- **CC BY 4.0**",
                Price::Restricted => "\n- **Private and internal use only**",
            };
            let (_, rest) = manual.split_once(start).unwrap();
            let item = rest.split("\n- ").next().unwrap().split("\n\n").next();
            let is_listed = item.unwrap().contains(&format!("`{}`", zone.bidding));
            assert!(is_listed, "{zone:?}");
        }
    }
}
