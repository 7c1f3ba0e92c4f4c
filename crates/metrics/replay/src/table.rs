//! Reads recorded metrics from CSV files, as scripts, spreadsheets and the providers of grid data
//! write them.

mod header;
mod times;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use csv::{ReaderBuilder, StringRecord, Trim};
use jiff::tz::TimeZone;
use krake_model::Timestamp;
use krake_model::metric::default_definitions;

use self::header::{Column, Header};
pub use self::times::Times;
use self::times::{Clock, DAY, is_range};

/// What exports write where they have no value.
const MISSING: [&str; 5] = ["", "-", "–", "n/e", "n/a"];

/// The values of one site by metric and by minute: of the day, or since 1970.
pub type Series = BTreeMap<String, BTreeMap<i64, f64>>;

/// The values of one or more files, by their site or zone in lower case.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    series: BTreeMap<String, Series>,
    /// The columns that have text and no number, or that are not the best one for any metric.
    unused: BTreeSet<String>,
}

/// What the user says about a file. A zone or a time zone that the file names counts instead.
#[derive(Debug, Clone, Default)]
pub struct Hints {
    /// The zone of all values.
    pub zone: Option<String>,
    /// The time zone of times without an offset. The default is UTC.
    pub time_zone: Option<TimeZone>,
    /// Columns are left out if their names contain one of these texts.
    pub skipped: Vec<String>,
}

/// Reads the rows under one header.
struct Reader {
    header: Header,
    columns: Vec<Column>,
    clock: Clock,
    times: Times,
    has_decimal_commas: bool,
    table: Table,
}

fn is_missing(cell: &str) -> bool {
    MISSING.iter().any(|one| one.eq_ignore_ascii_case(cell))
}

fn starts_as_number(cell: &str) -> bool {
    cell.starts_with(|c: char| c.is_ascii_digit() || "+-−.".contains(c))
}

/// Reads `0.14`, `0,14`, `1.234,5` or `1,234.5`.
fn number(cell: &str, has_decimal_commas: bool) -> Option<f64> {
    let mut plain = cell.replacen('−', "-", 1);
    match (plain.find(','), plain.find('.')) {
        (Some(comma), Some(point)) if comma.abs_diff(point) == 4 => {
            plain.remove(comma.min(point));
        }
        // Between commas, `"1,234"` can also be a thousand.
        (Some(comma), _) if !has_decimal_commas && plain.len() == comma + 4 => return None,
        _ => {}
    }
    let number = plain.replacen(',', ".", 1).parse::<f64>().ok();
    number.filter(|number| number.is_finite())
}

fn time_text(minute: i64) -> String {
    Timestamp::from_millis(minute * 60_000).to_seconds_string()
}

fn line_of(row: &StringRecord) -> String {
    format!("line {}", row.position().map_or(0, csv::Position::line))
}

impl Table {
    /// Reads the text of one file, without hints.
    ///
    /// # Errors
    /// What is wrong, with its line.
    pub fn read(text: &str, times: Times) -> anyhow::Result<Self> {
        let mut table = Self::default();
        table.add(text, times, &Hints::default())?;
        Ok(table)
    }

    /// Adds the text of a file, and says how it was understood: a line for each header in it. Lines
    /// before the first header, empty rows and comments are skipped.
    ///
    /// # Errors
    /// What is wrong, with its line.
    pub fn add(&mut self, text: &str, times: Times, hints: &Hints) -> anyhow::Result<Vec<String>> {
        // Each of several joined files may begin with a byte order mark. With CRLF, the CSV reader
        // would give each row the number of the line before it.
        let text = text.replace('\u{feff}', "").replace("\r\n", "\n");
        let mut first_row = StringRecord::new();
        for delimiter in *b",;\t" {
            let mut reader = ReaderBuilder::new();
            reader.delimiter(delimiter).comment(Some(b'#'));
            reader.has_headers(false).flexible(true).trim(Trim::All);
            let rows = reader.from_reader(text.as_bytes()).into_records().flatten();
            let rows = Vec::from_iter(rows.filter(|row| row.iter().any(|cell| !cell.is_empty())));
            let mut headers = Vec::new();
            for (at, row) in rows.iter().enumerate() {
                if row.len() > 1 && (headers.is_empty() || !row.iter().any(starts_as_number)) {
                    headers.extend(Header::of(row, rows.get(at + 1)).map(|header| (at, header)));
                }
            }
            if headers.is_empty() {
                let first = rows.into_iter().find(|row| row.len() > 1);
                if let Some(row) = first.filter(|row| row.len() > first_row.len()) {
                    first_row = row;
                }
                continue;
            }
            let ends = headers.iter().skip(1).map(|(at, _)| *at);
            let ends = Vec::from_iter(ends.chain([rows.len()]));
            let mut understood = Vec::new();
            for ((at, header), end) in headers.into_iter().zip(ends) {
                let first = at + 1 + usize::from(header.has_units_below);
                let rows = rows.get(first..end).unwrap_or_default();
                let mut reader = Reader::new(header, rows, delimiter, times, hints)?;
                for row in rows {
                    reader.add(row).with_context(|| line_of(row))?;
                }
                understood.extend(reader.understood());
                self.merge(reader.table)?;
            }
            ensure!(!understood.is_empty(), "it has no values: {}", times.form());
            return Ok(understood);
        }
        ensure!(!first_row.is_empty(), "it has no columns: {}", times.form());
        bail!("{}; {}", header::why_none(&first_row), times.form())
    }

