//! One client for each kubeconfig. A TLS handshake for each request would take the processor from
//! the nodes that a test waits for.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use http::Request;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

/// Time limit for a request, with its repetitions while the server asks for them.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// The pause before a watch that has ended starts again.
const REWATCH_AFTER: Duration = Duration::from_millis(200);
/// The longest wait for an event. A node that is frozen or cut off sends none.
const RESYNC_AFTER: Duration = Duration::from_secs(2);

/// Drives all connections, so that a client notices a closed one before its next request.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    runtime.expect("a runtime")
});

/// A client, and the contents of the files that it was made from. Tests change ports, tokens and
/// CAs.
struct Kept {
    client: Client,
    files: Vec<(PathBuf, Option<Vec<u8>>)>,
}

static CLIENTS: Mutex<BTreeMap<PathBuf, Kept>> = Mutex::new(BTreeMap::new());

async fn client(kubeconfig: &Path) -> anyhow::Result<Client> {
    let read = |path: &Path| (path.to_owned(), std::fs::read(path).ok());
    if let Some(kept) = CLIENTS.lock().get(kubeconfig)
        && kept.files.iter().all(|file| *file == read(&file.0))
    {
        return Ok(kept.client.clone());
    }
    let mut files = vec![read(kubeconfig)];
    let file = Kubeconfig::read_from(kubeconfig)?;
    let clusters = file.clusters.iter().filter_map(|one| one.cluster.as_ref());
    let authorities = clusters.filter_map(|cluster| cluster.certificate_authority.as_ref());
    files.extend(authorities.map(|path| read(Path::new(path))));
    let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    let client = Client::try_from(config)?;
    let kept = Kept {
        client: client.clone(),
        files,
    };
    CLIENTS.lock().insert(kubeconfig.to_owned(), kept);
    Ok(client)
}

/// Sends a request, and returns the body of the answer.
pub(crate) fn exchange(kubeconfig: &Path, request: Request<Vec<u8>>) -> anyhow::Result<String> {
    let (kubeconfig, (sender, answer)) = (kubeconfig.to_owned(), sync_channel(1));
    let asking = async move {
        let client = client(&kubeconfig).await?;
        Ok(tokio::time::timeout(ANSWER_WITHIN, client.request_text(request)).await??)
    };
    // The caller may be in another runtime, where `block_on` panics.
    RUNTIME.spawn(async move { sender.send(asking.await) });
    answer.recv().expect("the request does not panic")
}

/// A watch that only tells when something has changed. It outlasts restarts of its server.
pub(crate) struct Changes {
    changed: Receiver<()>,
    _watch: AbortOnDropHandle<()>,
}

impl Changes {
    pub(crate) fn watch(kubeconfig: &Path, path: String) -> Self {
        let (sender, changed) = sync_channel(1);
        // The start counts as a change, because an object that was deleted before it has no event.
        let note = move |_: &str| {
            let _ = sender.try_send(());
        };
        Self {
            changed,
            _watch: watch(kubeconfig, path, note),
        }
    }

    /// Waits until something may have changed since the last call.
    pub(crate) fn wait(&self) {
        let _ = self.changed.recv_timeout(RESYNC_AFTER);
    }
}

/// Calls `note` with each event of a watch, and with an empty text whenever the watch starts.
pub(crate) fn watch(
    kubeconfig: &Path,
    path: String,
    note: impl Fn(&str) + Send + Sync + 'static,
) -> AbortOnDropHandle<()> {
    let kubeconfig = kubeconfig.to_owned();
    AbortOnDropHandle::new(RUNTIME.spawn(async move {
        loop {
            // Tests kill servers, so a broken watch is no failure.
            let _ = follow(&kubeconfig, &path, &note).await;
            tokio::time::sleep(REWATCH_AFTER).await;
        }
    }))
}

async fn follow(
    kubeconfig: &Path,
    path: &str,
    note: &(impl Fn(&str) + Sync),
) -> anyhow::Result<()> {
    let request = Request::get(path).body(Vec::new())?;
    let events = client(kubeconfig).await?.request_stream(request).await?;
    let mut events = std::pin::pin!(events.lines());
    note("");
    while let Some(event) = events.try_next().await? {
        note(&event);
    }
    Ok(())
}
