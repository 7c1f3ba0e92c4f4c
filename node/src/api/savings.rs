//! `/v1/report`: the energy, carbon and cost of applications, and the hourly values of sites.
//!
//! The node answers from its own replica, so it also answers while it is cut off, unless it has
//! restarted meanwhile.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use http::{StatusCode, header};
use krake_access::rbac::Wanted;
use krake_access::roles::APPLICATIONS_OF_SITE;
use krake_kube_api::ApiError;
use krake_model::Timestamp;
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::GROUP;
use krake_node_federation::federation::Federation;
use krake_node_site::savings;
use krake_owner::world::World as _;
use krake_savings::{By, History, Period, Question, Report, Size, site_of};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use super::guard::Admitted;
use super::json::{Path, ProblemJson};
use super::{ApiState, scope};

pub(super) const PATH: &str = "/v1/report";
pub(super) const OF_SITE: &str = "/v1/report/sites/{site}";

/// How long a node that has just started waits for the leaders of the shards.
const CATCH_UP: Duration = Duration::from_secs(3);
/// Each computation holds the whole history in memory. Other requests wait in their slots.
static COMPUTING: Semaphore = Semaphore::const_new(2);

#[derive(Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
enum Format {
    Json,
    Csv,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    since: Option<String>,
    until: Option<Timestamp>,
    #[serde(default)]
    by: By,
    namespace: Option<String>,
    app: Option<String>,
    site: Option<String>,
    format: Option<Format>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiteSelection {
    since: Option<String>,
    until: Option<Timestamp>,
    backend: Option<String>,
}

fn read<T: DeserializeOwned>(query: Option<String>) -> Result<T, ApiError> {
    serde_urlencoded::from_str(&query.unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("the query cannot be read: {error}")))
}

fn period(since: Option<&str>, until: Option<Timestamp>) -> Result<Period, ApiError> {
    let (now, text) = (now(), since.unwrap_or("7d"));
    let since = match humantime::parse_duration(text) {
        Ok(age) => now.plus_millis(-i64::try_from(age.as_millis()).unwrap_or(i64::MAX)),
        Err(_) => serde_json::from_value(text.into()).map_err(|_| {
            ApiError::bad_request(
                "`since` must be a duration such as 7d, or a time such as 2026-03-01T00:00:00Z",
            )
        })?,
    };
    let until = until.unwrap_or(now);
    if until < since {
        let text = format!(
            "the period ends at {until}, before its start at {since}: correct `since` or `until`"
        );
        return Err(ApiError::bad_request(text));
    }
    Ok(Period { since, until, now })
}

/// The start and the end of the day of a testnet, if one has begun.
pub(super) fn played_day(shared: &ApiState) -> Option<[Timestamp; 2]> {
    serde_json::from_slice(&std::fs::read(shared.parts.day_file.as_ref()?).ok()?).ok()
}

/// The part of a period that lies in that day.
fn within_played_day(shared: &ApiState, period: Period) -> Period {
    played_day(shared).map_or(period, |[start, end]| {
        // The present stands still at the end of the day.
        let stopped = period.now.millis_since(end) as i64;
        let is_open = period.until == period.now;
        let since = period
            .since
            .as_millis()
            .saturating_sub(if is_open { stopped } else { 0 });
        Period {
            since: Timestamp::from_millis(since).max(start),
            until: period.until.min(end),
            ..period
        }
    })
}

/// Runs `work` with the history, outside the threads that serve requests.
async fn compute<T: Send + 'static>(
    shared: &ApiState,
    period: Period,
    work: impl FnOnce(&Federation, &History) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let period = within_played_day(shared, period);
    let federation = shared.parts.federation.clone();
    // Without the write that has ended an interval, the interval would count until now.
    if federation.catalog.catch_up_once(CATCH_UP).await.is_err() {
        return Err(ApiError::unavailable(
            "this node has not caught up with the catalog since its start, so its report could be wrong: ask another node, or run `krakectl doctor`",
        ));
    }
    let turn = COMPUTING.acquire().await;
    let computed = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let moment = federation.moment();
        let present = moment.sites().iter().map(|site| site.target.to_string());
        let days = savings::days(&federation.catalog);
        work(&federation, &History::new(days, present.collect(), period))
    });
    let failed = |error| ApiError::internal(format!("the report was not computed: {error}"));
    computed.await.map_err(failed)
}

