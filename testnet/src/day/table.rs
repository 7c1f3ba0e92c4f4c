//! Reads a day from a CSV file, as scripts and spreadsheets write it.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail};
use csv::{ReaderBuilder, StringRecord, Trim};
use krake_model::metric::default_definitions;

use crate::profile::Profile;

/// Names of the column with the time of day.
const TIME: [&str; 2] = ["hour", "time"];
/// Names of the column with the site.
const SITE: [&str; 2] = ["site", "zone"];
const FORM: &str =
    "a day has a header such as `hour,site,carbon,price`, and rows such as `7,dresden,412,0.14`";

/// The values of one site by metric and by minute of the day.
type Series = BTreeMap<String, BTreeMap<u32, f64>>;

/// The rows of a day, by the text in the column `site` in lower case.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    series: BTreeMap<String, Series>,
    /// The columns that have text and no number.
    remarks: Vec<String>,
}

/// Which column has what.
struct Header {
    time: usize,
    site: usize,
    names: Vec<String>,
    has_decimal_commas: bool,
}

impl Table {
    /// Reads the bytes of a file. Lines before the header, empty rows and comments are skipped.
    ///
    /// # Errors
    /// What is wrong, with its line.
    pub fn read(bytes: &[u8]) -> anyhow::Result<Self> {
        let text = krake_cli::decode_text(bytes.to_vec())
            .map_err(|problem| anyhow!("it is no text: {problem}; save it as UTF-8"))?;
        for delimiter in *b",;\t" {
            let mut reader = ReaderBuilder::new();
            reader.delimiter(delimiter).comment(Some(b'#'));
            reader.has_headers(false).flexible(true).trim(Trim::All);
            let mut rows = reader.from_reader(text.as_bytes()).into_records().flatten();
            let Some(header) = rows.find_map(|row| Header::of(&row, delimiter)) else {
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
                let is_other = ![header.time, header.site].contains(&column)
                    && !default_definitions().contains_key(name);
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
                bail!("it has no values: {FORM}");
            }
            return Ok(table);
        }
        bail!("it has no columns `hour` and `site`: {FORM}")
    }

    fn add(&mut self, header: &Header, row: &StringRecord) -> anyhow::Result<()> {
        let time = row.get(header.time).unwrap_or_default();
        let minute = minute_of(time)
            .with_context(|| format!("`{time}` is no time of day: write 0 to 23, or 07:15"))?;
        let site = row.get(header.site).filter(|site| !site.is_empty());
        let site = site.context("the site is missing")?;
        let cells = row.iter().enumerate();
        let cells = cells.filter(|(column, _)| ![header.time, header.site].contains(column));
        for (column, cell) in cells.filter(|(_, cell)| !cell.is_empty()) {
            let metric = header.names.get(column).filter(|name| !name.is_empty());
            let metric = metric.with_context(|| {
                format!("`{cell}` is in a column without a name; decimal commas need `;` between the columns")
            })?;
            if self.remarks.contains(metric) {
                continue;
            }
            let number = match header.has_decimal_commas {
                true => cell.replacen(',', ".", 1).parse::<f64>(),
                false => cell.parse(),
            };
            let number = number.ok().filter(|number| number.is_finite());
            let number = number.with_context(|| {
                format!("{metric} is `{cell}`: write a number without a unit, such as 0.14")
            })?;
            let series = self.series.entry(site.to_lowercase()).or_default();
            let values = series.entry(metric.clone()).or_default();
            if values.insert(minute, number).is_some() {
                bail!("{site} has a second {metric} at {time}: a file has one day");
            }
        }
        Ok(())
    }

    /// Says which rows and columns these sites do not play.
    pub fn left_out(&self, sites: &[&Profile]) -> Vec<String> {
        let is_known = |name: &&String| {
            let mut names = sites
                .iter()
                .flat_map(|site| [&site.name, &site.grid_zone, &site.country]);
            names.any(|known| known.to_lowercase() == **name)
        };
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

    /// The values for a site, grid zone or country.
    pub(super) fn of(&self, name: &str) -> Option<&Series> {
        self.series.get(&name.to_lowercase())
    }

    /// The minutes of the day at which there are values, with repetitions.
    pub(super) fn minutes(&self) -> impl Iterator<Item = u32> {
        let series = self.series.values().flat_map(BTreeMap::values);
        series.flat_map(BTreeMap::keys).copied()
    }
}

impl Header {
    fn of(row: &StringRecord, delimiter: u8) -> Option<Self> {
        let names: Vec<String> = row.iter().map(str::to_lowercase).collect();
        let find = |wanted: [&str; 2]| names.iter().position(|name| wanted.contains(&&**name));
        Some(Self {
            time: find(TIME)?,
            site: find(SITE)?,
            has_decimal_commas: delimiter != b',',
            names,
        })
    }
}

/// Reads `7`, `07:15`, `07:15:00`, or one of them after a date. The date is ignored.
fn minute_of(text: &str) -> Option<u32> {
    let time = text.rsplit([' ', 'T']).next()?.trim_end_matches('Z');
    let mut parts = time.split(':');
    let hour = parts.next()?.trim_end_matches(".0");
    let hour: u32 = hour.parse().ok()?;
    let minute: u32 = parts.next().unwrap_or("0").parse().ok()?;
    (hour < 24 && minute < 60).then(|| hour * 60 + minute)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_reads_the_same_as_people_save_it() {
        let clean = Table::read(b"hour,site,price\n7,DE,0.14\n8,DE,-0.02\n").unwrap();
        assert_eq!(clean.of("de").unwrap()["price"][&480], -0.02);
        for saved in [
            "\u{feff}Hour;Site;Price\r\n7;DE;0,14\r\n;;\r\n8;DE;-0,02\r\n",
            "Prices of a day\n\ntime\tzone\tprice\n07:00\tde\t0.14\n08:00:00\tde\t-0.02",
            "# mine\n\"price\", site ,time,\n\"0.14\",DE,2025-01-15T07:00:00Z,\n-0.02,DE,15.01.2025 08:00,\n",
        ] {
            assert_eq!(Table::read(saved.as_bytes()).unwrap(), clean, "{saved}");
        }
    }

    #[test]
    fn remarks_and_unknown_zones_are_left_out_and_named() {
        let table = Table::read(b"hour,site,price,note\n7,XY,0.14,windy\n8,XY,0.1,\n").unwrap();
        assert_eq!(Vec::from_iter(table.of("xy").unwrap().keys()), ["price"]);
        let left_out = table.left_out(&[]);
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
            let error = Table::read(format!("hour,site,price\n{rows}").as_bytes()).unwrap_err();
            assert!(format!("{error:#}").starts_with(expected), "{error:#}");
        }
        let error = Table::read(b"when,where\n").unwrap_err();
        assert!(error.to_string().contains("no columns"), "{error}");
    }
}