    /// Adds the values of another table. The two may overlap where they agree.
    fn merge(&mut self, other: Self) -> anyhow::Result<()> {
        self.unused.extend(other.unused);
        let name = |zone: String| self.name_of(&zone).cloned().unwrap_or(zone);
        let named = other.series.into_iter();
        for (zone, series) in Vec::from_iter(named.map(|(zone, series)| (name(zone), series))) {
            let known = self.series.entry(zone.clone()).or_default();
            for (metric, values) in series {
                let known = known.entry(metric.clone()).or_default();
                for (minute, value) in values {
                    let before = known.insert(minute, value).unwrap_or(value);
                    ensure!(
                        (before - value).abs() < 1e-9,
                        "{} has the {metric} {value} at {}, and {before} in an earlier file: remove one",
                        zone.to_uppercase(),
                        time_text(minute)
                    );
                }
            }
        }
        Ok(())
    }

    /// Says which rows and columns are not played. `is_known` gets each zone in lower case.
    pub fn left_out(&self, is_known: impl Fn(&str) -> bool) -> Vec<String> {
        let is_used =
            |name: &str| is_known(name) || zones::alias(name).is_some_and(|n| is_known(&n));
        let unknown = self.series.keys().filter(|name| !is_used(name));
        let rows = unknown.map(|name| {
            format!(
                "the rows of `{}`, because no site has this name, grid zone or country",
                name.to_uppercase()
            )
        });
        let names = Vec::from_iter(self.unused.iter().map(|name| format!("`{name}`")));
        let columns = (!names.is_empty()).then(|| format!("the columns {}", names.join(", ")));
        rows.chain(columns).collect()
    }

    /// The name under which the table has a site, grid zone or country.
    fn name_of(&self, name: &str) -> Option<&String> {
        let name = name.to_lowercase();
        let find = |name: &str| Some(self.series.get_key_value(name)?.0);
        find(&name).or_else(|| find(&zones::alias(&name)?))
    }

