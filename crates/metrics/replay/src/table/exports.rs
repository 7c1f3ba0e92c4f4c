//! Tests with small samples in the forms of the providers' exports. All values are made up.

use super::*;

/// The minute of 2025-10-26T00:00Z. Summer time ends an hour later.
const AUTUMN: i64 = 29_357_280;

fn read(files: &[&str], hints: &Hints) -> Result<(Table, Vec<String>), String> {
    let (mut table, mut understood) = (Table::default(), Vec::new());
    for file in files {
        let added = table.add(file, Times::Dated, hints);
        understood.extend(added.map_err(|error| format!("{error:#}"))?);
    }
    Ok((table, understood))
}

/// The values of a zone, by the minutes after [`AUTUMN`].
fn values(table: &Table, zone: &str, metric: &str) -> Vec<(i64, f64)> {
    let values = table.of(zone).unwrap()[metric].iter();
    values.map(|(at, value)| (at - AUTUMN, *value)).collect()
}

const SMARD: &str = "\u{feff}Datum von;Datum bis;Deutschland/Luxemburg [€/MWh] Originalauflösungen;∅ Anrainer DE/LU [€/MWh];Dänemark 1 [€/MWh]\r
26.10.2025 02:00;26.10.2025 03:00;80,00;1,00;-\r
26.10.2025 02:00;26.10.2025 03:00;-2,00;1,00;40,00\r
26.10.2025 03:00;26.10.2025 04:00;1.250,00;1,00;50,00\r
";
const ELECTRICITY_MAPS: &str = "Datetime (UTC),Country,Zone id,Carbon intensity gCO₂eq/kWh (direct),Carbon intensity gCO₂eq/kWh (Life cycle),Data source
2025-10-26 00:00:00,Denmark,DK-DK1,60,90,50hertz.com
";

