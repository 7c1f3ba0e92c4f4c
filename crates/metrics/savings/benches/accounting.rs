//! What the accounts of a site with 3,000 applications cost, and how long a report takes.
//!
//! `cargo bench -p krake-savings --bench accounting`. Each application is replaced once a day.
#![allow(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Instant;

use krake_model::{AppKey, AppUid, Timestamp};
use krake_savings::{
    Book, Changes, History, Hour, Period, Pod, Question, Report, Resident, Size, Watts,
};
use serde_json::json;

const APPLICATIONS: i64 = 3000;
const DAY: i64 = 24 * 3_600_000;
/// The most that accounting may take of one core, in percent.
const PERCENT_MAX: f64 = 0.2;

fn describe(pod: &Pod) -> (AppKey, Resident) {
    (
        AppKey::new("default", pod.account.to_string()),
        Resident::default(),
    )
}

fn account_a_day() -> Changes {
    let hour = Hour::default();
    let metrics = [("carbon", 300.0), ("price", 0.1), ("pue", 1.2)];
    let metrics = BTreeMap::from(metrics.map(|(name, value)| (name.to_owned(), value)));
    let mut book = Book::new("oslo", hour, Watts::default(), None, Vec::new());
    let (mut days, mut runs) = (Vec::new(), BTreeMap::new());
    for now in (0..=DAY).step_by(hour.sampled_every() as usize) {
        let numbers = (0..APPLICATIONS).map(|number| number + now * APPLICATIONS / DAY);
        let pods = numbers.map(|number| Pod {
            id: number.unsigned_abs(),
            account: AppUid::new(uuid::Uuid::from_u128(number as u128)),
            stamp: Some(0),
            size: Size {
                cores: 1.0,
                gib: 1.0,
                ..Size::default()
            },
            from: now,
            to: None,
        });
        book.sample(now, &metrics, &Vec::from_iter(pods), describe);
        if now % hour.saved_every() == 0 {
            let changes = book.take_changes();
            black_box(json!([changes.days, changes.runs]).to_string());
            days = changes.days;
            runs.extend(changes.runs.into_iter().map(|run| (run.uid, run)));
        }
    }
    let runs = runs.into_values().collect();
    Changes { days, runs }
}

fn main() {
    let begun = Instant::now();
    let stored = account_a_day();
    let percent = 100.0 * begun.elapsed().as_millis() as f64 / DAY as f64;
    println!("accounting of {APPLICATIONS} applications: {percent:.4} % of a core");
    let now = Timestamp::from_millis(DAY);
    let period = Period {
        since: Timestamp::default(),
        until: now,
        now,
    };
    let begun = Instant::now();
    let history = History::new(stored.days, [].into(), period);
    let report = Report::new(&history, stored.runs, Question::default());
    let (count, time) = (report.groups.len(), begun.elapsed());
    println!("report of a day with {count} applications: {time:.0?}");
    assert!(percent <= PERCENT_MAX);
}
