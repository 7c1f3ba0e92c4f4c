//! Watches a kind, and pauses before it starts a broken watch again.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use krake_model::backoff::Backoff;
use kube::api::{Api, DynamicObject};
use kube::runtime::watcher::{Config, Error, Event, watcher};

/// After this many seconds, a watch ends and is opened again.
const WATCH_SECONDS: u32 = 280;
/// The pauses before a broken watch is restarted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// A watch that has lasted so long has worked, also if it had no event.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// The events and errors of a watch.
pub(crate) fn watch(
    api: Api<DynamicObject>,
    config: Config,
) -> BoxStream<'static, Result<Event<DynamicObject>, Error>> {
    let events = watcher(api, config.timeout(WATCH_SECONDS)).boxed();
    let state = (events, BACKOFF, false);
    stream::unfold(state, async |(mut events, mut backoff, has_failed)| {
        if has_failed {
            tokio::time::sleep(backoff.next_pause()).await;
        }
        let (begun, event) = (tokio::time::Instant::now(), events.next().await?);
        // `Init` comes before each attempt to list, and a list may work where a watch is forbidden.
        if matches!(event, Ok(Event::Apply(_) | Event::Delete(_))) || begun.elapsed() > QUIET_TIME {
            backoff.reset();
        }
        let has_failed = event.is_err();
        Some((event, (events, backoff, has_failed)))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kube::core::ApiResource;

    use super::*;
    use crate::backend::client_of;
    use crate::testing::{Fault, Objects, config};

    #[tokio::test]
    async fn a_list_that_fails_is_repeated_less_and_less_often() {
        let (cluster, directory) = (Arc::<Objects>::default(), tempfile::tempdir().unwrap());
        let fault = Fault {
            code: 403,
            ..Fault::default()
        };
        (cluster.faults.lock()).insert("/api/v1/nodes".to_owned(), vec![fault; 100]);
        let path = config(directory.path(), &cluster.serve().await).kubeconfig;
        let (client, _) = client_of(path.as_deref(), None, None).await.unwrap();
        let nodes = ApiResource::erase::<k8s_openapi::api::core::v1::Node>(&());
        let errors = watch(Api::all_with(client, &nodes), Config::default());
        let errors = errors.filter(|event| std::future::ready(event.is_err()));
        let begun = std::time::Instant::now();
        assert_eq!(errors.take(5).count().await, 5);
        // Four pauses that did not grow would take 0.8 s.
        assert!(begun.elapsed() > Duration::from_millis(1400));
    }
}
