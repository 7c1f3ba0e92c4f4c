//! The connection to the cluster. It is replaced when the kubeconfig changes, or when the cluster
//! was rolled back or replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper_util::client::proxy::matcher::Intercept;
use krake_driver::{BackendError, Code};
use kube::api::ListParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use tokio::sync::mpsc;
use tracing::warn;

use super::observe::notice_trouble;
use super::{Config, Inner, KubernetesBackend, notice};
use crate::cache::Cache;
use crate::client::{client, proxy_of};
use crate::cluster::{Cluster, call, call_unless};

/// How long the driver waits before it logs the same connection error again.
const TOLD_AGAIN: Duration = Duration::from_secs(3600);

/// The connection error that was logged last, with a hash of the kubeconfig that was tried.
#[derive(Debug, Default)]
pub(super) struct Complaint(Option<(Option<blake3::Hash>, String, Instant)>);

impl Complaint {
    /// Whether the error is new and should be logged. If so, remembers it as logged.
    fn is_news(&mut self, tried: Option<blake3::Hash>, why: &str, now: Instant) -> bool {
        let is_known = self.0.as_ref().is_some_and(|(before, told, at)| {
            *before == tried && told == why && now.duration_since(*at) < TOLD_AGAIN
        });
        if !is_known {
            self.0 = Some((tried, why.to_owned(), now));
        }
        !is_known
    }
}

/// A client for the cluster of a kubeconfig, and the context that it uses: `context`, or else
/// `before` if the kubeconfig has it, or else the current one. Without a kubeconfig, the service
/// account of the pod or the user's kubeconfig is used.
pub(crate) async fn client_of(
    path: Option<&Path>,
    context: Option<String>,
    before: Option<String>,
) -> Result<(kube::Client, Option<String>), BackendError> {
    let unusable = |error: String| {
        let path = path.map_or_else(
            || "the default kubeconfig".to_owned(),
            |p| p.display().to_string(),
        );
        BackendError::new(Code::Unreachable, format!("{path} cannot be used: {error}"))
    };
    let read = match path {
        Some(path) => Kubeconfig::read_from(path),
        None => Kubeconfig::read(),
    };
    let named = match read {
        Ok(kubeconfig) => named_cluster(kubeconfig, context, before).await,
        Err(error) => Err(error.to_string()),
    };
    let (context, client) = match named {
        Ok((context, config, proxy)) => (context, client(config, proxy)),
        Err(error) if path.is_some() => return Err(unusable(error)),
        // The node runs in a pod of its cluster, or there is no cluster.
        Err(error) => {
            let own = kube::Config::incluster().map_err(|_| unusable(error))?;
            (None, client(own, None))
        }
    };
    Ok((client.map_err(unusable)?, context))
}

impl Inner {
    pub(super) async fn connect(
        config: &Config,
        before: Option<String>,
        changes: tokio::sync::broadcast::Sender<krake_model::AppUid>,
    ) -> Result<Arc<Self>, BackendError> {
        let path = config.kubeconfig.as_deref();
        let credentials = fingerprint(path);
        let (client, context) = client_of(path, config.context.clone(), before).await?;
        let (noticed, receiver) = mpsc::channel(1024);
        let (troubled, pods) = mpsc::channel(1024);
        let inner = Arc::new(Self {
            cluster: Cluster::new(client),
            config: config.clone(),
            context,
            going: parking_lot::Mutex::default(),
            credentials,
            newest: AtomicU64::new(0),
            cache: Arc::new(Cache::new(noticed)),
            known: parking_lot::Mutex::default(),
            names: parking_lot::Mutex::default(),
            withheld: parking_lot::Mutex::default(),
            parking: parking_lot::Mutex::default(),
            rollouts: parking_lot::Mutex::default(),
            tolerated: parking_lot::Mutex::default(),
            namespaces: parking_lot::Mutex::default(),
            places: parking_lot::Mutex::default(),
            confinement: super::confinement::Confinement::default(),
            empty_since: parking_lot::Mutex::default(),
            created: parking_lot::Mutex::default(),
            loaded: tokio::sync::OnceCell::new(),
            capacity: std::sync::OnceLock::new(),
            promised: parking_lot::Mutex::default(),
            owners: parking_lot::Mutex::default(),
            troubled,
            listed: tokio::sync::Mutex::default(),
            probed: parking_lot::Mutex::default(),
            checking: tokio::sync::Semaphore::new(super::copies::CHECKS_AT_ONCE),
            used: Arc::default(),
            may_rebind: parking_lot::Mutex::default(),
            spared: parking_lot::Mutex::default(),
            changes,
            mirroring: tokio::sync::Mutex::default(),
            diversions: parking_lot::Mutex::default(),
            moving: parking_lot::Mutex::default(),
            jobs: super::jobs::Jobs::default(),
            departed: parking_lot::Mutex::default(),
            answered: parking_lot::Mutex::default(),
            rewired: Arc::default(),
            claims_changed: Arc::default(),
        });
        tokio::spawn(notice_trouble(Arc::downgrade(&inner), pods));
        tokio::spawn(notice(Arc::downgrade(&inner), receiver));
        Ok(inner)
    }

