//! Who makes a request, and what it may do.
//!
//! Users, issuers, roles and bindings are in the meta group. Each node keeps a [`Directory`] of
//! them, so a request is checked without a message to another node.

mod directory;
mod providers;
pub mod sealed;
pub mod sessions;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use krake_access::identity::{ADMIN, Principal};
use krake_access::rbac::{Grant, Wanted};
use krake_access::token;
use krake_kube_api::{ApiError, Rights};
use krake_login::sessions::{End, Sessions, is_session};
use krake_login::{Vouched, certificates, oidc};
use krake_model::plain::is_custom_group;
use krake_model::{GroupId, Timestamp};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_catalog::sealed::{Holding, Seals};
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use self::providers::Providers;

pub use self::directory::Directory;

/// How long a watch waits for the newest rights. Without a majority, the known ones count.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// The most questions that wait for the directory. Further ones wait for a place.
const QUESTIONS_MAX: usize = 256;

tokio::task_local! {
    static CURRENT: Arc<Caller>;
}

/// How a client has proved who it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proof {
    /// It may open the node's socket.
    Socket,
    /// It has the admin token with this hash.
    AdminToken(String),
    /// It has the user's token with this hash.
    Token(String),
    /// The issuer with this name vouches for it.
    Issuer(String),
    /// It has the token with this hash, of a sealed namespace.
    Sealed(String),
}

impl Proof {
    /// The hash of the token of a sealed namespace.
    pub fn sealed_hash(&self) -> Option<&str> {
        match self {
            Self::Sealed(hash) => Some(hash),
            _ => None,
        }
    }
}

impl std::fmt::Display for Proof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Socket => f.write_str("socket"),
            Self::AdminToken(_) => f.write_str("admin token"),
            Self::Token(hash) | Self::Sealed(hash) => write!(f, "token {}", token::id(hash)),
            Self::Issuer(name) => write!(f, "issuer {name}"),
        }
    }
}

/// Checks credentials and rights at one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Access {
    catalog: Catalog,
    /// The id of the federation.
    federation: Arc<str>,
    directory: watch::Receiver<Arc<Directory>>,
    /// Each question is answered when the directory has all changes of this node's replica.
    questions: mpsc::Sender<oneshot::Sender<()>>,
    providers: Arc<Providers>,
    /// The sealed namespaces that this node holds.
    pub seals: Arc<Seals>,
    sessions: Arc<Sessions>,
    /// The runtime that checks signatures. Requests arrive on a thread that all connections share.
    work: Handle,
}

fn unauthorized(why: impl Into<String>) -> ApiError {
    ApiError::new(401, "Unauthorized", why)
}

fn without_state() -> ApiError {
    ApiError::unavailable("this node does not have the federation's state yet; try again")
}

impl Access {
    /// Reads the directory, and follows its changes in the current runtime.
    pub fn start(catalog: Catalog, federation: &str, seals: &Arc<Seals>) -> Self {
        let mut changes = catalog.watch(&directory::PREFIXES);
        let (sender, directory) = watch::channel(Arc::new(Directory::read(&catalog)));
        let (questions, mut asked) = mpsc::channel(QUESTIONS_MAX);
        let access = Self {
            questions,
            providers: Arc::new(Providers::new(catalog.clone())),
            seals: Arc::clone(seals),
            sessions: Arc::default(),
            catalog: catalog.clone(),
            federation: federation.into(),
            directory,
            work: Handle::current(),
        };
        let mut tokens = seals.changes();
        access.catalog.tasks.spawn("access", async move {
            loop {
                tokio::select! {
                    biased;
                    _ = changes.next() => {
                        changes.skip();
                        sender.send_replace(Arc::new(Directory::read(&catalog)));
                    }
                    // Long requests check their tokens again.
                    Ok(()) = tokens.changed() => sender.send_modify(|_| ()),
                    question = asked.recv() => match question {
                        Some(question) => drop(question.send(())),
                        None => return,
                    },
                }
            }
        });
        access
    }

