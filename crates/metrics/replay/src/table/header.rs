//! Finds out what the columns of a table have.

use anyhow::{Context as _, bail};
use csv::StringRecord;
use krake_model::metric::default_definitions;

use super::{Hints, zones};

/// Names of the column with the time.
const TIME: &[&str] = &["hour", "time", "datetime", "timestamp"];
/// Names of the column with the date.
const DATE: &[&str] = &["date", "datum"];
/// The most columns that an error names.
const NAMED_MAX: usize = 10;
/// Names of the time at SMARD, whose times are German without saying so.
const SMARD_TIME: &[&str] = &[
    "datum von",
    "start date",
    "anfang",
    "uhrzeit",
    "start",
    "time of day",
];
/// Names of columns with the end of an interval. A value applies until the next one.
const END: &[&str] = &["datum bis", "end date", "ende", "end"];
/// Energinet's columns that repeat another one in Danish time or currency.
const DANISH: &[&str] = &[
    "hourdk",
    "timedk",
    "minutes5dk",
    "spotpricedkk",
    "dayaheadpricedkk",
];

/// Which column has what.
pub(super) struct Header {
    pub(super) time: usize,
    /// The column with the dates, if they are apart from the times.
    pub(super) date: Option<usize>,
    pub(super) site: Option<usize>,
    /// The column with the number of the auction, at ENTSO-E.
    pub(super) sequence: Option<usize>,
    pub(super) currency: Option<usize>,
    /// Whether the row after the header has the units, as at Energy-Charts.
    pub(super) has_units_below: bool,
    /// The names as they are written, with the units from below.
    pub(super) names: Vec<String>,
}

/// A column with values.
pub(super) struct Column {
    pub(super) at: usize,
    pub(super) metric: String,
    /// Its zone, unless the rows name theirs.
    pub(super) zone: Option<String>,
    /// The unit that the header names.
    pub(super) unit: Option<String>,
    /// How many of that unit make one of the metric's.
    pub(super) divisor: f64,
    /// Of several columns for the same metric and zone, that with the lowest rank counts.
    rank: u8,
}

/// A name in lower case, without what follows in parentheses.
fn bare(name: &str) -> String {
    let name = name.split(['(', '[']).next().unwrap_or(name);
    name.trim().to_lowercase()
}

/// The usual form of a column's name. Energinet's names imply their time zones and units.
fn usual(name: &str) -> String {
    match &*name.to_lowercase().replace([' ', '_'], "") {
        "hourutc" | "timeutc" | "minutes5utc" => "time (UTC)".to_owned(),
        "pricearea" => "zone".to_owned(),
        "spotpriceeur" | "dayaheadpriceeur" => format!("{name} [EUR/MWh]"),
        "co2emission" => format!("{name} [g/kWh]"),
        "carbonintensity" | "co2intensity" => "carbon".to_owned(),
        _ => name.to_owned(),
    }
}

/// Says what these columns lack, none of which has a known metric.
pub(super) fn unknown<'a>(names: impl Iterator<Item = &'a str>) -> String {
    format!(
        "no metric is known for {}: name a column `carbon` or `price`, or add a unit such as [g/kWh] or [EUR/MWh]",
        quoted(names)
    )
}

fn quoted<'a>(names: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(names.take(NAMED_MAX).map(|name| format!("`{name:.60}`"))).join(", ")
}

/// Says why the first row of a table is no header.
pub(super) fn why_none(row: &StringRecord) -> String {
    let is_time = |name: &&str| {
        let name = bare(&usual(name));
        [TIME, SMARD_TIME, DATE, &["mtu"]]
            .concat()
            .contains(&&*name)
    };
    match row.iter().any(|name| is_time(&name)) {
        true => unknown(row.iter().filter(|name| !is_time(name))),
        false => format!(
            "no column is known as the time, among {}",
            quoted(row.iter())
        ),
    }
}

/// The amount and the energy of the unit in a name: `g` and `kWh` for `gCO₂eq/kWh`.
fn unit_of(name: &str) -> Option<(String, &'static str)> {
    let name = name.to_lowercase().replace('₂', "2").replace('€', "eur");
    let name = name.replace("co2 eq", "co2").replace(" co2", "co2");
    let split = |energy: &'static str| {
        let (before, _) = name.split_once(&format!("/{}", energy.to_lowercase()))?;
        let amount = before.rsplit([' ', '(', '[', '_']).next()?;
        Some((amount.split("co2").next()?.to_owned(), energy))
    };
    split("MWh").or_else(|| split("kWh"))
}

impl Header {
    /// The header that a row is, if any. `below` is the next row.
    pub(super) fn of(row: &StringRecord, below: Option<&StringRecord>) -> Option<Self> {
        let row = StringRecord::from_iter(row.iter().map(usual));
        let bare: Vec<String> = row.iter().map(bare).collect();
        let find = |wanted: &[&str]| bare.iter().position(|name| wanted.contains(&&**name));
        let site = find(&["site", "zone"]).or_else(|| find(&["zone id", "area"]));
        let date = find(DATE);
        let time = find(TIME).or_else(|| find(&["mtu"]));
        let time = time.or_else(|| find(SMARD_TIME)).or(date)?;
        let units = below.filter(|below| {
            let time = below.get(time).unwrap_or_default();
            !time.contains(char::is_numeric) && below.iter().any(|cell| unit_of(cell).is_some())
        });
        let name = |(at, name): (usize, &str)| match units.and_then(|units| units.get(at)) {
            Some(unit) if at != time && !unit.is_empty() => format!("{name} [{unit}]"),
            _ => name.to_owned(),
        };
        let names: Vec<String> = row.iter().enumerate().map(name).collect();
        let has_values = names.iter().any(|name| unit_of(name).is_some())
            || find(&["carbon", "price"]).is_some();
        // A row that was split at the wrong delimiter has other columns in the name of its time.
        let is_split = !names[time].contains([';', '\t']);
        (is_split && (site.is_some() || has_values)).then(|| Self {
            time,
            date: date.filter(|date| *date != time),
            site,
            sequence: find(&["sequence"]).filter(|_| bare[time] == "mtu"),
            currency: find(&["currency"]),
            has_units_below: units.is_some(),
            names,
        })
    }

