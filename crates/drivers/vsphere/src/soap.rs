//! Calls of the vSphere API: the session, time limits and faults.

use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use reqwest::header::{CONTENT_TYPE, COOKIE, SET_COOKIE};

use crate::Settings;
use crate::xml::{Element, Reference, leaf, node};

/// The pause before a refused password is tried again. By default, vCenter locks an account after
/// five failures in three minutes.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// Why a call or a task has failed.
#[derive(Debug, Clone)]
pub(crate) struct Fault {
    /// The type of the vCenter's fault. It is empty for other errors.
    pub(crate) kind: String,
    pub(crate) error: BackendError,
}

pub(crate) type Result<T> = std::result::Result<T, Fault>;

impl From<Fault> for BackendError {
    fn from(fault: Fault) -> Self {
        fault.error
    }
}

impl Fault {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            kind: String::new(),
            error: BackendError::new(code, message),
        }
    }

    fn of(action: &str, detail: Option<&Element>, message: &str) -> Self {
        let kind = detail.map_or("", |detail| {
            detail
                .class
                .as_deref()
                .unwrap_or_else(|| detail.name.trim_end_matches("Fault"))
        });
        let code = match kind {
            "InvalidLogin" | "NotAuthenticated" | "" => Code::Unreachable,
            "NoPermission" => Code::Forbidden,
            "NoDiskSpace" | "NoCompatibleHost" | "NoActiveHostInCluster" => Code::NoCapacity,
            _ if kind.starts_with("Insufficient") || kind.starts_with("NotEnough") => {
                Code::NoCapacity
            }
            "ConcurrentAccess"
            | "DuplicateName"
            | "HostCommunication"
            | "HostNotConnected"
            | "HostNotReachable"
            | "InvalidHostConnectionState"
            | "InvalidHostState"
            | "InvalidPowerState"
            | "InvalidState"
            | "ManagedObjectNotFound"
            | "RequestCanceled"
            | "SystemError"
            | "TaskInProgress" => Code::Busy,
            // Manifests are checked before, so the cause is at this site.
            _ => Code::Unsupported,
        };
        let privilege = detail
            .and_then(|detail| detail.child("privilegeId"))
            .filter(|_| code == Code::Forbidden);
        let advice = privilege.map(|id| format!("; give the account the privilege {}", id.text));
        let said = format!("{message} ({kind})");
        let text = format!(
            "the vCenter refuses {action}: {}{}",
            said.trim(),
            advice.unwrap_or_default()
        );
        Self {
            kind: kind.to_owned(),
            ..Self::new(code, text)
        }
    }

    /// Reads a `LocalizedMethodFault`.
    pub(crate) fn localized(action: &str, fault: &Element) -> Self {
        Self::of(
            action,
            fault.child("fault"),
            fault.text_of("localizedMessage"),
        )
    }
}

/// The reference that an answer must have.
pub(crate) fn required(answer: &Element, name: &str) -> Result<Reference> {
    let lacks = || {
        format!(
            "the answer {} lacks {name}: check that url names a vCenter, not an ESXi host",
            answer.name
        )
    };
    answer
        .reference(name)
        .ok_or_else(|| Fault::new(Code::Unreachable, lacks()))
}

/// The answer in an envelope, or its fault. `None` if the text is no SOAP.
fn open_envelope(method: &str, text: &str) -> Option<Result<Element>> {
    let body = Element::parse(text)
        .ok()?
        .children
        .into_iter()
        .find(|child| child.name == "Body");
    let answer = body?.children.pop()?;
    if answer.name == "Fault" {
        let detail = answer
            .child("detail")
            .and_then(|detail| detail.children.first());
        return Some(Err(Fault::of(
            method,
            detail,
            answer.text_of("faultstring"),
        )));
    }
    // After a session has ended, a read succeeds, and each property has the fault.
    let objects = answer.all("returnval").flat_map(|page| page.all("objects"));
    let missing = objects
        .flat_map(|object| object.all("missingSet"))
        .filter_map(|one| one.child("fault"));
    let ended = missing
        .map(|fault| Fault::localized(method, fault))
        .find(|fault| fault.kind == "NotAuthenticated");
    Some(ended.map_or(Ok(answer), Err))
}

