//! Reads recorded metrics from a CSV file, as scripts and spreadsheets write it.

mod times;

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use csv::{ReaderBuilder, StringRecord, Trim};
use krake_model::metric::default_definitions;

pub use self::times::Times;

/// Names of the column with the time.
const TIME: &[&str] = &["hour", "time", "datetime", "timestamp"];
/// Names of the column with the site.
const SITE: &[&str] = &["site", "zone"];

/// The values of one site by metric and by minute: of the day, or since 1970.
pub type Series = BTreeMap<String, BTreeMap<i64, f64>>;

/// The rows of a file, by the text in the column `site` in lower case.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    series: BTreeMap<String, Series>,
    /// The columns that have text and no number.
    remarks: Vec<String>,
}

/// Which column has what.
struct Header {
    time: usize,
    /// The column with the dates, if they are apart from the times.
    date: Option<usize>,
    site: usize,
    times: Times,
    names: Vec<String>,
    has_decimal_commas: bool,
}

impl Table {
    /// Reads the text of a file. Lines before the header, empty rows and comments are skipped.
    ///
    /// # Errors
    /// What is wrong, with its line.
    pub fn read(text: &str, times: Times) -> anyhow::Result<Self> {
        for delimiter in *b",;\t" {
            let mut reader = ReaderBuilder::new();
            reader.delimiter(delimiter).comment(Some(b'#'));
            reader.has_headers(false).flexible(true).trim(Trim::All);
            let mut rows = reader.from_reader(text.as_bytes()).into_records().flatten();
            let Some(header) = rows.find_map(|row| Header::of(&row, delimiter, times)) else {
                continue;
            };
            let mut table = Self::default();
            let rows: Vec<StringRecord> = rows
                .filter(|row| row.iter().any(|cell| !cell.is_empty()))
                .collect();
            for (column, name) in header.names.iter().enumerate() {
                let cells = rows.iter().filter_map(|row| row.get(column));
                let mut cells = cells.filter(|cell| !cell.is_empty()).peekable();
                // A metric with its unit in each cell is a mistake, and is named as one.
                let is_text = |cell: &str| {
                    !cell.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
                };
                let is_other =
                    header.has_values(column) && !default_definitions().contains_key(name);
                if is_other && !name.is_empty() && cells.peek().is_some() && cells.all(is_text) {
                    table.remarks.push(name.clone());
                }
            }
            for row in rows {
                let line = row.position().map_or(0, csv::Position::line);
                let added = table.add(&header, &row);
                added.with_context(|| format!("line {line}"))?;
            }
            if table.series.is_empty() {
                bail!("it has no values: {}", times.form());
            }
            return Ok(table);
        }
        bail!(
            "it has no columns for the time and the site: {}",
            times.form()
        )
    }

    fn add(&mut self, header: &Header, row: &StringRecord) -> anyhow::Result<()> {
        let time = row.get(header.time).unwrap_or_default();
        let date = header.date.and_then(|column| row.get(column));
        let minute = header.times.minute(date, time)?;
        let site = row.get(header.site).filter(|site| !site.is_empty());
        let site = site.context("the site is missing")?;
        let cells = row.iter().enumerate();
        let cells = cells.filter(|(column, _)| header.has_values(*column));
        for (column, cell) in cells.filter(|(_, cell)| !cell.is_empty()) {
            let metric = header.names.get(column).filter(|name| !name.is_empty());
            let metric = metric.with_context(|| {
                format!("`{cell}` is in a column without a name; decimal commas need `;` between the columns")
            })?;
            if self.remarks.contains(metric) {
                continue;
            }
            let plain = cell.replacen('−', "-", 1);
            let number = match header.has_decimal_commas {
                true => plain.replacen(',', ".", 1).parse::<f64>(),
                false => plain.parse(),
            };
            let number = number.ok().filter(|number| number.is_finite());
            let number = number.with_context(|| {
                format!("{metric} is `{cell}`: write a number without a unit, such as 0.14")
            })?;
            let series = self.series.entry(site.to_lowercase()).or_default();
            let values = series.entry(metric.clone()).or_default();
            if values.insert(minute, number).is_some() {
                bail!(
                    "{site} has a second {metric} at {time}: {}",
                    header.times.if_twice()
                );
            }
        }
        Ok(())
    }

    /// Says which rows and columns are not played. `is_known` gets each zone in lower case.
    pub fn left_out(&self, is_known: impl Fn(&str) -> bool) -> Vec<String> {
        let unknown = self.series.keys().filter(|name| !is_known(name));
        let rows = unknown.map(|name| {
            format!(
                "the rows of `{}`, because no site has this name, grid zone or country",
                name.to_uppercase()
            )
        });
        let columns = self
            .remarks
            .iter()
            .map(|name| format!("the column `{name}`, because it has no numbers"));
        rows.chain(columns).collect()
    }

