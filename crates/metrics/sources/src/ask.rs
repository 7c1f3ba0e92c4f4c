//! Asks one source for the values of all its metrics.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE};
use krake_model::Timestamp;
use krake_model::legacy::TOO_OLD;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::answer::Sample;
use super::client::{ANSWER_BYTES_MAX, Client, Credentials, credentials, url};
use super::document::Document;
use super::{address, flux, influxql, ksqldb, prometheus};
use crate::config::{MetricQuery, MetricSource, SourceKind};
use crate::now;

/// Queries that a server gets at the same time.
const QUERIES_MAX: usize = 4;
/// A file that changed this recently may still be written.
const WRITING: Duration = Duration::from_secs(5);
/// Time until a file that is not complete is read again.
const AGAIN: Duration = Duration::from_millis(250);
/// How often a file that is not complete is read.
const READS_MAX: usize = 4;
/// How far the clock of a server may be ahead, in milliseconds.
pub(crate) const CLOCK_OFF_MS: i64 = 120_000;
/// A value is too old after this many intervals of its source.
const OLD_INTERVALS: u32 = 10;
/// It is not too old before this time. Many sources are asked far more often than they measure.
const OLD_MIN: Duration = Duration::from_secs(25 * 3600);
/// How far ahead the future of a metric is kept, in milliseconds. Markets and forecasts rarely
/// reach further.
const FUTURE_MS: i64 = 48 * 3_600_000;
/// The most steps in the future of a metric: 48 hours in steps of 5 minutes.
pub const STEPS_MAX: usize = 576;

/// A value in the unit of its metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Measured {
    /// The value.
    pub value: f64,
    /// The time of the measurement, by this machine's clock.
    pub at: Timestamp,
    /// What the source says about the value's quality.
    pub warning: Option<String>,
    /// Whether the value is far older than its source's interval. The warning then says so.
    pub is_too_old: bool,
    /// The values after this one, sorted, each with the time from which it holds. They reach at
    /// most 48 hours ahead, in at most [`STEPS_MAX`] steps.
    pub future: Vec<(Timestamp, f64)>,
}

/// The values of a source's metrics, or why there are none.
pub type Answers = BTreeMap<String, Result<Measured, String>>;

/// A file with the time of its last change.
type Contents = Result<(Vec<u8>, Timestamp), String>;

/// Asks a source again and again.
#[derive(Debug)]
pub struct Asker {
    source: Arc<MetricSource>,
    client: Option<Client>,
    /// A read that has not returned yet, as from a network file system that hangs.
    reading: Option<JoinHandle<Contents>>,
}

impl Asker {
    /// Prepares requests to a source. Nothing is sent yet.
    pub fn new(source: MetricSource) -> Self {
        Self {
            source: Arc::new(source),
            client: None,
            reading: None,
        }
    }

    /// Asks for all metrics. The answer takes at most the source's interval.
    pub async fn ask(&mut self) -> Answers {
        let asked = match self.source.kind {
            SourceKind::File => self.ask_file().await,
            SourceKind::Http => self.ask_document().await,
            _ => self.ask_server().await,
        };
        let mut answers: Answers = asked.unwrap_or_else(|problem| {
            let names = self.source.metrics.keys().cloned();
            names.map(|name| (name, Err(problem.clone()))).collect()
        });
        let limit = OLD_MIN.max(self.source.interval * OLD_INTERVALS);
        for measured in answers.values_mut().flatten() {
            let age = Duration::from_millis(now().millis_since(measured.at));
            if age > limit {
                let days = age.as_secs() / 86_400;
                let days = if days == 1 {
                    "a day".to_owned()
                } else {
                    format!("{days} days")
                };
                measured.is_too_old = true;
                measured.warning = Some(format!("{TOO_OLD}: it was measured {days} ago"));
            }
        }
        answers
    }

    /// A client for the server, and credentials for it.
    async fn client(&mut self) -> Result<(Client, Credentials), String> {
        let credentials = credentials(&self.source).await?;
        let client = Client::new(&self.source, self.client.take()).await?;
        self.client = Some(client.clone());
        Ok((client, credentials))
    }