#[test]
fn all_exports_of_the_same_prices_read_the_same() {
    for export in [
        SMARD,
        "Start date;End date;Germany/Luxembourg [€/MWh] Original resolutions
Oct 26, 2025 2:00 AM;Oct 26, 2025 3:00 AM;80.00
Oct 26, 2025 2:00 AM;Oct 26, 2025 3:00 AM;-2.00
Oct 26, 2025 3:00 AM;Oct 26, 2025 4:00 AM;1,250.00",
        "Datum;Anfang;Ende;Deutschland/Luxemburg [€/MWh]
26.10.2025;02:00;03:00;80\n26.10.2025;02:00;03:00;-2\n26.10.2025;03:00;04:00;1250",
        r#""MTU (CET/CEST)","Day-ahead Price [EUR/MWh]","Currency","BZN|DE-LU"
"30.03.2025 02:00 - 30.03.2025 03:00","",""
"26.10.2025 02:00 - 26.10.2025 03:00","80","EUR"
"26.10.2025 02:00 - 26.10.2025 03:00","-2","EUR"
"MTU (UTC)","Day-ahead Price [EUR/MWh]","Currency","BZN|DE-LU"
"26.10.2025 01:00 - 26.10.2025 02:00","-2","EUR"
"26.10.2025 02:00 - 26.10.2025 03:00","1250","EUR"
"26.10.2025 03:00 - 26.10.2025 04:00","N/A","""#,
        "MTU (CET/CEST),Area,Sequence,Day-ahead Price (EUR/MWh),Intraday Period (CET/CEST),Intraday Price (EUR/MWh)
26/10/2025 02:00:00 (CEST) - 26/10/2025 02:00:00 (CET),BZN|DE-LU,Sequence 1,80,,
26/10/2025 02:00:00 (CEST) - 26/10/2025 02:00:00 (CET),BZN|DE-LU,Sequence 2,77,,
26/10/2025 02:00:00 (CET) - 26/10/2025 03:00:00,BZN|DE-LU,Sequence 1,-2,,
26/10/2025 03:00:00 - 26/10/2025 03:15:00,BZN|DE-LU,Sequence 1,1250,,
26/10/2025 03:15:00 - 26/10/2025 03:30:00,BZN|DE-LU,Sequence 1,n/e,,",
        r#"Date (GMT+1),Nuclear,Day Ahead Auction (DE-LU),"CO2 Emission Allowances, Auction EU"
,Power (MW),"Price (EUR/MWh, EUR/tCO2)","Price (EUR/MWh, EUR/tCO2)"
2025-10-26T02:00+02:00,0,80,70
2025-10-26T02:00+01:00,0,-2,
2025-10-26T03:00+01:00,0,1250,"#,
        ",time,zone,price [ct/kWh]
0,2025-10-26T00:00Z,DE,8\n1,2025-10-26T01:00Z,DE,-0.2\n2,2025-10-26T02:00Z,DE,125",
        "HourUTC;HourDK;PriceArea;SpotPriceDKK;SpotPriceEUR
2025-10-26 02:00;2025-10-26 03:00;DE;9325,000000;1250,000000
2025-10-26 01:00;2025-10-26 02:00;DE;-14,920000;-2,000000
2025-10-26 00:00;2025-10-26 02:00;DE;596,800000;80,000000",
        "date,time,DE [EUR/MWh]
2025-10-26,00:00-01:00,80\n2025-10-26,01:00-02:00,-2\n2025-10-26,02:00-03:00,1250",
    ] {
        let (table, _) = read(&[export], &Hints::default()).unwrap();
        let expected = [(0, 0.08), (60, -0.002), (120, 1.25)];
        assert_eq!(values(&table, "DE", "price"), expected, "{export}");
    }
}

#[test]
fn carbon_is_read_under_its_other_usual_names() {
    let hints = Hints {
        zone: Some("DK1".to_owned()),
        ..Hints::default()
    };
    for export in [
        "Time,Carbon Intensity\n2025-10-26 00:00:00,51.5",
        "Minutes5UTC;Minutes5DK;PriceArea;CO2Emission\n2025-10-26 00:00;2025-10-26 02:00;DK1;51,5",
    ] {
        let (table, _) = read(&[export], &hints).unwrap();
        assert_eq!(values(&table, "DK1", "carbon"), [(0, 51.5)], "{export}");
    }
}

#[test]
fn files_of_two_providers_meet_in_one_zone() {
    let (table, understood) = read(&[SMARD, ELECTRICITY_MAPS], &Hints::default()).unwrap();
    assert_eq!(table.zones().count(), 2);
    assert_eq!(values(&table, "DK-DK1", "price"), [(60, 0.04), (120, 0.05)]);
    assert_eq!(values(&table, "DK1", "carbon"), [(0, 90.0)]);
    assert_eq!(
        understood[0],
        "price in EUR/MWh for DE, DK1; times in CET/CEST; 2025-10-26T00:00:00Z to 2025-10-26T02:00:00Z"
    );
    assert!(understood[1].contains("(Life cycle)`"), "{understood:?}");
    let left_out = table.left_out(|zone| ["de", "dk-dk1"].contains(&zone));
    assert!(
        left_out.len() == 1 && left_out[0].contains("Anrainer"),
        "{left_out:?}"
    );
}

#[test]
fn an_offset_that_looks_like_a_range_in_one_row_stays_an_offset() {
    let file = "time,zone,price
2025-10-26 01:00-03:00,BR,1\n2025-10-26 02:00-03:00,BR,2\n2025-10-26 03:00-03:00,BR,3";
    let (table, _) = read(&[file], &Hints::default()).unwrap();
    assert_eq!(values(&table, "BR", "price")[1], (300, 2.0));
}

#[test]
fn a_stray_offset_of_energy_charts_is_corrected_and_counted() {
    let file = "Datum (MEZ),Day Ahead Auktion (FR)\n,Preis (EUR/MWh)
2025-02-23T02:00+01:00,1\n2025-02-23T03:00+00:00,2\n2025-02-23T04:00+01:00,3";
    let (table, understood) = read(&[file], &Hints::default()).unwrap();
    let prices = values(&table, "FR", "price");
    assert_eq!(prices[1], (prices[0].0 + 60, 0.002));
    assert!(
        understood[0].contains("1 of them corrected"),
        "{understood:?}"
    );
}

#[test]
fn an_ambiguous_file_asks_for_a_flag_and_is_read_with_it() {
    let hints = Hints {
        zone: Some("FR".to_owned()),
        time_zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").ok(),
        skipped: vec!["retail".to_owned()],
    };
    for (file, flag) in [
        ("time,price\n2025-10-26T00:00Z,0.1", "--trace DE=FILE"),
        (
            "time (local),zone,price\n2025-10-26 02:00,FR,0.1",
            "--time-zone",
        ),
        (
            "time,zone,price\n2025-10-26 02:00,FR,0.1\n2025-10-26 02:00,FR,0.2",
            "--time-zone",
        ),
        (
            "time,zone,Retail price (EUR/kWh),Spot price (EUR/MWh)\n2025-10-26T00:00Z,FR,0.3,100",
            "--skip-column",
        ),
    ] {
        let error = read(&[file], &Hints::default()).unwrap_err();
        assert!(error.contains(flag), "{error}");
        let (table, _) = read(&[file], &hints).unwrap();
        assert_eq!(values(&table, "FR", "price")[0], (0, 0.1), "{file}");
    }
}

#[test]
fn other_currencies_skipped_times_and_contradictions_are_refused() {
    for (file, says) in [
        ("time,GB [GBP/MWh]\n0,50", "unknown unit"),
        (
            "MTU (UTC),Day-ahead Price [Currency/MWh],Currency,BZN|PL\n0,400,PLN",
            "line 2: the price is in PLN",
        ),
        (
            "time (CET),zone,price\n2025-03-30 02:00,FR,0.1",
            "does not exist in CET/CEST",
        ),
        (
            "time,zone,price\n2025-10-26T00:00Z,DE-LU,0.5",
            "and 0.08 in an earlier file",
        ),
    ] {
        let error = read(&[SMARD, file], &Hints::default()).unwrap_err();
        assert!(error.contains(says), "{error}");
    }
}