    /// The values for a site, grid zone or country.
    pub fn of(&self, name: &str) -> Option<&Series> {
        self.series.get(self.name_of(name)?)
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

impl Reader {
    fn new(
        header: Header,
        rows: &[StringRecord],
        delimiter: u8,
        times: Times,
        hints: &Hints,
    ) -> anyhow::Result<Self> {
        let cells = |at: usize| rows.iter().filter_map(move |row| row.get(at));
        let values = |at: usize| cells(at).filter(|cell| !is_missing(cell));
        let mut columns = header.columns(hints)?;
        // Text in the column of a known metric is a mistake, and is named as one.
        columns.retain(|column| {
            default_definitions().contains_key(&column.metric)
                || values(column.at).any(starts_as_number)
        });
        let mut table = Table::default();
        for (at, name) in header.others(hints) {
            if columns.iter().all(|column| column.at != at) && values(at).next().is_some() {
                table.unused.insert(name.clone());
            }
        }
        ensure!(
            !columns.is_empty() || table.unused.is_empty(),
            header::unknown(table.unused.iter().map(String::as_str))
        );
        let mut clock = Clock::new(times, header.time_zone(), hints.time_zone.as_ref());
        clock.has_stray_offsets = header.has_units_below;
        clock.is_day_first = header.is_entso_e();
        clock.has_ranges =
            cells(header.time).filter(|cell| is_range(cell)).count() * 2 > rows.len();
        Ok(Self {
            header,
            columns,
            clock,
            times,
            has_decimal_commas: delimiter != b',',
            table,
        })
    }

    fn add(&mut self, row: &StringRecord) -> anyhow::Result<()> {
        let header = &self.header;
        let cell = |at: Option<usize>| row.get(at?).filter(|cell| !is_missing(cell));
        // The first auction is that of the European market. Later ones are local.
        if cell(header.sequence).is_some_and(|auction| auction.ends_with(['2', '3'])) {
            return Ok(());
        }
        // An unnamed first column is the index that pandas writes.
        let mut unnamed =
            (1..row.len()).filter(|at| header.names.get(*at).is_none_or(String::is_empty));
        if let Some(cell) = unnamed.find_map(|at| cell(Some(at))) {
            bail!(
                "`{cell}` is in a column without a name; decimal commas need `;` between the columns"
            );
        }
        let (time, site) = (row.get(header.time).unwrap_or_default(), cell(header.site));
        let date = header.date.and_then(|at| row.get(at));
        // A row without values still counts in the repeated hour. Its time may be one that spring
        // skips, so an error matters only with a value.
        let minute = self.clock.minute(site.unwrap_or_default(), date, time);
        if self
            .columns
            .iter()
            .all(|column| cell(Some(column.at)).is_none())
        {
            return Ok(());
        }
        let minute = minute?;
        for column in &self.columns {
            let (metric, Some(text)) = (&column.metric, cell(Some(column.at))) else {
                continue;
            };
            let site = column
                .zone
                .as_deref()
                .or(site.map(|site| zones::bidding(site).unwrap_or(site)));
            let site = site.context("the site is missing")?;
            let currency = cell(header.currency).filter(|_| metric == "price");
            if let Some(other) =
                currency.filter(|one| !["EUR", "€"].contains(&&*one.to_uppercase()))
            {
                bail!("the price is in {other}: convert it to EUR");
            }
            let number = number(text, self.has_decimal_commas).with_context(|| {
                format!("{metric} is `{text}`: write a number without a unit, such as 0.14")
            })?;
            let series = self.table.series.entry(site.to_lowercase()).or_default();
            let values = series.entry(metric.clone()).or_default();
            ensure!(
                values.insert(minute, number / column.divisor).is_none(),
                "{site} has a second {metric} at {time}: {}",
                self.times.if_twice()
            );
        }
        Ok(())
    }

    /// What was read, for people. `None` if there were no values.
    fn understood(&self) -> Option<String> {
        let (first, last) = (self.table.minutes().min()?, self.table.minutes().max()?);
        let metric = |column: &Column| match (&column.unit, &column.zone) {
            (None, _) => column.metric.clone(),
            (Some(unit), Some(_)) if self.columns.len() > 1 => {
                format!("{} in {unit}", column.metric)
            }
            (Some(unit), _) => {
                let name = &self.header.names[column.at];
                format!("{} in {unit} from `{name}`", column.metric)
            }
        };
        let metrics = Vec::from_iter(BTreeSet::from_iter(self.columns.iter().map(metric)));
        let zones = Vec::from_iter(self.table.series.keys().map(|zone| zone.to_uppercase()));
        let values = format!("{} for {}", metrics.join(" and "), zones.join(", "));
        if last < DAY {
            return Some(format!("{values}; one day without a date"));
        }
        let (clock, first, last) = (self.clock.understood(), time_text(first), time_text(last));
        Some(format!("{values}; {clock}; {first} to {last}"))
    }
}

#[cfg(test)]
mod exports;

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
            "hour,site,price\n7,DE,\"0,14\"\n8,DE,\"-0,02\"\n",
            "Prices of a day\n\ntime\tzone\tprice\n07:00\tde\t0.14\n08:00:00\tde\t-0.02",
            "# mine\n\"price\", site ,time,\n\"0.14\",DE,2025-01-15T07:00:00Z,\n-0.02,DE,15.01.2025 08:00,\n",
        ] {
            assert_eq!(day(saved).unwrap(), clean, "{saved}");
        }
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
            ("6,DE,1\r\n7,,1", "line 3: the site is missing"),
            ("7,,1", "line 2: the site is missing"),
            ("7,DE,0,14", "line 2: `14` is in a column without a name"),
            ("7,DE,\"1,234\"", "line 2: price is `1,234`"),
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
    }

    #[test]
    fn a_column_that_is_not_understood_is_named() {
        for (text, expected) in [
            (
                "when;where\n",
                "no column is known as the time, among `when`, `where`",
            ),
            (
                "Time,Dirt Level\n7,1",
                "no metric is known for `Dirt Level`:",
            ),
            (
                "time,zone,Dirt Level\n7,DE,1",
                "no metric is known for `Dirt Level`:",
            ),
            ("words", "it has no columns"),
        ] {
            let error = day(text).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