    /// Opens a new connection with the current kubeconfig, and checks that the cluster answers.
    async fn begin_anew(&self) -> Result<Arc<Self>, BackendError> {
        let next = Self::connect(&self.config, self.context.clone(), self.changes.clone()).await?;
        next.moving.lock().policy = self.moving.lock().policy.clone();
        *next.answered.lock() = self.answers();
        *next.jobs.keeps.lock() = self.jobs.keeps.lock().clone();
        next.goes_on().await?;
        *next.confinement.tenancy.lock() = self.confinement.tenancy();
        Ok(next)
    }

    /// Asks the cluster for its newest resource version.
    ///
    /// `false` means that the version is older than before: the cluster's etcd was restored from a
    /// backup, or this is another cluster. Existing watches would then stay silent.
    pub(super) async fn goes_on(&self) -> Result<bool, BackendError> {
        let (namespaces, _) = self.cluster.resource("v1", "Namespace").await?;
        let api = self.api(&namespaces, None);
        let params = ListParams::default().limit(1);
        let what = "checking the connection";
        let list = match call_unless(429, what, api.list(&params)).await {
            // Projects have no resource version of their own, but all kinds in etcd share one.
            Err(error) => {
                self.projects_after(error)?;
                call_unless(429, what, self.core("Node", None).await?.list(&params)).await?
            }
            Ok(list) => list,
        };
        let Some(list) = list else {
            // The cluster is busy, so it is there.
            return Ok(true);
        };
        let revision = list.metadata.resource_version;
        let Some(revision) = revision.and_then(|text| text.parse().ok()) else {
            return Ok(true);
        };
        Ok(self.newest.fetch_max(revision, Ordering::Relaxed) <= revision)
    }

