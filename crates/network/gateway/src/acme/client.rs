//! Talks to the CA.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use base64::Engine as _;
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeType,
    Error, ExternalAccountKey, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use krake_model::Timestamp;
use krake_traffic::https::Wanted;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use crate::challenges::Challenge;
use crate::config::Config;
use crate::keys::write_private;
use crate::{Gateway, now};

/// How long the CA may take for one request.
const REQUEST_TIME: Duration = Duration::from_secs(30);
/// The largest size of its answers.
const ANSWER_BYTES_MAX: usize = 1024 * 1024;
/// How the gateway waits for a validation, and for a certificate.
const WAITING: RetryPolicy = (RetryPolicy::new().backoff(1.5)).timeout(Duration::from_secs(120));

/// The way to the CA.
#[derive(Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    external: Option<Arc<ExternalAccountKey>>,
    /// The time before which the CA has last said not to ask again.
    retry_after: Arc<Mutex<Option<Timestamp>>>,
}

fn read(key: &str, file: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file);
    let text = text.with_context(|| format!("`gateway.{key}`: cannot read {}", file.display()))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

/// Whether the CA has answered with this type of problem (RFC 8555, 6.7).
pub(super) fn is_problem(error: &Error, kind: &str) -> bool {
    matches!(error, Error::Api(problem) if problem.r#type.as_ref().is_some_and(|own| own.ends_with(kind)))
}

impl Client {
    pub(super) fn new(config: &Config) -> anyhow::Result<Self> {
        let mut http = reqwest::Client::builder()
            .timeout(REQUEST_TIME)
            .https_only(true);
        if let Some(file) = &config.acme_ca_file {
            let tls = krake_tls::trusting(read("acme_ca_file", file)?.as_bytes());
            let tls =
                tls.map_err(|why| anyhow!("`gateway.acme_ca_file`: {} {why}", file.display()))?;
            http = http.tls_backend_preconfigured(tls);
        }
        let external = config
            .acme_key_id
            .as_ref()
            .zip(config.acme_key_file.as_ref());
        let external = external.map(|(id, file)| {
            let text = read("acme_key_file", file)?.replace('+', "-").replace('/', "_");
            let key = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(text.trim_end_matches('='));
            let wrong = || format!("`gateway.acme_key_file`: {} must have only the HMAC key in Base64, as the CA shows it", file.display());
            let key = key.ok().filter(|key| !key.is_empty()).with_context(wrong)?;
            anyhow::Ok(Arc::new(ExternalAccountKey::new(id.clone(), &key)))
        });
        Ok(Self {
            http: http.build().context("`gateway.acme`: the machine's CAs cannot be read; install them, or set `gateway.acme_ca_file`")?,
            external: external.transpose()?,
            retry_after: Arc::default(),
        })
    }

    /// The time before which the CA wants no more requests like the last one.
    pub(super) fn retry_after(&self) -> Timestamp {
        self.retry_after.lock().take().unwrap_or_default()
    }

    /// The account that is stored in `file`, or a new one.
    pub(super) async fn account(
        &self,
        config: &Config,
        server: &str,
        file: &Path,
    ) -> anyhow::Result<Account> {
        let builder = Account::builder_with_http(Box::new(self.clone()));
        if let Some(stored) = super::read_json(file) {
            return Ok(builder.from_credentials(stored).await?);
        }
        let contact = config.acme_email.as_ref().map(|at| format!("mailto:{at}"));
        let new = NewAccount {
            contact: &Vec::from_iter(contact.as_deref()),
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let created = builder.create(&new, server.to_owned(), self.external.as_deref());
        let (account, credentials) = created.await?;
        let written = write_private(file, &serde_json::to_vec(&credentials)?);
        written.with_context(|| format!("cannot write {}", file.display()))?;
        Ok(account)
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let own = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(head, body.to_bytes()).try_into();
            let answer = async { own.http.execute(request?).await };
            let answer = answer.await.map_err(|error| Error::Other(error.into()))?;
            let after = answer.headers().get(header::RETRY_AFTER);
            let after = after.and_then(|after| {
                let after = after.to_str().ok()?;
                let seconds = after
                    .parse::<u32>()
                    .map(|seconds| now().plus_millis(i64::from(seconds) * 1000));
                let date = || jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(after);
                seconds
                    .or_else(|_| date().map(|at| Timestamp::from_millis(at.as_millisecond())))
                    .ok()
            });
            *own.retry_after.lock() = after.filter(|_| !answer.status().is_success());
            let answer = Response::from(answer).map(|body| Limited::new(body, ANSWER_BYTES_MAX));
            Ok(answer.into())
        })
    }
}