    /// Warns of zones with far fewer values than others. A mistyped name would be a site whose one
    /// value applies until the end.
    pub(crate) fn doubts(&self) -> Vec<String> {
        let count = |series: &Series| series.values().map(BTreeMap::len).max().unwrap_or(0);
        let most = self.series.values().map(count).max().unwrap_or(0);
        let sparse = self.zones().filter(|(_, series)| count(series) * 10 < most);
        let doubt = |(zone, series): (&String, &Series)| {
            format!(
                "warning: `{zone}` has values for {} times, and another zone for {most}: check its name. Its last value applies until the end",
                count(series)
            )
        };
        sparse.map(doubt).collect()
    }

    /// The values for a site, grid zone or country.
    pub fn of(&self, name: &str) -> Option<&Series> {
        self.series.get(&name.to_lowercase())
    }

    /// All zones in lower case, with their values.
    pub fn zones(&self) -> impl Iterator<Item = (&String, &Series)> {
        self.series.iter()
    }

    /// The minutes at which there are values, with repetitions.
    pub fn minutes(&self) -> impl Iterator<Item = i64> {
        let series = self.series.values().flat_map(BTreeMap::values);
        series.flat_map(BTreeMap::keys).copied()
    }
}

impl Header {
    fn of(row: &StringRecord, delimiter: u8, times: Times) -> Option<Self> {
        let names: Vec<String> = row.iter().map(str::to_lowercase).collect();
        let find = |wanted: &[&str]| names.iter().position(|name| wanted.contains(&&**name));
        let date = find(&["date"]);
        let time = find(TIME).or(date)?;
        Some(Self {
            time,
            date: date.filter(|date| *date != time),
            times,
            site: find(SITE)?,
            has_decimal_commas: delimiter != b',',
            names,
        })
    }

    fn has_values(&self, column: usize) -> bool {
        ![self.time, self.site].contains(&column) && self.date != Some(column)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(text: &str) -> anyhow::Result<Table> {
        Table::read(text, Times::OfDay)
    }

    #[test]
    fn a_day_reads_the_same_as_people_save_it() {
        let clean = day("hour,site,price\n7,DE,0.14\n8,DE,-0.02\n").unwrap();
        assert_eq!(clean.of("de").unwrap()["price"][&480], -0.02);
        for saved in [
            "\u{feff}Hour;Site;Price\r\n7;DE;0,14\r\n;;\r\n8;DE;−0,02\r\n",
            "Prices of a day\n\ntime\tzone\tprice\n07:00\tde\t0.14\n08:00:00\tde\t-0.02",
            "# mine\n\"price\", site ,time,\n\"0.14\",DE,2025-01-15T07:00:00Z,\n-0.02,DE,15.01.2025 08:00,\n",
        ] {
            assert_eq!(day(saved).unwrap(), clean, "{saved}");
        }
    }

    #[test]
    fn a_mistyped_zone_is_named() {
        let rows = String::from_iter((0..20).map(|hour| format!("{hour},DE,1\n")));
        let table = day(&format!("hour,site,price\n{rows}20,DE.,1\n")).unwrap();
        let doubts = table.doubts();
        assert!(
            doubts.len() == 1 && doubts[0].contains("`de.` has values for 1 "),
            "{doubts:?}"
        );
    }

    #[test]
    fn remarks_and_unknown_zones_are_left_out_and_named() {
        let table = day("hour,site,price,note\n7,XY,0.14,windy\n8,XY,0.1,\n").unwrap();
        assert_eq!(Vec::from_iter(table.of("xy").unwrap().keys()), ["price"]);
        let left_out = table.left_out(|_| false);
        assert!(
            left_out[0].contains("`XY`") && left_out[1].contains("`note`"),
            "{left_out:?}"
        );
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line() {
        for (rows, expected) in [
            ("24,DE,1", "line 2: `24` is no time of day"),
            ("7,,1", "line 2: the site is missing"),
            ("7,DE,0,14", "line 2: `14` is in a column without a name"),
            ("7,DE,NaN", "line 2: price is `NaN`"),
            (
                "7,DE,1\n07:00,de,2",
                "line 3: de has a second price at 07:00",
            ),
            ("", "it has no values"),
        ] {
            let error = day(&format!("hour,site,price\n{rows}")).unwrap_err();
            assert!(format!("{error:#}").starts_with(expected), "{error:#}");
        }
        let error = day("when,where\n").unwrap_err();
        assert!(error.to_string().contains("no columns"), "{error}");
    }
}