    /// Reads the cluster's identity: the UID of namespace `kube-system`, which every cluster has
    /// and which cannot be deleted. `None` if the driver may not read it.
    pub(super) async fn read_identity(&self) -> Result<Option<String>, BackendError> {
        let (namespaces, _) = self.cluster.resource("v1", "Namespace").await?;
        let api = self.api(&namespaces, None);
        match call("reading the cluster's identity", api.get("kube-system")).await {
            Ok(found) => Ok(found.metadata.uid),
            Err(error) if error.code == Code::Forbidden => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl KubernetesBackend {
    /// Returns the connection after checking that the cluster answers.
    ///
    /// If the cluster or the kubeconfig has changed, returns a new connection that knows nothing of
    /// the old cluster.
    pub(super) async fn living(&self) -> Result<Arc<Inner>, BackendError> {
        let inner = self.inner();
        let path = inner.config.kubeconfig.as_deref();
        let why = match inner.goes_on().await {
            Ok(true) => return Ok(inner),
            Ok(false) => "the cluster was rolled back or replaced by another one",
            Err(error) if error.code != Code::Unreachable => return Err(error),
            Err(_) if fingerprint(path) != inner.credentials => "the kubeconfig has changed",
            Err(error) => return Err(error),
        };
        let next = inner.begin_anew().await.inspect_err(|error| {
            let tried = fingerprint(path);
            let mut complaint = self.complaint.lock();
            if complaint.is_news(tried, &error.message, Instant::now()) {
                warn!(kubeconfig = ?path, %error, "{why}, but a new connection failed; the node keeps trying");
            }
        })?;
        warn!(
            kubeconfig = ?path,
            "{why}: connected again; the node checks all applications of this site"
        );
        *self.complaint.lock() = Complaint::default();
        *self.current.write() = Arc::clone(&next);
        self.begun.fetch_add(1, Ordering::Relaxed);
        Ok(next)
    }
}

/// The cluster of a kubeconfig's context: the context's name, how to reach the cluster, and the
/// proxy on the way. `before` is the context that was in use.
async fn named_cluster(
    kubeconfig: Kubeconfig,
    context: Option<String>,
    before: Option<String>,
) -> Result<(Option<String>, kube::Config, Option<Intercept>), String> {
    let has = |name: &String| kubeconfig.contexts.iter().any(|one| one.name == *name);
    let current = kubeconfig.current_context.clone();
    let context = context.or(before.filter(has)).or(current);
    let mut contexts = kubeconfig.contexts.iter();
    let used = contexts.find(|one| Some(&one.name) == context.as_ref());
    let cluster = used.and_then(|one| Some(one.context.as_ref()?.cluster.clone()));
    let mut clusters = kubeconfig.clusters.iter();
    let cluster = clusters.find(|one| Some(&one.name) == cluster.as_ref());
    let proxy = cluster.and_then(|one| one.cluster.as_ref()?.proxy_url.clone());
    let options = KubeConfigOptions {
        context: context.clone(),
        ..KubeConfigOptions::default()
    };
    let read = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await;
    let config = read.map_err(|error| error.to_string())?;
    let variable = |name: &str| std::env::var(name).ok();
    let proxy = proxy_of(&config.cluster_url, proxy.as_deref(), variable)?;
    Ok((context, config, proxy))
}

/// The kubeconfigs that are read if the configuration names none, as `kubectl` finds them.
fn default_kubeconfigs() -> Vec<PathBuf> {
    let named = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let named = std::env::split_paths(&named).filter(|path| !path.as_os_str().is_empty());
    let named: Vec<PathBuf> = named.collect();
    if named.is_empty() {
        let home = std::env::home_dir().map(|home| home.join(".kube/config"));
        return home.into_iter().collect();
    }
    named
}

/// A hash of the kubeconfigs and the files that they name. `None` if one of them cannot be read.
fn fingerprint(path: Option<&Path>) -> Option<blake3::Hash> {
    let paths = path.map_or_else(default_kubeconfigs, |path| vec![path.to_owned()]);
    let mut hasher = blake3::Hasher::new();
    for path in paths {
        add_fingerprint(&mut hasher, &path)?;
    }
    Some(hasher.finalize())
}

fn add_fingerprint(hasher: &mut blake3::Hasher, path: &Path) -> Option<()> {
    let kubeconfig = Kubeconfig::read_from(path).ok()?;
    let users = kubeconfig.auth_infos.iter().filter_map(|named| {
        let user = named.auth_info.as_ref()?;
        Some([user.client_certificate.clone(), user.client_key.clone()])
    });
    let clusters = kubeconfig.clusters.iter();
    let clusters =
        clusters.filter_map(|named| named.cluster.as_ref()?.certificate_authority.clone());
    let named = users.flatten().flatten().chain(clusters).map(PathBuf::from);
    for file in named.chain([path.to_owned()]) {
        hasher.update(&std::fs::read(file).ok()?);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use krake_driver::Backend as _;
    use serde_json::json;

    use super::*;
    use crate::testing::{Objects, SYSTEM, config, made};

    #[tokio::test]
    async fn which_cluster_it_is_is_read_once_however_many_ask() {
        let refusal = json!({"kind": "Status", "status": "Failure", "message": "", "reason": "Forbidden", "code": 403});
        for (answer, identity) in [(made("north"), Some("north")), (refusal, None)] {
            let scratch = tempfile::tempdir().unwrap();
            let cluster = Arc::<Objects>::default();
            cluster.found.lock().insert(SYSTEM.to_owned(), answer);
            let address = cluster.serve().await;
            let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
            let backend = backend.unwrap();
            // A node that starts checks this many applications at the same time.
            let looks = (0..32).map(|_| backend.identity());
            for found in futures::future::join_all(looks).await {
                assert_eq!(found.unwrap().as_deref(), identity);
            }
            let asked = cluster.asked.lock();
            for path in ["/apis", SYSTEM] {
                let times = asked.iter().filter(|asked| *asked == path).count();
                assert_eq!(times, 1, "{path}");
            }
        }
    }

    #[test]
    fn why_there_is_no_way_is_told_once_for_each_reason_and_then_seldom() {
        let (mut complaint, now) = (Complaint::default(), Instant::now());
        let [old, new] = [b"old", b"new"].map(|text| Some(blake3::hash(text)));
        assert!(complaint.is_news(old, "wrong token", now));
        assert!(!complaint.is_news(old, "wrong token", now + Duration::from_secs(5)));
        assert!(complaint.is_news(old, "connection refused", now));
        assert!(complaint.is_news(new, "connection refused", now));
        assert!(!complaint.is_news(new, "connection refused", now + TOLD_AGAIN / 2));
        assert!(complaint.is_news(new, "connection refused", now + TOLD_AGAIN));
    }
}
