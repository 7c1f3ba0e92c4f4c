//! The mocks answer in the formats of the providers, with values that are made up.

use axum::response::IntoResponse as _;
use http::StatusCode;
use serde_json::{Value, json};

use super::*;
use crate::ask::Asker;
use crate::now;
use crate::tests::serve;

const HOUR: i64 = 3600;

/// A value, and its future in seconds after `start`.
type Series = Result<(f64, Vec<(i64, f64)>), String>;

fn config(text: &str) -> GridConfig {
    toml::from_str(text).unwrap()
}

fn text(seconds: i64, format: &str) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap();
    time.strftime(format).to_string()
}

/// Asks a mock that has one answer for each request that contains all of some texts.
async fn ask(
    keys: &str,
    zone: &str,
    start: i64,
    answers: Vec<(Vec<&'static str>, Value)>,
) -> Vec<Series> {
    let url = serve(move |request| {
        let mut answers = answers.iter();
        let found = answers.find(|(parts, _)| parts.iter().all(|part| request.contains(part)));
        std::future::ready(match found.filter(|_| !request.contains("now")) {
            Some((_, answer)) => answer.to_string().into_response(),
            None => (StatusCode::NOT_FOUND, request).into_response(),
        })
    })
    .await;
    let mut all = Vec::new();
    for source in config(&format!("{keys}\nurl = '{url}/mirror/'"))
        .sources(zone)
        .unwrap()
    {
        let answers = Asker::new(source).ask().await.into_values();
        all.extend(answers.map(|answer| {
            let measured = answer?;
            let steps = measured.future.iter();
            let steps = steps.map(|(from, value)| (from.as_millis() / 1000 - start, *value));
            Ok((measured.value, steps.collect()))
        }));
    }
    all
}

#[tokio::test]
async fn energy_charts_gives_the_carbon_of_the_country_and_the_price_of_the_zone() {
    let start = now().as_millis() / 1000;
    let times = [-900, 0, 900, 1800].map(|offset| start + offset);
    let carbon = json!({"unix_seconds": times, "co2eq": [30.5, null, null, null],
        "co2eq_forecast": [null, 31.5, 28.0, null], "deprecated": false});
    let price = json!({"license_info": "CC BY 4.0", "unix_seconds": times,
        "price": [310, 125, -250, 500], "unit": "EUR / MWh", "deprecated": false});
    let answers = vec![
        (
            vec!["GET /mirror/co2eq?country=no&start=2", "Z&end=2"],
            carbon,
        ),
        (vec!["GET /mirror/price?bzn=NO2&start=2", "Z&end=2"], price),
    ];
    assert_eq!(
        ask("provider = 'energy-charts'", "NO-NO2", start, answers).await,
        [
            Ok((31.5, vec![(900, 28.0)])),
            Ok((0.125, vec![(900, -0.25), (1800, 0.5)]))
        ]
    );
}

#[tokio::test]
async fn neso_gives_the_carbon_of_great_britain() {
    let start = now().as_millis() / 60_000 * 60;
    let period = |offset: i64, forecast: u32| {
        let [from, to] = [0, 1800].map(|end| text(start + offset + end, "%FT%RZ"));
        let intensity = json!({"forecast": forecast, "actual": null, "index": "moderate"});
        json!({"from": from, "to": to, "intensity": intensity})
    };
    let answer = json!({"data": [period(-1800, 180), period(0, 171), period(1800, 150)]});
    let answers = vec![(vec!["GET /mirror/intensity/2", "Z/fw48h "], answer)];
    assert_eq!(
        ask("provider = 'neso'", "GB", start, answers).await,
        [Ok((171.0, vec![(1800, 150.0)]))]
    );
}

#[tokio::test]
async fn electricity_maps_gets_the_token_and_gives_prices_only_in_euros() {
    let start = now().as_millis() / 1000;
    let [first, second] = [0, HOUR].map(|offset| text(start + offset, "%FT%T.000Z"));
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "secret\n").unwrap();
    let path = token.path().display();
    let keys = format!("provider = 'electricity-maps'\ntoken_file = '{path}'");
    let ask_in = async |unit: &str| {
        let carbon = json!({"zone": "DK-DK2", "forecast": [
            {"carbonIntensity": 77, "datetime": first},
            {"carbonIntensity": 69, "datetime": second}]});
        let price = json!({"zone": "DK-DK2", "data": [
            {"datetime": first, "value": 125, "unit": unit},
            {"datetime": second, "value": 250, "unit": unit}]});
        let request = |path| vec![path, "?zone=DK-DK2&", "\"auth-token\": \"secret\""];
        let answers = vec![
            (request("/v4/carbon-intensity/forecast?"), carbon),
            (request("/v4/price-day-ahead/combined?"), price),
        ];
        ask(&keys, "dk2", start, answers).await
    };
    assert_eq!(
        ask_in("EUR/MWh").await,
        [
            Ok((77.0, vec![(HOUR, 69.0)])),
            Ok((0.125, vec![(HOUR, 0.25)]))
        ]
    );
    let refused = ask_in("DKK/MWh").await.remove(1).unwrap_err();
    assert!(refused.contains("EUR/MWh"), "{refused}");
}

#[test]
fn every_zone_has_valid_sources_at_each_of_its_providers() {
    let names = zones::ZONES
        .iter()
        .flat_map(|zone| [zone.key, zone.bidding]);
    for zone in names.chain(["GB", "US-CAL-CISO"]) {
        let providers = Provider::of_zone(zone);
        assert!(!providers.is_empty(), "{zone}");
        for provider in providers {
            let config = GridConfig {
                provider: Some(provider.name.to_owned()),
                token_file: provider.token_header.map(|_| "/token".into()),
                url: None,
            };
            for source in config.sources(zone).unwrap() {
                assert_eq!(source.check(), Ok(()), "{zone}");
            }
        }
    }
}

#[test]
fn the_credit_has_the_terms_of_the_zones_prices() {
    assert!(PROVIDERS[0].credit("DE").contains("SMARD.de"));
    assert!(PROVIDERS[0].credit("NO1").contains("internal use only"));
    assert!(!PROVIDERS[2].credit("NO1").contains("internal use only"));
}

#[test]
fn keys_that_cannot_be_used_say_what_to_write() {
    assert_eq!(config("").sources("DE"), Ok(Vec::new()));
    let charts = "provider = 'energy-charts'";
    for (keys, zone, says) in [
        ("provider = 'charts'", "DE", "write energy-charts or neso"),
        ("url = 'http://a'", "DE", "grid.provider is not set"),
        (charts, "", "needs site.location.grid_zone"),
        (charts, "N05", "did you mean `NO5`?"),
        (charts, "GB", "write neso or electricity-maps"),
        (
            "provider = 'electricity-maps'",
            "DE",
            "token_file is not set",
        ),
        (
            "provider = 'neso'\ntoken_file = '/t'",
            "GB",
            "takes no token",
        ),
        ("provider = 'neso'\nurl = 'mirror'", "GB", "grid.url cannot"),
        (
            "provider = 'neso'\nurl = 'http://a?b'",
            "GB",
            "grid.url cannot",
        ),
    ] {
        let (key, problem) = config(keys).sources(zone).unwrap_err();
        assert!(format!("{key} {problem}").contains(says), "{key} {problem}");
    }
}