    /// Whether this is an export of ENTSO-E, which calls an interval a market time unit.
    pub(super) fn is_entso_e(&self) -> bool {
        bare(&self.names[self.time]) == "mtu"
    }

    /// The time zone that the header names or implies.
    pub(super) fn time_zone(&self) -> Option<&str> {
        let name = &self.names[self.time];
        let named = name.split(['(', ')', '[', ']']).nth(1);
        let is_smard = SMARD_TIME.contains(&&*bare(name))
            && (self.names.iter()).any(|name| zones::at_smard(name).is_some());
        named.or(is_smard.then_some("CET"))
    }

    /// The columns that may have values, apart from those that are skipped.
    pub(super) fn others(&self, hints: &Hints) -> Vec<(usize, &String)> {
        let time = Some(self.time);
        let taken = [time, self.date, self.site, self.sequence, self.currency];
        let is_other = |(at, name): &(usize, &String)| {
            let lower = name.to_lowercase();
            let is_skipped = |part: &String| lower.contains(&part.to_lowercase());
            !taken.contains(&Some(*at))
                && !name.is_empty()
                && zones::bidding(name).is_none()
                && !END.contains(&&*bare(name))
                && !DANISH.contains(&&*lower)
                && !hints.skipped.iter().any(is_skipped)
        };
        self.names.iter().enumerate().filter(is_other).collect()
    }

    /// What a column has, if it can be a metric. The divisor of an unknown unit is 0.
    fn column(&self, at: usize, name: &str) -> Option<Column> {
        let lower = name.to_lowercase();
        let has = |words: &[&str]| words.iter().any(|word| lower.contains(word));
        let mut column = Column {
            at,
            metric: lower.clone(),
            zone: zones::in_name(name).filter(|_| self.site.is_none()),
            unit: None,
            divisor: 1.0,
            rank: 0,
        };
        let Some((amount, energy)) = unit_of(name) else {
            let is_metric = match self.site {
                Some(_) => !name.contains([' ', '(', '[']),
                None => default_definitions().contains_key(&lower),
            };
            return is_metric.then_some(column);
        };
        let (metric, amount, divisor) = match &*amount {
            "eur" | "euro" => ("price", "EUR", 1.0),
            "currency" if self.currency.is_some() => ("price", "EUR", 1.0),
            "ct" | "cent" => ("price", "ct", 100.0),
            "g" => ("carbon", "g", 1.0),
            "kg" => ("carbon", "kg", 1e-3),
            "t" => ("carbon", "t", 1e-6),
            other if has(&["carbon", "co2", "co₂"]) => ("carbon", other, 0.0),
            other => ("price", other, 0.0),
        };
        column.metric = metric.to_owned();
        column.unit = Some(format!("{amount}/{energy}"));
        column.divisor = divisor * if energy == "MWh" { 1000.0 } else { 1.0 };
        // A node gets day-ahead prices, and the emissions of the whole life cycle.
        column.rank = 2 - u8::from(has(&["ahead", "life cycle", "lca"]));
        let is_named = has(&["price", "preis", "ahead", "carbon", "co2", "co₂"]);
        (is_named || self.site.is_none()).then_some(column)
    }

    /// The columns that are played.
    pub(super) fn columns(&self, hints: &Hints) -> anyhow::Result<Vec<Column>> {
        let others = self.others(hints).into_iter();
        let mut columns = Vec::from_iter(others.filter_map(|(at, name)| self.column(at, name)));
        if columns.iter().any(|column| column.zone.is_some()) {
            columns.retain(|column| column.zone.is_some());
        } else if self.site.is_none() {
            let zone = self.names.iter().find_map(|name| zones::bidding(name));
            let zone = zone.or(hints.zone.as_deref()).context(
                "it names no zone: add a column `zone`, or name the zone of the whole file, as in --trace DE=FILE",
            )?;
            for column in &mut columns {
                column.zone = Some(zone.to_owned());
            }
        }
        columns.sort_by_key(|column| column.rank);
        let mut chosen = Vec::<Column>::new();
        for column in columns {
            let name = &self.names[column.at];
            let is_same = |one: &&Column| one.metric == column.metric && one.zone == column.zone;
            match chosen.iter().find(is_same) {
                Some(rival) if rival.rank == column.rank => bail!(
                    "the columns `{}` and `{name}` both have {}: leave one out with --skip-column TEXT",
                    self.names[rival.at],
                    column.metric
                ),
                Some(_) => {}
                None if column.divisor == 0.0 => bail!(
                    "the column `{name}` has an unknown unit: convert it to EUR/MWh or g/kWh, or leave it out with --skip-column TEXT"
                ),
                None => chosen.push(column),
            }
        }
        Ok(chosen)
    }
}
