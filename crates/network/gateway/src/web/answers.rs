//! Finds the application of a request, or gives the gateway's own answer.

use std::sync::Arc;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use krake_model::traffic::Protocol;

use super::bodies::{Asked, Content, Download, Exchange, Upload};
use super::{Session, fields};
use crate::failure::{Cause, Failure};
use crate::identity;
use crate::reach::{Upstream, for_client, public};
use crate::usage::Counted;

/// Where a CA asks for the answer to a challenge (RFC 8555, 8.3).
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Where a load balancer asks whether the gateway works.
const HEALTH_PATH: &str = "/healthz";
/// The gateway's own answers have the share of an application with this id.
const OWN_ID: &str = "_gateway/_gateway/";

/// What becomes of a request.
enum Verdict {
    /// It goes to the destination of this id.
    Forward(String),
    Own(Response<Content>),
}

fn page(status: StatusCode, text: String) -> Response<Content> {
    let mut response = Response::new(Either::Right(Full::from(text)));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

fn error_page(cause: Cause, version: Version) -> Response<Content> {
    let facts = cause.facts();
    let status = StatusCode::from_u16(facts.status).unwrap_or_default();
    let text = format!("Krake's gateway: {} [{}]\n", facts.text, facts.code);
    let mut response = page(status, text);
    let headers = response.headers_mut();
    // A cache may otherwise keep 404 and 421.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if version != Version::HTTP_2 {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(header::RETRY_AFTER, 1.into());
    }
    response
}