    async fn ask_server(&mut self) -> Result<Answers, String> {
        let (client, credentials) = self.client().await?;
        let (source, limit) = (&self.source, self.source.time_limit());
        let asked = source.metrics.iter().map(|(name, wanted)| {
            let (client, credentials) = (client.clone(), credentials.clone());
            let (source, name, wanted) = (Arc::clone(source), name.clone(), wanted.clone());
            async move {
                let query = query(&source, &client, &credentials, &wanted);
                let answer = timeout(limit, query).await;
                (name, answer.unwrap_or_else(|_| Err(late(limit))))
            }
        });
        let asked: Vec<_> = asked.collect();
        let mut asked = stream::iter(asked).buffer_unordered(QUERIES_MAX);
        let mut answers = Answers::new();
        let all = async {
            while let Some((name, answer)) = asked.next().await {
                answers.insert(name, answer);
            }
        };
        // A server that hangs must not delay the next round.
        let is_late = timeout(source.interval, all).await.is_err();
        drop(asked);
        for name in source.metrics.keys() {
            let unanswered = || Err("the other queries took too long".to_owned());
            answers.entry(name.clone()).or_insert_with(unanswered);
        }
        if is_late || answers.values().all(Result::is_err) {
            // Its connections may be dead without a notice.
            self.client = None;
        }
        Ok(answers)
    }

    async fn ask_document(&mut self) -> Result<Answers, String> {
        let (client, credentials) = self.client().await?;
        let (begun, limit) = (now(), self.source.time_limit());
        let address = address::at(self.source.url.as_deref().unwrap_or_default(), begun)?;
        let request = Request::get(address).header(ACCEPT, "application/json, text/plain;q=0.9");
        let answer = client.send(request, String::new(), &credentials, |_| false);
        let answer = timeout(limit, answer).await;
        let answer = answer.unwrap_or_else(|_| Err(late(limit)));
        if answer.is_err() {
            self.client = None;
        }
        let document = Document::read(&answer?);
        let document = document.map_err(|problem| format!("the answer is no document: {problem}"));
        Ok(find_all(&self.source, &document?, begun, begun))
    }

    async fn ask_file(&mut self) -> Result<Answers, String> {
        let path = self.source.path.clone().unwrap_or_default();
        let mut reads = 1;
        loop {
            let reading = self.reading.take().unwrap_or_else(|| {
                let path = path.clone();
                tokio::task::spawn_blocking(move || read_file(&path))
            });
            let reading = self.reading.insert(reading);
            let limit = self.source.time_limit();
            let Ok(read) = timeout(limit, reading).await else {
                return Err(format!("{} cannot be read: its disk hangs", path.display()));
            };
            self.reading = None;
            let (bytes, changed_at) = read.map_err(|error| error.to_string())??;
            let document = Document::read(&bytes);
            let answers = document
                .map(|document| find_all(&self.source, &document, changed_at, now()))
                .map_err(|problem| format!("{}: {problem}", path.display()));
            let is_whole = matches!(&answers, Ok(all) if all.values().all(Result::is_ok));
            let is_new = now().millis_since(changed_at) < WRITING.as_millis() as u64;
            if is_whole || !is_new || reads == READS_MAX {
                return answers;
            }
            reads += 1;
            tokio::time::sleep(AGAIN).await;
        }
    }
}

fn late(limit: Duration) -> String {
    format!("no answer within {}", humantime::format_duration(limit))
}

/// Finds all metrics of a source in a document. Values without a time of their own were measured at
/// `at`.
fn find_all(
    source: &MetricSource,
    document: &Document,
    at: Timestamp,
    latest: Timestamp,
) -> Answers {
    let metrics = source.metrics.iter();
    let found = metrics.map(|(name, wanted)| {
        let sample = document.find(wanted, latest.as_millis() as f64 / 1000.0);
        (
            name.clone(),
            sample.and_then(|sample| convert(sample, wanted, at, latest)),
        )
    });
    found.collect()
}

/// Converts a value and its future to the metric's unit. Refuses a value whose own time is after
/// `latest`.
fn convert(
    sample: Sample,
    wanted: &MetricQuery,
    at: Timestamp,
    latest: Timestamp,
) -> Result<Measured, String> {
    let value = sample.value * wanted.factor;
    if !value.is_finite() {
        return Err(format!(
            "{} times the factor is not a finite number",
            sample.value
        ));
    }
    let timestamp = |seconds: f64| Timestamp::from_millis((seconds * 1000.0).round() as i64);
    let own = sample.time.map(timestamp);
    if let Some(own) = own.filter(|own| *own > latest.plus_millis(CLOCK_OFF_MS)) {
        return Err(format!(
            "its time is in the future ({}): select the value that holds now, and check the time zone",
            own.to_seconds_string()
        ));
    }
    let future = sample.future.into_iter();
    let future = future
        .map(|(from, value)| (timestamp(from), value * wanted.factor))
        .take_while(|(from, value)| *from <= latest.plus_millis(FUTURE_MS) && value.is_finite());
    Ok(Measured {
        value,
        at: own.unwrap_or(at).min(latest),
        warning: sample.warning,
        is_too_old: false,
        future: future.take(STEPS_MAX).collect(),
    })
}