pub(super) async fn report(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    RawQuery(query): RawQuery,
) -> Result<Response, ProblemJson> {
    let mut wanted: Selection = read(query)?;
    let period = period(wanted.since.as_deref(), wanted.until)?;
    let listing = |namespace: &str| Wanted::new("list", GROUP, "applications").of(namespace, "");
    let of_site = |site: &str| Wanted::new("list", GROUP, APPLICATIONS_OF_SITE).of("", site);
    let may_see_site = |site: &str| admitted.caller.may(&of_site(site));
    let names_site = wanted.site.is_some();
    let scope = scope::of(&shared.parts.federation.catalog, &admitted.caller);
    // The operator of a site sees what all namespaces have used there.
    wanted.site = wanted.site.or(scope.only_site().map(str::to_owned));
    let is_operator = wanted.site.as_deref().is_some_and(may_see_site);
    match &wanted.namespace {
        Some(_) if is_operator => {}
        Some(namespace) => admitted.caller.require(&listing(namespace))?,
        None if wanted.app.is_some() => {
            return Err(ApiError::bad_request("`app` needs `namespace`, too").into());
        }
        None if is_operator => {}
        None => scope::require_any(&scope, &admitted.caller)?,
    }
    let is_whole = match &wanted.namespace {
        Some(namespace) if scope.has_namespace(namespace) => true,
        _ => names_site && is_operator,
    };
    let limits = scope.limits().filter(|_| !is_whole).map(str::to_owned);
    let answer = compute(&shared, period, move |federation, history| {
        let is_unknown = |site: &&String| !history.has_site(site);
        if let Some(site) = wanted.site.as_ref().filter(is_unknown) {
            let detail = format!("there is no site `{site}`: `krakectl get sites` lists them");
            return ProblemJson::new(StatusCode::NOT_FOUND, "krake::unknown-site", detail)
                .into_response();
        }
        let runs = savings::runs(&federation.catalog, |namespace, name, place| {
            let is_at_site = is_operator && wanted.site.as_deref() == Some(site_of(place));
            wanted.namespace.as_ref().is_none_or(|one| one == namespace)
                && wanted.app.as_ref().is_none_or(|one| one == name)
                && (is_at_site || scope.has_namespace(namespace) || scope.has_site(site_of(place)))
        });
        let moment = federation.moment();
        let known = moment.sites().iter().filter(|site| site.total.pods > 0);
        let capacities = known.map(|site| (site.target.to_string(), Size::of(&site.total, &[])));
        let question = Question {
            capacities: &Vec::from_iter(capacities),
            by: wanted.by,
            site: wanted.site.as_deref(),
            lists_stays: wanted.app.is_some(),
        };
        let report = Report::new(history, runs, question);
        if wanted.format != Some(Format::Csv) {
            return Json(report).into_response();
        }
        let headers = [
            (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
            (
                header::CONTENT_DISPOSITION,
                "attachment; filename=\"krake-report.csv\"",
            ),
        ];
        (headers, report.to_csv()).into_response()
    });
    Ok(scope::with_limits(answer.await?, limits.as_deref()))
}

pub(super) async fn site(
    State(shared): State<ApiState>,
    Path(site): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ProblemJson> {
    let wanted: SiteSelection = read(query)?;
    let period = period(wanted.since.as_deref(), wanted.until)?;
    let place = match wanted.backend.filter(|backend| backend != "default") {
        Some(backend) => format!("{site}/{backend}"),
        None => site.clone(),
    };
    let answer = compute(&shared, period, move |federation, history| {
        let values = history.of_place(&place, savings::watts_of(&federation.catalog, &site));
        values
            .map(|values| Json(values).into_response())
            .ok_or_else(|| {
                let detail = format!("there is no site or backend `{place}`");
                ProblemJson::new(StatusCode::NOT_FOUND, "krake::unknown-site", detail)
            })
    });
    answer.await?
}