impl Session {
    pub(super) async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Download> {
        let (config, mut exchange) = (&self.gateway.config, Exchange::begin(&self));
        let (mut head, body) = request.into_parts();
        let (host, version) = (fields::host_of(&mut head), head.version);
        let is_upgrade = fields::pass_on(&mut head);
        let client = (self.origin).declare(config, &mut head.headers, self.server_name.is_some());
        exchange.asked = config.access_log.then(|| {
            Box::new(Asked {
                client,
                method: head.method.clone(),
                version,
                host: host.as_ref().map_or("", Authority::host).to_owned(),
                path: head.uri.path().to_owned(),
            })
        });
        let is_head = head.method == Method::HEAD;
        let own = match self.judge(host.as_ref(), &head) {
            Ok(Verdict::Forward(id)) => {
                let id: Arc<str> = for_client(&self.gateway.routes.borrow(), id, client).into();
                let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_upgrade);
                let counted = self.gateway.apps.of(&id);
                let request = Upload::request(head, body, &counted);
                exchange.to = Some((Arc::clone(&id), Arc::clone(&counted)));
                let answered = match self.admit(&id, version, &mut exchange) {
                    Some(()) => {
                        (self.forward((&id, counted), request, upgrade, &mut exchange)).await
                    }
                    None => Err(Cause::Limit.into()),
                };
                match answered {
                    Ok(response) => return exchange.answer(response, None),
                    Err(failure) => Err(failure),
                }
            }
            Ok(Verdict::Own(response)) => Ok(response),
            Err(cause) => Err(cause.with(host.as_ref().map_or("", Authority::host))),
        };
        let cause = own.as_ref().err().map(|failure| failure.cause);
        let mut response = own.unwrap_or_else(|failure| {
            let page = error_page(failure.cause, version);
            self.gateway.fail(exchange.id(), failure);
            page
        });
        if is_head && version == Version::HTTP_2 {
            *response.body_mut() = Either::Right(Full::default());
        }
        if cause.is_none() || version == Version::HTTP_2 {
            self.admit_own();
        }
        exchange.answer(response, cause)
    }

    /// Counts a connection that stays open, if it has had only the gateway's own answers.
    fn admit_own(&self) {
        let mut slot = self.slot.lock();
        *slot = slot.take().or_else(|| self.gateway.slots.take(OWN_ID, 1));
        if slot.is_none() {
            self.overrun.notify_one();
        }
    }

    fn judge(&self, authority: Option<&Authority>, head: &Parts) -> Result<Verdict, Cause> {
        let (gateway, path) = (&self.gateway, head.uri.path());
        let (routes, host) = (gateway.routes(), authority.map_or("", Authority::host));
        let token = path.strip_prefix(CHALLENGE_PATH);
        if let Some(answer) = token.and_then(|token| gateway.board.http(&routes, host, token)) {
            return Ok(Verdict::Own(page(StatusCode::OK, answer)));
        }
        let is_secure = self.server_name.is_some() || self.origin.vouches_for_https(&head.headers);
        let way = public(&routes, host, Protocol::Http);
        if let Some(way) = way.filter(|way| way.https || self.server_name.is_none()) {
            // An application may answer challenges of its own.
            return match authority.filter(|_| way.redirect && !is_secure && token.is_none()) {
                Some(authority) => self.redirect(authority, head),
                None if routes
                    .destinations
                    .get(&way.to)
                    .is_some_and(|to| to.suspended) =>
                {
                    Err(Cause::Suspended)
                }
                None => Ok(Verdict::Forward(way.to.clone())),
            };
        }
        let has_tls = public(&routes, host, Protocol::Tls).is_some();
        let is_named = |name: &String| name.eq_ignore_ascii_case(host.trim_end_matches('.'));
        match (authority, &self.server_name) {
            (Some(authority), None) if has_tls && !is_secure => self.redirect(authority, head),
            (_, Some(_)) if has_tls || way.is_some() => Err(Cause::Misdirected),
            _ if path == HEALTH_PATH && !has_tls => {
                let (status, text) = match routes.own.is_empty() || gateway.stop.is_cancelled() {
                    true => (StatusCode::SERVICE_UNAVAILABLE, "not ready\n"),
                    false => (StatusCode::OK, "ok\n"),
                };
                let mut response = page(status, text.to_owned());
                if let Ok(name) = routes.own.parse() {
                    response.headers_mut().insert(identity::FIELD, name);
                }
                Ok(Verdict::Own(response))
            }
            (None, _) => Err(Cause::BadRequest),
            // A browser uses one connection for all hosts that its certificate covers.
            (_, Some(name)) if !is_named(name) => Err(Cause::Misdirected),
            _ => Err(Cause::UnknownHost),
        }
    }

    fn redirect(&self, authority: &Authority, head: &Parts) -> Result<Verdict, Cause> {
        // A client that names no port has come by the usual ones, whatever the gateway listens at.
        let is_unusual = authority.port_u16().is_some_and(|port| port != 80);
        let port = self.tls_port.filter(|port| is_unusual && *port != 443);
        let target = head.uri.path_and_query().map(|target| target.as_str());
        let location = format!(
            "https://{}{}{}",
            authority.host(),
            port.map(|port| format!(":{port}")).unwrap_or_default(),
            target
                .filter(|target| target.starts_with('/'))
                .unwrap_or("/")
        );
        let mut response = page(StatusCode::PERMANENT_REDIRECT, String::new());
        let location = location.try_into().map_err(|_| Cause::BadRequest)?;
        response.headers_mut().insert(header::LOCATION, location);
        Ok(Verdict::Own(response))
    }

    /// Counts the connection, and a stream of it, for the destination of this id.
    fn admit(&self, id: &str, version: Version, exchange: &mut Exchange) -> Option<()> {
        let (slots, mut slot) = (&self.gateway.slots, self.slot.lock());
        if !slot.as_ref().is_some_and(|slot| slot.is_for(id)) {
            *slot = Some(slots.take(id, 1)?);
        }
        if version == Version::HTTP_2 {
            exchange.slot = Some(slots.take(id, 1)?);
        }
        Some(())
    }

    async fn forward(
        &self,
        (id, counted): (&str, Arc<Counted>),
        request: Request<Upload>,
        upgrade: Option<OnUpgrade>,
        exchange: &mut Exchange,
    ) -> Result<Response<Content>, Failure> {
        let (mut response, connection) = self.gateway.send(id, request).await?;
        *response.version_mut() = Version::HTTP_11;
        let protocol = fields::strip(response.headers_mut());
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            exchange.connection = Some(connection);
            return Ok(response.map(Either::Left));
        }
        let (client, protocol) = upgrade.zip(protocol).ok_or(Cause::BadAnswer)?;
        fields::upgrade_to(response.headers_mut(), protocol);
        // The connections end as those of HTTP, and give their sockets back.
        self.slot.lock().take();
        let slot = self.gateway.slots.take(id, 2).ok_or(Cause::Limit)?;
        let server = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let (_slot, (client, server)) = (slot, tokio::try_join!(client, server).ok()?);
            let server = Upstream {
                stream: Box::new(TokioIo::new(server)),
                cut: connection.cut,
            };
            Some(
                server
                    .carry(&mut TokioIo::new(client), Vec::new(), Some(&counted))
                    .await,
            )
        });
        Ok(response.map(Either::Left))
    }
}
