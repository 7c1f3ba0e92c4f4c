//! Sources that answer as their manuals say, and worse ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use http::StatusCode;
use http_body_util::BodyExt as _;
use krake_model::Timestamp;
use serde_json::json;

use super::ask::{Answers, Asker, STEPS_MAX};
use super::client::ANSWER_BYTES_MAX;
use crate::now;

/// Starts a server that answers each request with what `answer` makes of its path, headers and
/// body.
pub(crate) async fn serve<F>(answer: impl Fn(String) -> F + Clone + Send + Sync + 'static) -> String
where
    F: Future<Output = Response> + Send,
{
    let handler = move |request: Request| {
        let answer = answer.clone();
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body = String::from_utf8_lossy(&body).into_owned();
            answer(format!(
                "{} {} {:?}\n{body}",
                parts.method, parts.uri, parts.headers
            ))
            .await
        }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let router = Router::new().fallback(handler);
        axum::serve(listener, router).await.unwrap();
    });
    format!("http://{address}")
}

fn source(text: &str) -> Asker {
    Asker::new(toml::from_str(text).unwrap())
}

fn value(answers: &Answers, name: &str) -> Result<f64, String> {
    answers[name].clone().map(|measured| measured.value)
}

#[tokio::test]
async fn a_document_is_asked_for_once_and_with_the_newest_token() {
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    let url = serve(move |request| {
        count.fetch_add(1, Ordering::SeqCst);
        async move {
            if !request.contains("\"auth-token\": \"new\"") {
                let body = r#"{"message":"Unauthorized"}"#;
                return (StatusCode::UNAUTHORIZED, body).into_response();
            }
            r#"{"carbonIntensity":302,"prices":[30,42.5],"datetime":"2018-04-25T18:07:00.350Z"}"#
                .into_response()
        }
    })
    .await;
    let directory = tempfile::tempdir().unwrap();
    let token = directory.path().join("token");
    std::fs::write(&token, "old\n").unwrap();
    let mut asker = source(&format!(
        "type = 'http'\nurl = '{url}/latest?zone=DE'\ntoken_file = '{}'\ntoken_header = 'auth-token'\n\
         [metrics]\ncarbon = {{query = 'carbonIntensity', time = 'datetime'}}\n\
         price = {{query = '$.prices[-1]', factor = 0.001}}\nerf = 'none'",
        token.display()
    ));
    let refused = value(&asker.ask().await, "carbon").unwrap_err();
    assert!(
        refused.contains("401 Unauthorized: Unauthorized"),
        "{refused}"
    );
    std::fs::write(&token, "new\n").unwrap();
    let answers = asker.ask().await;
    assert_eq!(asked.load(Ordering::SeqCst), 2);
    let carbon = answers["carbon"].clone().unwrap();
    assert_eq!(
        (carbon.value, carbon.at),
        (302.0, Timestamp::from_millis(1_524_679_620_350))
    );
    assert_eq!(value(&answers, "price"), Ok(0.0425));
    assert!(answers["price"].as_ref().unwrap().at > carbon.at);
    assert!(
        value(&answers, "erf")
            .unwrap_err()
            .contains("nothing at $.none")
    );
}

#[tokio::test]
async fn headers_follow_redirections_only_within_their_server() {
    let count = |request: &str| {
        let has = |header: &str| u8::from(request.contains(header));
        format!(
            "tenant {}\nagent {}\n",
            has("\"x-scope-orgid\": \"lab\""),
            has("krake-node/")
        )
        .into_response()
    };
    let other = serve(move |request| async move { count(&request) }).await;
    let url = serve(move |request| {
        let next = match request.split(' ').nth(1) {
            Some("/near") => Some("/".to_owned()),
            Some("/far") => Some(other.clone()),
            _ => None,
        };
        async move {
            next.map_or_else(
                || count(&request),
                |next| (StatusCode::FOUND, [("location", next)]).into_response(),
            )
        }
    })
    .await;
    for (path, tenant) in [("near", 1.0), ("far", 0.0)] {
        let text = format!(
            "type = 'http'\nurl = '{url}/{path}'\nheaders.X-Scope-OrgID = 'lab'\nmetrics = {{a = 'tenant', b = 'agent'}}"
        );
        let answers = source(&text).ask().await;
        assert_eq!(
            (value(&answers, "a"), value(&answers, "b")),
            (Ok(tenant), Ok(1.0))
        );
    }
}