    /// Asks all OpenID providers. Returns the issuers that cannot be used, each with the reason.
    pub async fn broken_issuers(&self) -> Vec<(String, String)> {
        let directory = Arc::clone(&self.directory.borrow());
        let asked = directory.issuers.iter().map(async |(name, spec)| {
            Some((name.clone(), oidc::trouble(spec.oidc.as_ref()?).await?))
        });
        futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Keeps the keys of OpenID providers in the catalog. Runs until the program ends.
    pub async fn keep_keys(self) {
        self.providers.keep(self.directory).await;
    }

    /// The users and their rights, as this node knows them now.
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.borrow())
    }

    /// Waits until the directory has the changes of rights that were committed before this call.
    pub async fn catch_up(&self) {
        let catalog = &self.catalog;
        let _ = catalog
            .catch_up_within(&[GroupId::META], CONFIRMED_WITHIN)
            .await;
        let (question, answer) = oneshot::channel();
        if self.questions.send(question).await.is_ok() {
            let _ = answer.await;
        }
    }

    /// Lets a node that has just started learn whether its socket is limited.
    ///
    /// # Errors
    /// 503 while the node has no state of the federation.
    pub async fn await_state(&self) -> Result<(), ApiError> {
        if self.catalog.staleness(GroupId::META).age.is_none() {
            self.catch_up().await;
        }
        self.admin_hash().map(drop).ok_or_else(without_state)
    }

    /// The operator of this name, at its node's socket.
    pub fn operator(&self, name: String) -> Caller {
        let principal = match self.directory().limits(&name) {
            true => Principal::user(name, Vec::new()),
            false => Principal::unlimited(name),
        };
        self.caller(principal, Proof::Socket)
    }

    /// A client that has proved to be this principal.
    fn caller(&self, principal: Principal, proof: Proof) -> Caller {
        Caller {
            principal,
            proof,
            session: None,
            holding: None,
            access: self.clone(),
        }
    }

    /// Finds out who has this bearer token or, without one, these certificates.
    ///
    /// # Errors
    /// 401 with the reason, or 503 while the node cannot tell.
    pub async fn authenticate(
        &self,
        bearer: &str,
        chain: &[CertificateDer<'static>],
    ) -> Result<Caller, ApiError> {
        if let Some((namespace, _)) = krake_seal::token::read(bearer) {
            return self.of_sealed(bearer, namespace).await;
        }
        match is_session(bearer) {
            true => self.of_session(bearer).await,
            false => self.of_credential(bearer, chain).await,
        }
    }

    fn admin_hash(&self) -> Option<String> {
        Some(self.catalog.read(&records::admin_hash())?.0)
    }

    async fn of_credential(
        &self,
        bearer: &str,
        chain: &[CertificateDer<'static>],
    ) -> Result<Caller, ApiError> {
        let admin = self.admin_hash().ok_or_else(without_state)?;
        if krake_node_catalog::admin_token::matches(bearer, &admin) {
            let principal = Principal::unlimited(ADMIN.to_owned());
            return Ok(self.caller(principal, Proof::AdminToken(admin)));
        }
        let (directory, hash) = (self.directory(), token::hash(bearer));
        let caller = if let Some((principal, _)) = directory.tokens.get(&hash) {
            self.caller(principal.clone(), Proof::Token(hash))
        } else if let Some(why) = token::why_unknown(bearer, &self.federation) {
            return Err(unauthorized(why));
        } else {
            let vouched = self.vouched(&directory, bearer, chain).await?;
            self.caller(vouched.principal, Proof::Issuer(vouched.issuer))
        };
        caller.standing(&directory).map_err(unauthorized)?;
        if directory.needs_binding && !directory.policy.names(&caller.principal) {
            // The binding may have been written a moment ago, at another node.
            self.catch_up().await;
            if !self.directory().policy.names(&caller.principal) {
                return Err(ApiError::forbidden(format!(
                    "User {:?} has no role in this federation: ask an administrator for a binding that names it or one of its groups",
                    caller.principal.name
                )));
            }
        }
        Ok(caller)
    }

    async fn vouched(
        &self,
        directory: &Arc<Directory>,
        bearer: &str,
        chain: &[CertificateDer<'static>],
    ) -> Result<Vouched, ApiError> {
        let key = match (bearer, chain) {
            ("", []) => {
                return Err(unauthorized(
                    "a token is needed: Authorization: Bearer TOKEN (users: krakectl login; operators: krakectl --token-file, the founder's data directory has admin.token, and krake-node admin-token makes another one)",
                ));
            }
            // A certificate is no secret, so it must never be taken for a token.
            ("", [own, ..]) => blake3::keyed_hash(&[1; 32], own),
            _ if krake_seal::token::read(bearer).is_some() => {
                let text = "the dashboard takes no token of a sealed namespace: use krakectl";
                return Err(unauthorized(text));
            }
            _ if bearer.split('.').count() == 3 => blake3::hash(bearer.as_bytes()),
            _ => {
                let text = "this is no token of the federation: copy it again, completely, or ask an administrator for one";
                return Err(unauthorized(text));
            }
        };
        if let Some(known) = directory.recall(&key, now()) {
            return Ok(known);
        }
        let (providers, known) = (Arc::clone(&self.providers), Arc::clone(directory));
        let (bearer, chain) = (bearer.to_owned(), chain.to_vec());
        let checked = self.work.spawn(async move {
            match bearer.as_str() {
                "" => certificates::verify(&known.issuers, &chain),
                token => providers.verify(&known, token).await,
            }
        });
        let checked = checked
            .await
            .map_err(|_| ApiError::unavailable("this node stops"))?;
        let vouched = checked.map_err(unauthorized)?;
        directory.remember(key, vouched.clone(), now());
        Ok(vouched)
    }
}

/// The principal of a request. Its rights are those of the moment in which they are asked for.
#[derive(Debug)]
pub struct Caller {
    /// Who it is.
    pub principal: Principal,
    /// How it has proved that.
    pub proof: Proof,
    /// The end of the session in which it asks.
    session: Option<End>,
    /// The sealed namespace whose user it is.
    holding: Option<Arc<Holding>>,
    access: Access,
}

impl Caller {
    /// The caller of the request that is being answered.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Does the work of this caller's request.
    pub async fn during<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self, work).await
    }

    /// Whether it stands for many programs and people, as the admin token and a socket do.
    pub fn is_shared(&self) -> bool {
        self.principal.unlimited || self.proof == Proof::Socket
    }

    /// Whether the caller may do something.
    pub fn may(&self, wanted: &Wanted) -> bool {
        if let Some(holding) = &self.holding {
            let namespace = sealed::seen_from(holding, &wanted.namespace);
            let wanted = wanted.clone().of(namespace, &wanted.name);
            return sealed::POLICY.allows(&self.principal, &wanted);
        }
        (self.principal.unlimited || self.access.directory().allows(&self.principal, wanted))
            && self.sealed_against(wanted).is_none()
    }

    /// Its roles.
    pub fn grants(&self) -> Vec<Grant> {
        let Some(holding) = &self.holding else {
            return self.access.directory().policy.grants(&self.principal);
        };
        let mut grants = sealed::POLICY.grants(&self.principal);
        for grant in grants.iter_mut().filter(|one| !one.namespace.is_empty()) {
            grant.namespace.clone_from(&holding.namespace);
        }
        grants
    }

    /// Checks that the caller may do something.
    ///
    /// # Errors
    /// 403, in the words of Kubernetes.
    pub fn require(&self, wanted: &Wanted) -> Result<(), ApiError> {
        if self.may(wanted) {
            return Ok(());
        }
        let mut error = forbidden(&self.principal, wanted);
        if let Some(holders) = self.sealed_against(wanted) {
            let holders = holders.join(", ");
            error.message += &format!(
                ". The namespace is sealed: this needs one of its own tokens, at one of its holders ({holders})"
            );
        } else if self.holding.is_some() && is_custom_group(&wanted.group) {
            error.message += ". A sealed namespace has no custom resources as plain objects: put them among the manifests of an Application";
        } else if self.proof == Proof::Socket {
            error.message.push_str(". This federation limits each socket to its own site: give the token of a user who has this right with --token-file");
        }
        Err(error)
    }

    /// Checks that the proof is still good. Returns its end, if it has one.
    fn standing(&self, directory: &Directory) -> Result<Option<Timestamp>, String> {
        if self.session.as_ref().is_some_and(End::has_come) {
            return Err("the session has ended".to_owned());
        }
        if !self.principal.unlimited
            && self.holding.is_none()
            && directory.disabled.contains(&self.principal.name)
        {
            return Err(format!("the user {} is disabled", self.principal.name));
        }
        match &self.proof {
            Proof::AdminToken(hash) if self.access.admin_hash().is_some_and(|now| now != *hash) => {
                Err("the admin token was replaced".to_owned())
            }
            Proof::Socket if self.principal.unlimited && directory.limits(&self.principal.name) => {
                Err("the socket was limited to its site".to_owned())
            }
            Proof::Socket | Proof::AdminToken(_) => Ok(None),
            Proof::Issuer(name) if directory.issuers.contains_key(name) => Ok(None),
            Proof::Issuer(name) => Err(format!("the issuer {name} was removed")),
            Proof::Token(hash) => {
                let token = directory.tokens.get(hash);
                let own = token.filter(|(principal, _)| *principal == self.principal);
                until(own.map(|(_, end)| *end))
            }
            Proof::Sealed(hash) => {
                let held = self.holding.as_ref().map(|holding| holding.held());
                until(held.and_then(|held| Some(held.token(hash)?.expires_at)))
            }
        }
    }

    /// Whether the caller still has all these rights. One may have been taken at another node a moment ago.
    pub async fn still_may(&self, rights: &[Wanted]) -> bool {
        if !self.principal.unlimited {
            self.access.catch_up().await;
        }
        self.standing(&self.access.directory()).is_ok() && rights.iter().all(|one| self.may(one))
    }

    /// Waits until the caller may no longer do this, or has logged out. Long requests end then.
    pub async fn until_refused(self: Arc<Self>, wanted: Wanted) {
        let mut changes = self.access.directory.clone();
        loop {
            let directory = Arc::clone(&changes.borrow_and_update());
            let (Ok(end), true) = (self.standing(&directory), self.may(&wanted)) else {
                return;
            };
            let left = end.map_or(u64::MAX, |end| end.millis_since(now()));
            let changed = tokio::time::timeout(Duration::from_millis(left), changes.changed());
            tokio::select! {
                changed = changed => if let Ok(Err(_)) = changed { return },
                Some(()) = OptionFuture::from(self.session.as_ref().map(End::comes)) => return,
            }
        }
    }
}

