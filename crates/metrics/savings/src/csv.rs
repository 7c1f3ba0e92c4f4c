//! A report as CSV (RFC 4180), with one row for each group.

use std::collections::BTreeSet;

use crate::report::{By, Group, Report};
use crate::tally::{Amounts, DeviceHours, Figures};

/// A part of a heading, and how the value is read.
type Named<From, To> = (&'static str, fn(&From) -> To);

/// Each of these has a column for each of the [`QUANTITIES`].
const AMOUNTS: &[Named<Figures, Amounts>] = &[
    ("estimated", |it| it.actual),
    ("average_site", |it| it.baselines.average),
    ("first_site", |it| it.baselines.first),
    ("best_site", |it| it.baselines.best),
];

const QUANTITIES: &[Named<Amounts, Option<f64>>] = &[
    ("energy_kwh", |it| it.energy_kwh),
    ("carbon_grams", |it| it.carbon_grams),
    ("cost", |it| it.cost),
];

/// The columns after those.
const COUNTS: &[Named<Figures, f64>] = &[
    ("hours", |it| it.hours),
    ("hours_without_data", |it| it.hours_without_data),
    ("hours_without_carbon", |it| it.hours_without_carbon),
    ("hours_without_price", |it| it.hours_without_price),
    ("moves", |it| it.moves as f64),
];

/// The last columns but those of failures and devices.
const USAGE: &[Named<Figures, f64>] = &[
    ("core_hours", |it| it.core_hours),
    ("gib_hours", |it| it.gib_hours),
    ("gpu_hours", |it| it.gpu_hours),
];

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
        // Failed sites need a row even if nothing was accounted.
        let unnamed = (self.groups.is_empty() && !self.failures.is_empty()).then(|| Group {
            name: String::new(),
            figures: self.total.clone(),
        });
        let groups = Vec::from_iter(self.groups.iter().chain(&unnamed));
        // The line of the headings, then one for each group.
        let mut lines = vec![Vec::new(); 1 + groups.len()];
        let mut column = |heading: &str, value: &dyn Fn(&Group) -> String| {
            let cells = [heading.to_owned()]
                .into_iter()
                .chain(groups.iter().copied().map(value));
            for (line, cell) in lines.iter_mut().zip(cells) {
                line.push(cell);
            }
        };
        column(by, &|group| text(&group.name));
        column("since", &|_| self.since.to_string());
        column("until", &|_| self.until.to_string());
        for (of, amounts) in AMOUNTS {
            for (name, quantity) in QUANTITIES {
                let value = |group: &Group| number(quantity(&amounts(&group.figures)));
                column(&format!("{of}_{name}"), &value);
            }
        }
        for (heading, count) in COUNTS {
            column(heading, &|group| number(Some(count(&group.figures))));
        }
        // Scripts that count columns need new ones at the end.
        for (name, quantity) in QUANTITIES {
            let value = |group: &Group| number(quantity(&group.figures.without_waiting));
            column(&format!("without_waiting_{name}"), &value);
        }
        for (heading, count) in USAGE {
            column(heading, &|group| number(Some(count(&group.figures))));
        }
        let failed = BTreeSet::from_iter(self.failures.iter().map(|one| one.site.as_str()));
        let failed = text(&Vec::from_iter(failed).join(" "));
        column("failed_sites", &|_| failed.clone());
        for name in self.total.device_hours.iter().map(DeviceHours::name) {
            let value = |group: &Group| {
                let own = group
                    .figures
                    .device_hours
                    .iter()
                    .find(|one| one.name() == name);
                number(Some(own.map_or(0.0, |one| one.hours)))
            };
            column(&text(&format!("{name} hours")), &value);
        }
        lines.iter().map(|line| line.join(",") + "\r\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_value_stands_under_its_heading() {
        let amounts = |n: u32| json!({"energyKwh": n, "carbonGrams": n + 1, "cost": n + 2});
        let group = json!({"name": "default/shop", "actual": amounts(1),
            "baselines": {"average": amounts(4), "first": amounts(7), "best": amounts(10)},
            "hours": 13, "hoursWithoutData": 14, "hoursWithoutCarbon": 15, "hoursWithoutPrice": 16,
            "moves": 17, "withoutWaiting": amounts(18), "coreHours": 21, "gibHours": 22, "gpuHours": 23,
            "deviceHours": [{"resource": "nvidia.com/gpu", "model": "NVIDIA-L4", "hours": 24}]});
        let failures = ["paris", "oslo", "paris"]
            .map(|site| json!({"site": site, "from": "2026-03-01T09:00:00Z"}));
        let report = json!({"since": "2026-03-01T00:00:00Z", "until": "2026-03-02T00:00:00Z",
            "hourSeconds": 3600, "by": "app", "total": group, "groups": [group], "series": [],
            "moves": [], "failures": failures, "stays": []});
        let report: Report = serde_json::from_value(report).unwrap();
        let (since, until) = (report.since.to_string(), report.until.to_string());
        let columns = [
            ("app", "default/shop"),
            ("since", &since),
            ("until", &until),
            ("estimated_energy_kwh", "1"),
            ("estimated_carbon_grams", "2"),
            ("estimated_cost", "3"),
            ("average_site_energy_kwh", "4"),
            ("average_site_carbon_grams", "5"),
            ("average_site_cost", "6"),
            ("first_site_energy_kwh", "7"),
            ("first_site_carbon_grams", "8"),
            ("first_site_cost", "9"),
            ("best_site_energy_kwh", "10"),
            ("best_site_carbon_grams", "11"),
            ("best_site_cost", "12"),
            ("hours", "13"),
            ("hours_without_data", "14"),
            ("hours_without_carbon", "15"),
            ("hours_without_price", "16"),
            ("moves", "17"),
            ("without_waiting_energy_kwh", "18"),
            ("without_waiting_carbon_grams", "19"),
            ("without_waiting_cost", "20"),
            ("core_hours", "21"),
            ("gib_hours", "22"),
            ("gpu_hours", "23"),
            ("failed_sites", "oslo paris"),
            ("nvidia.com/gpu (NVIDIA-L4) hours", "24"),
        ];
        let (headings, values): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
        let (headings, values) = (headings.join(","), values.join(","));
        assert_eq!(report.to_csv(), format!("{headings}\r\n{values}\r\n"));
    }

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