async fn query(
    source: &MetricSource,
    client: &Client,
    credentials: &Credentials,
    wanted: &MetricQuery,
) -> Result<Measured, String> {
    let begun = now();
    if source.kind == SourceKind::Prometheus {
        let mut sample = instant(source, client, credentials, &wanted.query).await?;
        // The time of the answer is that of the query, by the server's clock, which may be off.
        let asked_at = sample.time.take();
        if let Some(time) = &wanted.time {
            let measured_at = instant(source, client, credentials, time).await;
            let measured_at = measured_at.map_err(|problem| format!("time: {problem}"))?;
            let age = asked_at.unwrap_or(measured_at.value) - measured_at.value;
            sample.time = Some(begun.as_millis() as f64 / 1000.0 - age);
        }
        return convert(sample, wanted, begun, begun);
    }
    let send = |request, body| client.send(request, body, credentials, |_| false);
    let sample = match (source.kind, &source.database, &source.org) {
        (SourceKind::Influxdb, Some(database), _) => {
            let parameters = [("db", &**database), ("q", &*wanted.query), ("epoch", "ms")];
            let request = Request::get(url(source, "/query", &parameters)?);
            influxql::read(&send(request, String::new()).await?)
        }
        (SourceKind::Influxdb, _, org) => {
            let org = org.as_deref().unwrap_or_default();
            let request = Request::post(url(source, "/api/v2/query", &[("org", org)])?)
                .header(CONTENT_TYPE, "application/vnd.flux")
                .header(ACCEPT, "application/csv");
            flux::read(&send(request, wanted.query.clone()).await?)
        }
        _ => {
            let statement = ksqldb::statement(source, &wanted.query);
            let is_endless = ksqldb::is_endless(&statement);
            let request = Request::post(url(source, "/query", &[])?)
                .header(CONTENT_TYPE, "application/vnd.ksql.v1+json")
                .header(ACCEPT, "application/vnd.ksql.v1+json");
            let body = json!({"ksql": statement, "streamsProperties": {}}).to_string();
            let is_enough = |body: &[u8]| is_endless && ksqldb::has_row(body);
            ksqldb::read(&client.send(request, body, credentials, is_enough).await?)
        }
    };
    convert(sample?, wanted, begun, begun)
}

/// An instant query of Prometheus.
async fn instant(
    source: &MetricSource,
    client: &Client,
    credentials: &Credentials,
    query: &str,
) -> Result<Sample, String> {
    let limit = source.time_limit().as_secs_f64().to_string();
    let parameters = [("query", query), ("timeout", &limit)];
    let request = Request::get(url(source, "/api/v1/query", &parameters)?);
    let answer = client.send(request, String::new(), credentials, |_| false);
    prometheus::read(&answer.await?)
}

fn read_file(path: &Path) -> Contents {
    let unreadable = |error| format!("cannot read {}: {error}", path.display());
    // A pipe would block for ever.
    let kind = std::fs::metadata(path).map_err(unreadable)?;
    if !kind.is_file() {
        return Err(format!("{} is not a file", path.display()));
    }
    let file = File::open(path).map_err(unreadable)?;
    let mut bytes = Vec::new();
    let mut limited = (&file).take(ANSWER_BYTES_MAX as u64 + 1);
    limited.read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > ANSWER_BYTES_MAX {
        return Err(format!(
            "{} has more than {ANSWER_BYTES_MAX} bytes",
            path.display()
        ));
    }
    let changed = file.metadata().and_then(|data| data.modified());
    let changed = changed.map_err(unreadable)?;
    let changed = jiff::Timestamp::try_from(changed).map_err(|error| error.to_string())?;
    Ok((bytes, Timestamp::from_millis(changed.as_millisecond())))
}
