//! A report as CSV (RFC 4180), with one row for each group.

use crate::report::{By, Report};

/// Quotes a text where needed. Spreadsheets run a cell that begins like a formula, so such a text
/// gets an apostrophe before it.
fn text(text: &str) -> String {
    let is_formula = text.trim_start().starts_with(['=', '+', '-', '@']);
    let guard = if is_formula || text.starts_with(['\t', '\r']) {
        "'"
    } else {
        ""
    };
    if text.contains([',', ';', '"', '\t', '\r', '\n']) {
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{guard}{text}")
    }
}

/// A number, or an empty cell if there is no data.
fn number(number: Option<f64>) -> String {
    let text = number.map(|number| format!("{number:.6}"));
    let text = text.unwrap_or_default();
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

impl Report {
    /// The groups as CSV.
    pub fn to_csv(&self) -> String {
        let by = match self.by {
            By::App => "app",
            By::Namespace => "namespace",
            By::Site => "site",
        };
        let mut csv = format!("{by},since,until");
        for of in ["estimated", "average_site", "first_site", "best_site"] {
            csv += &format!(",{of}_energy_kwh,{of}_carbon_grams,{of}_cost");
        }
        csv += ",hours,hours_without_data,hours_without_carbon,hours_without_price,moves\r\n";
        for group in &self.groups {
            let (figures, baselines) = (&group.figures, &group.figures.baselines);
            let amounts = [
                figures.actual,
                baselines.average,
                baselines.first,
                baselines.best,
            ];
            let amounts = amounts.map(|one| [one.energy_kwh, one.carbon_grams, one.cost]);
            let counts = [
                figures.hours,
                figures.hours_without_data,
                figures.hours_without_carbon,
                figures.hours_without_price,
                figures.moves as f64,
            ];
            let numbers = amounts.into_iter().flatten().chain(counts.map(Some));
            let numbers = numbers.map(number).collect::<Vec<_>>().join(",");
            csv += &format!(
                "{},{},{},{numbers}\r\n",
                text(&group.name),
                self.since,
                self.until
            );
        }
        csv
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_never_becomes_a_formula_or_a_second_cell() {
        for (given, written) in [
            ("default/shop", "default/shop"),
            ("=1+1", "'=1+1"),
            (" @A1", "' @A1"),
            ("-2", "'-2"),
            ("\t+1", "\"'\t+1\""),
            ("a\",=1", "\"a\"\",=1\""),
        ] {
            assert_eq!(text(given), written);
        }
        let numbers = [None, Some(0.0), Some(100.0), Some(-0.25)];
        assert_eq!(numbers.map(number), ["", "0", "100", "-0.25"]);
    }
}