#[derive(Default)]
struct Session {
    cookie: Option<String>,
    /// The password that was refused last.
    refused: Option<(String, Instant, Fault)>,
}

pub(crate) struct Client {
    http: reqwest::Client,
    url: reqwest::Url,
    settings: Settings,
    pub(crate) limit: Duration,
    content: tokio::sync::OnceCell<Element>,
    session: tokio::sync::Mutex<Session>,
}

fn password(settings: &Settings) -> Result<String> {
    let path = &settings.password_file;
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
        Err(error) => Err(Fault::new(
            Code::Unreachable,
            format!("cannot read password_file {}: {error}", path.display()),
        )),
    }
}

impl Client {
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let invalid = |text: String| Fault::new(Code::Invalid, text);
        password(settings)?;
        let url = settings.endpoint().map_err(invalid)?;
        let mut http = reqwest::Client::builder()
            .user_agent(concat!("krake-node/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy();
        if let Some(path) = &settings.ca_file {
            let pem = std::fs::read(path).map_err(|error| format!("cannot be read: {error}"));
            let tls = pem.and_then(|pem| krake_tls::trusting(&pem));
            http = http.tls_backend_preconfigured(
                tls.map_err(|why| invalid(format!("ca_file {} {why}", path.display())))?,
            );
        }
        Ok(Self {
            http: http
                .build()
                .map_err(|error| invalid(format!("cannot set up TLS ({error}): set ca_file")))?,
            url,
            settings: settings.clone(),
            limit: Duration::from_secs(settings.timeout_seconds.unwrap_or(30).into()),
            content: tokio::sync::OnceCell::new(),
            session: tokio::sync::Mutex::default(),
        })
    }

    fn unreachable(&self, error: &reqwest::Error) -> Fault {
        let causes = std::iter::successors(Some::<&dyn std::error::Error>(error), |error| {
            error.source()
        });
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        let advice = if cause.contains("certificate") {
            "; set ca_file to the vCenter's CA, and url to a name in its certificate"
        } else {
            ""
        };
        Fault::new(
            Code::Unreachable,
            format!("cannot reach the vCenter at {}: {cause}{advice}", self.url),
        )
    }

    async fn within<T>(
        &self,
        limit: Duration,
        method: &str,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
            let text = format!(
                "the vCenter at {} has not answered {method} within {} s",
                self.url,
                limit.as_secs()
            );
            Err(Fault::new(Code::Unreachable, text))
        })
    }

    /// Sends one request. Returns the answer, and the session's cookie if the answer sets it.
    async fn post(
        &self,
        call: &Element,
        cookie: Option<&str>,
    ) -> Result<(Element, Option<String>)> {
        let mut request = self
            .http
            .post(self.url.clone())
            .body(call.envelope())
            .header(CONTENT_TYPE, "text/xml; charset=utf-8")
            .header("SOAPAction", "urn:vim25/6.5");
        if let Some(cookie) = cookie {
            request = request.header(COOKIE, cookie);
        }
        let response = request
            .send()
            .await
            .map_err(|error| self.unreachable(&error))?;
        let cookies = response.headers().get_all(SET_COOKIE).iter();
        let cookie = cookies
            .filter_map(|value| value.to_str().ok()?.split(';').next())
            .find(|cookie| cookie.starts_with("vmware_soap_session="))
            .map(str::to_owned);
        let status = response.status();
        let text = response
            .text()
            .await
            .map_err(|error| self.unreachable(&error))?;
        let answer = open_envelope(&call.name, &text).ok_or_else(|| {
            let text = format!(
                "{} answers {status} without SOAP: the vCenter is starting, or url is wrong",
                self.url
            );
            Fault::new(Code::Unreachable, text)
        });
        Ok((answer??, cookie))
    }

    /// The vCenter's `ServiceContent`.
    pub(crate) async fn content(&self) -> Result<&Element> {
        let call = node(
            "RetrieveServiceContent",
            [Reference::new("ServiceInstance", "ServiceInstance").named("_this")],
        );
        let read = self.content.get_or_try_init(async || {
            let (mut answer, _) = self.post(&call, None).await?;
            let content = answer.children.pop().unwrap_or_default();
            required(&content, "customFieldsManager").map(|_| content)
        });
        self.within(self.limit, &call.name, read).await
    }

    /// One of the vCenter's managers, by its name in `ServiceContent`.
    pub(crate) async fn manager(&self, name: &str) -> Result<Reference> {
        required(self.content().await?, name)
    }

    /// The cookie of a session other than `ended`.
    async fn cookie(&self, ended: Option<&str>) -> Result<String> {
        let mut session = self.session.lock().await;
        session
            .cookie
            .take_if(|cookie| Some(cookie.as_str()) == ended);
        if let Some(cookie) = &session.cookie {
            return Ok(cookie.clone());
        }
        let (user, password) = (&self.settings.username, password(&self.settings)?);
        if let Some((refused, at, fault)) = &session.refused
            && *refused == password
            && at.elapsed() < REFUSED_PAUSE
        {
            return Err(fault.clone());
        }
        let manager = self.manager("sessionManager").await?.named("_this");
        let login = node(
            "Login",
            [
                manager,
                leaf("userName", user),
                leaf("password", &password),
                leaf("locale", "en"),
            ],
        );
        match self.post(&login, None).await {
            Ok((_, cookie)) => Ok(session.cookie.insert(cookie.unwrap_or_default()).clone()),
            Err(fault) if fault.error.code.is_temporary() && fault.kind != "InvalidLogin" => {
                Err(fault)
            }
            Err(fault) => {
                let file = self.settings.password_file.display();
                let text = format!(
                    "{}; check that {file} has the password of {user}, and that the account is neither expired nor locked",
                    fault.error.message
                );
                let fault = Fault::new(Code::Unreachable, text);
                session.refused = Some((password, Instant::now(), fault.clone()));
                Err(fault)
            }
        }
    }

    /// Calls a method that may wait on purpose, and logs in again if the session has ended.
    pub(crate) async fn call_waiting(
        &self,
        wait: Duration,
        method: &str,
        this: &Reference,
        arguments: Vec<Element>,
    ) -> Result<Element> {
        let call = node(method, [this.named("_this")].into_iter().chain(arguments));
        let answer = self.within(self.limit + wait, method, async {
            let cookie = self.cookie(None).await?;
            match self.post(&call, Some(&cookie)).await {
                Err(fault) if fault.kind == "NotAuthenticated" => {
                    self.post(&call, Some(&self.cookie(Some(&cookie)).await?))
                        .await
                }
                answer => answer,
            }
        });
        Ok(answer.await?.0)
    }

    pub(crate) async fn call(
        &self,
        method: &str,
        this: &Reference,
        arguments: Vec<Element>,
    ) -> Result<Element> {
        self.call_waiting(Duration::ZERO, method, this, arguments)
            .await
    }

    /// Calls a method that returns a reference.
    pub(crate) async fn create(
        &self,
        method: &str,
        this: &Reference,
        arguments: Vec<Element>,
    ) -> Result<Reference> {
        required(&self.call(method, this, arguments).await?, "returnval")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault_in(body: Element) -> Fault {
        open_envelope("Call", &body.envelope())
            .unwrap()
            .unwrap_err()
    }

    #[test]
    fn a_missing_privilege_is_named() {
        let detail = node("NoPermissionFault", [leaf("privilegeId", "Folder.Create")]);
        let error = fault_in(node(
            "Fault",
            [leaf("faultstring", "Denied."), node("detail", [detail])],
        ))
        .error;
        assert_eq!(error.code, Code::Forbidden);
        assert!(
            error
                .message
                .ends_with("Denied. (NoPermission); give the account the privilege Folder.Create")
        );
    }

    #[test]
    fn a_lost_host_sends_no_application_elsewhere() {
        for kind in ["HostNotConnectedFault", "HostNotReachableFault"] {
            let fault = fault_in(node("Fault", [node("detail", [node(kind, [])])]));
            assert_eq!(fault.error.code, Code::Busy, "{kind}");
        }
    }

    #[test]
    fn a_read_without_a_session_is_not_empty() {
        let fault = node("fault", [node("fault", []).of_class("NotAuthenticated")]);
        let page = node(
            "returnval",
            [node("objects", [node("missingSet", [fault])])],
        );
        assert_eq!(fault_in(node("Response", [page])).kind, "NotAuthenticated");
        assert!(open_envelope("Call", "<html>503</html>").is_none());
    }
}