#[tokio::test]
async fn an_old_value_has_a_warning_and_a_forecast_is_refused() {
    let seconds = now().as_millis() / 1000;
    let body = format!(
        r#"{{"v":3,"old":{},"later":{}}}"#,
        seconds - 40 * 86_400,
        seconds + 3600
    );
    let url = serve(move |_| std::future::ready(body.clone().into_response())).await;
    let text = format!(
        "type = 'http'\nurl = '{url}'\nmetrics = {{a = {{query = 'v', time = 'old'}}, b = {{query = 'v', time = 'later'}}}}"
    );
    let answers = source(&text).ask().await;
    assert!(
        answers["a"]
            .clone()
            .unwrap()
            .warning
            .unwrap()
            .ends_with("too old: it was measured 40 days ago")
    );
    assert!(value(&answers, "b").unwrap_err().contains("in the future"));
}

#[tokio::test]
async fn a_future_has_the_metrics_unit_and_limits() {
    let start = now().as_millis() - 1000;
    for (step, count) in [(1_800_000, 96), (60_250, STEPS_MAX)] {
        let times = Vec::from_iter((0..1000).map(|number| start + number * step));
        let body = json!({"v": vec![250; 1000], "t": times}).to_string();
        let url = serve(move |_| std::future::ready(body.clone().into_response())).await;
        let text = format!(
            "type = 'http'\nurl = '{url}'\nmetrics.a = {{query = 'v', time = 't', factor = 0.001}}"
        );
        let future = source(&text).ask().await["a"].clone().unwrap().future;
        assert_eq!(future[0], (Timestamp::from_millis(start + step), 0.25));
        assert_eq!(future.len(), count);
    }
}

/// The answers have the shapes that the services document, with values that are made up.
#[tokio::test]
async fn the_sources_in_the_manual_read_the_answers_of_their_services() {
    let hour = now().as_millis() / 3_600_000 * 3600;
    let text = |time: i64| {
        jiff::Timestamp::from_second(time)
            .unwrap()
            .strftime("%FT%RZ")
            .to_string()
    };
    let period = |start: i64, price: f64| json!({"start_timestamp": start * 1000, "end_timestamp": (start + 3600) * 1000, "marketprice": price, "unit": "Eur/MWh"});
    let manual = include_str!("../../../../docs/operate/metric-sources.md");
    for (name, answer, expected) in [
        (
            "electricity-maps",
            json!({"zone": "DE", "carbonIntensity": 288, "datetime": text(hour)}),
            288.0,
        ),
        (
            "awattar",
            json!({"object": "list", "data": [period(hour, -125.0), period(hour + 7200, 90.0)]}),
            -0.125,
        ),
    ] {
        let mut blocks = manual
            .split("```")
            .flat_map(|block| block.split("[[metric_sources]]"));
        let block = blocks
            .find(|block| block.contains(&format!("name = \"{name}\"")))
            .unwrap();
        let mut table: toml::Table = block.replace("[metric_sources.", "[").parse().unwrap();
        table.retain(|key, _| !key.starts_with("token"));
        table["url"] = serve(move |_| std::future::ready(answer.to_string().into_response()))
            .await
            .into();
        let answers = Asker::new(table.try_into().unwrap()).ask().await;
        assert_eq!(
            value(&answers, answers.keys().next().unwrap()),
            Ok(expected),
            "{name}"
        );
    }
}

#[tokio::test]
async fn bad_servers_are_given_up_and_named() {
    let url = serve(|request| async move {
        if request.starts_with("GET /huge") {
            let piece = Bytes::from(vec![b' '; ANSWER_BYTES_MAX / 4]);
            let body = stream::repeat(piece).map(Ok::<_, std::io::Error>);
            return Body::from_stream(body).into_response();
        }
        if request.starts_with("GET /slow") {
            std::future::pending::<()>().await;
        }
        if request.starts_with("GET /moved") {
            return (StatusCode::FOUND, [("location", "/moved")]).into_response();
        }
        "<html>It works!</html>".into_response()
    })
    .await;
    for (path, says) in [
        ("huge", "more than 1048576 bytes"),
        ("slow", "no answer within 300ms"),
        ("moved", "redirects more than 10 times"),
        ("page", "a web page"),
    ] {
        let begun = Instant::now();
        let mut asker = source(&format!(
            "type = 'http'\nurl = '{url}/{path}'\ntimeout = '300ms'\nmetrics.carbon = 'c'"
        ));
        let problem = value(&asker.ask().await, "carbon").unwrap_err();
        assert!(problem.contains(says), "{path}: {problem}");
        assert!(begun.elapsed() < Duration::from_secs(5), "{path}");
    }
}