/// Checks the end of a token. It has none if it was revoked.
fn until(end: Option<Timestamp>) -> Result<Option<Timestamp>, String> {
    match end.ok_or("the token was revoked")? {
        end if end <= now() => Err(format!(
            "the token expired at {}: ask for a new one",
            end.to_seconds_string()
        )),
        end => Ok(Some(end)),
    }
}

/// The error for a principal that lacks a right.
pub fn forbidden(principal: &Principal, wanted: &Wanted) -> ApiError {
    let Wanted {
        group,
        resource,
        name,
        ..
    } = wanted;
    let what = match name.as_str() {
        "" => resource.escape_debug().to_string(),
        name => format!("{} {name:?}", resource.escape_debug()),
    };
    let text = format!(
        "{what} is forbidden: User {:?} cannot {wanted}",
        principal.name
    );
    ApiError::forbidden(text).about(group, resource, name)
}

impl Rights for Caller {
    fn user(&self) -> (String, Vec<String>) {
        (self.principal.name.clone(), self.principal.groups.clone())
    }

    fn refusal(&self, spec: &Value) -> Option<String> {
        let asked = spec
            .get("resourceAttributes")
            .unwrap_or(&spec["nonResourceAttributes"]);
        let text = |field: &str| asked[field].as_str().unwrap_or_default();
        let resource = match (text("path"), text("subresource")) {
            ("", "") => text("resource").to_owned(),
            ("", part) => format!("{}/{part}", text("resource")),
            (path, _) => path.to_owned(),
        };
        let wanted = Wanted::new(text("verb"), text("group"), &resource);
        let wanted = wanted.of(text("namespace"), text("name"));
        (!self.may(&wanted)).then(|| "no role of the user allows it".to_owned())
    }

    fn rules(&self, namespace: &str) -> Option<Vec<Value>> {
        let directory = self.access.directory();
        let (policy, namespace) = match &self.holding {
            Some(holding) => (&*sealed::POLICY, sealed::seen_from(holding, namespace)),
            None => (&directory.policy, namespace),
        };
        let rules = policy.rules(&self.principal, namespace);
        (!self.principal.unlimited).then(|| rules.map(|rule| json!(rule)).collect())
    }
}