/// Places an order. A CA that knows what it `replaces` does not count it.
pub(super) async fn place(
    account: &Account,
    name: &str,
    profile: Option<&str>,
    replaces: Option<&CertificateDer<'_>>,
) -> Result<Order, Error> {
    let names = [Identifier::Dns(name.to_owned())];
    let new = || match profile {
        Some(profile) => NewOrder::new(&names).profile(profile),
        None => NewOrder::new(&names),
    };
    if let Some(old) = replaces.and_then(|old| CertificateIdentifier::try_from(old).ok()) {
        match account.new_order(&new().replaces(old)).await {
            // The CA has no renewal information, or an earlier order has named this certificate.
            Err(error) if !is_problem(&error, ":rateLimited") => {}
            placed => return placed,
        }
    }
    account.new_order(&new()).await
}

/// Has the CA check that the name of an order is ours.
pub(super) async fn validate(
    gateway: &Gateway,
    order: &mut Order,
    (name, wanted): (&str, &Wanted),
) -> anyhow::Result<()> {
    let mut all = order.authorizations();
    while let Some(mut authorization) = all.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Valid {
            continue;
        }
        let by_dns = wanted.zone.is_some();
        let kind = if by_dns {
            ChallengeType::Dns01
        } else {
            ChallengeType::Http01
        };
        let missing = format!("the CA offers no challenge of the type {kind:?}");
        let mut offered = authorization.challenge(kind).context(missing)?;
        let key = offered.key_authorization();
        let challenge = match by_dns {
            true => Challenge {
                name: format!("_acme-challenge.{}", name.trim_start_matches("*.")),
                token: None,
                answer: key.dns_value(),
            },
            false => Challenge {
                name: name.to_owned(),
                token: Some(offered.token.clone()),
                answer: key.as_str().to_owned(),
            },
        };
        gateway.publish(challenge).await?;
        offered.set_ready().await?;
    }
    if order.poll_ready(&WAITING).await? == OrderStatus::Ready {
        return Ok(());
    }
    if let Some(mut authorization) = order.authorizations().next().await.transpose()? {
        let mut challenges = authorization.refresh().await?.challenges.iter();
        if let Some(problem) = challenges.find_map(|one| one.error.clone()) {
            bail!(problem);
        }
    }
    bail!("the CA could not validate the name")
}

/// Makes a key, and gets its certificate. Returns both in PEM.
pub(super) async fn finish(order: &mut Order, name: &str) -> anyhow::Result<String> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut wish = rcgen::CertificateParams::new([name.to_owned()])?;
    wish.distinguished_name = rcgen::DistinguishedName::new();
    let request = wish.serialize_request(&key)?;
    order.finalize_csr(request.der()).await?;
    // The CA counts the certificate, whether or not it arrives.
    let mut chain = order.poll_certificate(&WAITING).await;
    for pause in [1, 5, 30].map(Duration::from_secs) {
        if chain.is_err() && order.state().status != OrderStatus::Invalid {
            tokio::time::sleep(pause).await;
            chain = order.poll_certificate(&WAITING).await;
        }
    }
    let chain = chain?;
    Ok(format!("{}\n{chain}", key.serialize_pem()))
}

/// When the CA wants a certificate to be renewed, and when to ask again (RFC 9773).
pub(super) async fn advice(
    account: &Account,
    certificate: &CertificateDer<'_>,
) -> Option<(Timestamp, Duration)> {
    let id = CertificateIdentifier::try_from(certificate).ok()?;
    let (advice, pause) = account.renewal_info(&id).await.ok()?;
    let window = advice.suggested_window;
    let [start, end] = [window.start, window.end].map(|at| at.unix_timestamp() * 1000);
    // Each certificate has another moment in the window, and keeps it.
    let part = i64::from(blake3::hash(certificate).as_bytes()[0]);
    Some((
        Timestamp::from_millis(start + (end - start) * part / 256),
        pause,
    ))
}