#[tokio::test]
async fn a_slow_query_leaves_the_others_their_values() {
    let url = serve(|request| async move {
        if request.contains("query=slow") {
            std::future::pending::<()>().await;
        }
        assert!(request.contains("&timeout=0.5 "), "{request}");
        r#"{"status":"success","data":{"resultType":"scalar","result":[1,"5"]}}"#.into_response()
    })
    .await;
    let many: String = (0..60).map(|number| format!("m{number} = 'q'\n")).collect();
    let mut asker = source(&format!(
        "type = 'prometheus'\nurl = '{url}/'\ntimeout = '500ms'\n[metrics]\na = 'slow'\n{many}"
    ));
    let answers = asker.ask().await;
    assert_eq!(
        value(&answers, "a"),
        Err("no answer within 500ms".to_owned())
    );
    assert_eq!(answers.values().filter(|answer| answer.is_ok()).count(), 60);
}

#[tokio::test]
async fn influxdb_2_is_asked_in_flux() {
    let url = serve(|request| async move {
        assert!(
            request.starts_with("POST /api/v2/query?org=my+org "),
            "{request}"
        );
        assert!(request.contains("application/vnd.flux"), "{request}");
        if request.ends_with("\nbad") {
            let body = r#"{"code":"invalid","message":"undefined identifier bad"}"#;
            return (StatusCode::BAD_REQUEST, body).into_response();
        }
        ",result,table,_time,_value\r\n,_result,0,2018-04-25T18:07:00Z,412.5\r\n\r\n"
            .into_response()
    })
    .await;
    let mut asker = source(&format!(
        "type = 'influxdb'\nurl = '{url}'\norg = 'my org'\n[metrics]\ncarbon = 'from()'\nprice = 'bad'"
    ));
    let answers = asker.ask().await;
    assert_eq!(value(&answers, "carbon"), Ok(412.5));
    let problem = value(&answers, "price").unwrap_err();
    assert!(problem.ends_with("undefined identifier bad"), "{problem}");
}

#[tokio::test]
async fn ksqldb_is_asked_as_krakes_provider_does_and_may_never_end() {
    let url = serve(|request| async move {
        let (_, body) = request.rsplit_once('\n').unwrap();
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let row = "[{\"header\":{\"queryId\":\"a\"}},\n{\"row\":{\"columns\":[0.9]}},\n";
        if body["ksql"] == "SELECT V FROM M WHERE N = 'heat';" {
            return format!("{row}{{\"finalMessage\":\"Limit Reached\"}}]").into_response();
        }
        assert_eq!(body["ksql"], "SELECT V FROM M EMIT CHANGES;");
        let first = stream::once(async move { Ok::<_, std::io::Error>(row) });
        Body::from_stream(first.chain(stream::pending())).into_response()
    })
    .await;
    let mut asker = source(&format!(
        "type = 'ksqldb'\nurl = '{url}'\ntable = 'M'\ncomparison_column = 'N'\nvalue_column = 'V'\n\
         [metrics]\nheat = 'heat'\nerf = 'SELECT V FROM M EMIT CHANGES'"
    ));
    let answers = asker.ask().await;
    assert_eq!(value(&answers, "heat"), Ok(0.9));
    assert_eq!(value(&answers, "erf"), Ok(0.9));
}

#[tokio::test]
async fn a_file_that_is_still_written_is_read_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("grid.prom");
    let mut asker = source(&format!(
        "type = 'file'\npath = '{}'\n[metrics]\ncarbon = 'carbon'\nprice = 'price'",
        path.display()
    ));
    let missing = value(&asker.ask().await, "carbon").unwrap_err();
    assert!(missing.contains("No such file"), "{missing}");
    std::fs::write(&path, "carbon 412.5\nprice 0.1").unwrap();
    let written = path.clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(300)).await;
        std::fs::write(&written, "carbon 412.5\nprice 0.125\n").unwrap();
    });
    let answers = asker.ask().await;
    assert_eq!(value(&answers, "price"), Ok(0.125));
    assert!(now().millis_since(answers["carbon"].as_ref().unwrap().at) < 5000);

    std::fs::write(&path, "carbon 41").unwrap();
    let broken = value(&asker.ask().await, "carbon").unwrap_err();
    assert!(broken.contains("not complete"), "{broken}");
    let mut asker = source("type = 'file'\npath = '/dev/zero'\nmetrics.carbon = 'c'");
    let device = value(&asker.ask().await, "carbon").unwrap_err();
    assert!(device.contains("is not a file"), "{device}");
}
