//! The names that exports give to grid zones.

/// SMARD's columns in German and in English, with their zones.
const SMARD: [(&str, &str, &str); 16] = [
    ("Deutschland/Luxemburg", "Germany/Luxembourg", "DE"),
    (
        "Deutschland/Österreich/Luxemburg",
        "Germany/Austria/Luxembourg",
        "DE-AT-LU",
    ),
    ("Belgien", "Belgium", "BE"),
    ("Dänemark 1", "Denmark 1", "DK1"),
    ("Dänemark 2", "Denmark 2", "DK2"),
    ("Frankreich", "France", "FR"),
    ("Italien (Nord)", "Northern Italy", "IT-NO"),
    ("Niederlande", "Netherlands", "NL"),
    ("Norwegen 2", "Norway 2", "NO2"),
    ("Österreich", "Austria", "AT"),
    ("Polen", "Poland", "PL"),
    ("Schweden 4", "Sweden 4", "SE4"),
    ("Schweiz", "Switzerland", "CH"),
    ("Slowenien", "Slovenia", "SI"),
    ("Tschechien", "Czech Republic", "CZ"),
    ("Ungarn", "Hungary", "HU"),
];

/// Zones at Electricity Maps, with their bidding zones.
const BIDDING: [(&str, &str); 7] = [
    ("de", "de-lu"),
    ("it-no", "it-north"),
    ("it-cno", "it-centre-north"),
    ("it-cso", "it-centre-south"),
    ("it-so", "it-south"),
    ("it-sar", "it-sardinia"),
    ("it-sic", "it-sicily"),
];

/// The zone of one of SMARD's columns.
pub(super) fn at_smard(column: &str) -> Option<&'static str> {
    let name = column.split('[').next()?.trim().to_lowercase();
    let mut all = SMARD.iter();
    let found = all.find(|(german, english, _)| {
        [german, english]
            .map(|one| one.to_lowercase())
            .contains(&name)
    });
    Some(found?.2)
}

/// The zone of a column such as `Frankreich [€/MWh]`, `Day Ahead Auction (FR)` or `FR [EUR/MWh]`.
pub(super) fn in_name(column: &str) -> Option<String> {
    let is_zone = |part: &&str| match part.as_bytes() {
        b"CO2" => false,
        [b'A'..=b'Z', b'A'..=b'Z'] | [b'A'..=b'Z', b'A'..=b'Z', b'0'..=b'9' | b'-', ..] => {
            !part.contains([' ', '/'])
        }
        _ => false,
    };
    let mut parts = column.split(['(', ')', '[']).map(str::trim);
    let zone = at_smard(column).or_else(|| parts.find(is_zone))?;
    Some(zone.to_owned())
}

/// The zone in a text such as `BZN|FR`, as ENTSO-E writes it.
pub(super) fn bidding(text: &str) -> Option<&str> {
    let (kind, zone) = text.split_once('|')?;
    kind.eq_ignore_ascii_case("BZN").then_some(zone)
}

/// The other usual name of a zone in lower case: `dk-dk1` for `dk1`, and the reverse.
pub(super) fn alias(zone: &str) -> Option<String> {
    let mut pairs = BIDDING
        .iter()
        .flat_map(|(one, other)| [(one, other), (other, one)]);
    if let Some((_, other)) = pairs.find(|(one, _)| **one == zone) {
        return Some((*other).to_owned());
    }
    let (country, rest) = zone.split_at_checked(2)?;
    match rest.as_bytes() {
        [b'0'..=b'9'] => Some(format!("{country}-{zone}")),
        [b'-', _, _, b'0'..=b'9'] if rest[1..].starts_with(country) => Some(rest[1..].to_owned()),
        _ => None,
    }
}
