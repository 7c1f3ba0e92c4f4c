//! Calls between namespaces: whether they work, and which moves would break them.
//!
//! A namespace learns nothing about a Service that is not offered to it, not even whether that
//! exists. It never learns the names of another namespace's applications.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::AppKey;
use krake_model::keys::OFFER_TO;
use krake_model::plain::{JOB_PREFIX, app_of};
use krake_workload::calls::{Call, PREFIX, calls};
use krake_workload::services::Service;
use serde_json::Value;

use crate::directory::{App, Apps, Directory};
use crate::namespace::{Offer, kept_at, offers};
use crate::reach::Reach;

/// A Service of another namespace, with all the names by which an application calls it.
struct Wanted<'a> {
    /// That application, if it is stored.
    caller: Option<&'a App>,
    namespace: &'a str,
    service: &'a str,
    names: Vec<&'a Call>,
}

impl Wanted<'_> {
    /// Where the name is, if only Secrets have it. Viewers read statuses, but no Secrets.
    fn secret(&self) -> Option<&String> {
        self.names.iter().map(|name| name.secret.as_ref()).min()?
    }

    /// The subject of a message, and the names of the Service and the namespace in it.
    fn shown(&self) -> (String, &str, &str) {
        match self.secret() {
            Some(secret) => (
                format!("{secret}, whose value is not shown,"),
                "SERVICE",
                "NAMESPACE",
            ),
            None => ("it".to_owned(), self.service, self.namespace),
        }
    }

    /// What to tell the namespace `caller` if it has no offer. `None` if the name may mean anything.
    fn advice(&self, caller: &str) -> Option<String> {
        let (subject, service, namespace) = self.shown();
        self.names.iter().any(|name| !name.is_doubtful).then(|| {
            format!(
                "{subject} names {service}.{namespace}, but no such Service is offered to this namespace: if Service {service} of namespace {namespace} is meant, add {caller} to its annotation {OFFER_TO}, as in {OFFER_TO}: \"{caller}\". If a controller creates that Service, offer and call one of your own for its pods"
            )
        })
    }

    /// Whether one of its names resolves where the namespace has its real name, or has not.
    fn resolves(&self, is_real: bool) -> bool {
        self.names.iter().any(|name| name.is_prefixed != is_real)
    }
}

fn wanted<'a>(
    caller: Option<&'a App>,
    calls: impl IntoIterator<Item = &'a Call>,
) -> impl Iterator<Item = Wanted<'a>> {
    let mut all = BTreeMap::<(&str, &str), Vec<&Call>>::new();
    for call in calls {
        let names = all.entry((&call.namespace, &call.service)).or_default();
        names.push(call);
    }
    all.into_iter()
        .map(move |((namespace, service), names)| Wanted {
            caller,
            namespace,
            service,
            names,
        })
}

/// The Services that have the name of an offered one, which is the first, and their namespace.
struct Callee<'a> {
    namesakes: Vec<Offer<'a>>,
    apps: &'a Apps,
}

impl<'a> Callee<'a> {
    fn offer(&self) -> &Offer<'a> {
        &self.namesakes[0]
    }
}

impl App {
    /// Whether it has a Service and a site.
    pub fn has_running_services(&self) -> bool {
        !self.offered.services.is_empty() && !self.active.is_empty()
    }

    /// The namespaces that it calls, or that may call it.
    pub fn partners(&self) -> impl Iterator<Item = &String> {
        let called = self.offered.calls.iter().map(|call| &call.namespace);
        called.chain(self.offered.services.iter().flat_map(|one| &one.offer_to))
    }
}

impl Directory {
    /// Tells of a backend whether pods of a namespace reach there all Services that they may call:
    /// those of their namespace, and those that others offer to it.
    pub fn resolves_for<'a>(&'a self, caller: &'a str) -> impl Fn(&str) -> bool + 'a {
        let mut callable = Vec::new();
        for (namespace, apps) in self.namespaces.iter() {
            if namespace == caller || self.offers_to(namespace, caller) {
                let first = offers(apps)
                    .into_values()
                    .filter_map(|all| all.into_iter().next());
                // The Service of a Job that is placed by itself is only for that Job's pods.
                let open = first
                    .filter(|one| !one.name.starts_with(JOB_PREFIX))
                    .filter(|one| namespace == caller || one.service.offer_to.contains(caller));
                callable.extend(open.map(|offer| (namespace, offer)));
            }
        }
        let objects = self.get(&app_of(caller)).map(|app| &**app);
        move |from| {
            // The constraints that Jobs inherit give the better reason against such a backend.
            let is_excluded = objects.is_some_and(|app| self.excludes(app, from));
            callable.iter().all(|(namespace, offer)| {
                let there = self.called(None, offer, from);
                let crosses = || self.hosts(namespace, from);
                there.is_none_or(|there| there == from)
                    || self.gap(offer, &[], from, there).is_none()
                        && (*namespace == caller || crosses())
                        && (is_excluded || self.breach((None, offer.app), from, there).is_none())
            })
        }
    }

    /// The namespaces whose reach may depend on the applications of this one.
    pub fn partners(&self, namespace: &str) -> BTreeSet<String> {
        let apps = self.apps_of(namespace);
        apps.flat_map(App::partners).cloned().collect()
    }

    /// Whether a namespace offers a Service to the namespace `caller`.
    pub fn offers_to(&self, namespace: &str, caller: &str) -> bool {
        let mut services = (self.apps_of(namespace)).flat_map(|app| &app.offered.services);
        services.any(|service| service.offer_to.contains(caller))
    }

    /// The calls of a namespace's applications at the backend `at` to Services that are not offered
    /// to it. They end when it is closed there.
    pub fn unoffered_calls(&self, namespace: &str, at: &str) -> Vec<String> {
        let mut all = Vec::new();
        let apps = self.namespaces.get(namespace).into_iter();
        for (name, app) in apps.flat_map(|apps| apps.iter()) {
            let calls = app.copy_at(at).into_iter().flat_map(|copy| &copy.calls);
            for wanted in wanted(Some(app), calls).filter(|it| self.callee(namespace, it).is_none())
            {
                let mut others = self.apps_of(wanted.namespace);
                let exists = others.any(|it| it.offered.service(wanted.service).is_some());
                if exists || wanted.names.iter().any(|name| !name.is_doubtful) {
                    let ((subject, service, other), key) =
                        (wanted.shown(), AppKey::new(namespace, name));
                    all.push(format!(
                        "{key}: {subject} calls {service}.{other}, which is not offered to it"
                    ));
                }
            }
        }
        all
    }

    /// The applications of a namespace.
    pub fn apps_of(&self, namespace: &str) -> impl Iterator<Item = &App> {
        let apps = self.namespaces.get(namespace).into_iter();
        apps.flat_map(|apps| apps.values().map(|app| &**app))
    }

    /// The Service that a namespace wants, if that is offered to it.
    fn callee(&self, caller: &str, wanted: &Wanted<'_>) -> Option<Callee<'_>> {
        let apps = self.namespaces.get(wanted.namespace)?;
        let namesakes = offers(apps).remove(wanted.service)?;
        let is_offered = namesakes.first()?.service.offer_to.contains(caller);
        is_offered.then_some(Callee { namesakes, apps })
    }

    /// Whether the backend `at` takes the mirrors of a namespace for the pods of others.
    fn hosts(&self, namespace: &str, at: &str) -> bool {
        let gateway = self.gateways.get(at);
        gateway.is_some_and(|gateway| gateway.admits(namespace))
    }

    /// Whether the backend `own` mirrors a Service of `namespace` for another namespace.
    pub(crate) fn has_callers_at(&self, namespace: &str, service: &Service, own: &str) -> bool {
        let callers = service.offer_to.iter().filter(|one| *one != namespace);
        let mut apps = callers.flat_map(|caller| self.apps_of(caller));
        self.hosts(namespace, own) && apps.any(|app| app.copy_at(own).is_some())
    }

    /// The mirrors in other namespaces that an application needs at the backend `own`.
    pub fn awaited_mirrors(&self, key: &AppKey, own: &str) -> Vec<(String, String)> {
        let calls = self.get(key).into_iter().flat_map(|app| &app.offered.calls);
        let comes = |wanted: &Wanted<'_>| {
            let callee = self.callee(&key.namespace, wanted);
            callee.is_some_and(|callee| self.why_not(wanted, &callee, own, None).is_none())
        };
        let name = |one: Wanted<'_>| (one.namespace.to_owned(), one.service.to_owned());
        wanted(None, calls).filter(comes).map(name).collect()
    }

    /// Why a pod at the backend `from` does not reach an offered Service at the backend `there`.
    fn why_not(
        &self,
        wanted: &Wanted<'_>,
        callee: &Callee<'_>,
        from: &str,
        there: Option<&str>,
    ) -> Option<String> {
        let (_, service, namespace) = wanted.shown();
        let is_real = (self.real_names.get(from)).is_some_and(|real| real.has(wanted.namespace));
        if !wanted.resolves(is_real) {
            return Some(match is_real {
                true => {
                    format!("the namespace has its real name there: write {service}.{namespace}")
                }
                false => format!(
                    "the namespace does not have its real name there, but by default {PREFIX}{namespace}: write {service}.{PREFIX}{namespace}, or run at a site with real names"
                ),
            });
        }
        if there == Some(from) {
            return None;
        }
        let pods = Vec::from_iter(
            wanted
                .names
                .iter()
                .copied()
                .filter(|name| name.pod.is_some()),
        );
        let gap = self.gap(callee.offer(), &pods, from, there);
        let gap = gap.or_else(|| self.breach((wanted.caller, callee.offer().app), from, there));
        gap.or_else(|| {
            if !self.hosts(wanted.namespace, from) {
                return Some(format!("{from} does not admit namespace {namespace}"));
            }
            let kept = kept_at(&callee.namesakes, callee.apps, from);
            kept.map(|_| format!("another Service of namespace {namespace} has its name there"))
        })
    }

    /// The problem of a call from the backend `from` to the copy that is the easiest to reach.
    fn problem(&self, wanted: &Wanted<'_>, callee: &Callee<'_>, from: &str) -> Option<String> {
        let there = self.called(wanted.caller, callee.offer(), from);
        let why = self.why_not(wanted, callee, from, there)?;
        let (subject, service, namespace) = wanted.shown();
        Some(format!(
            "{subject} names Service {service} of namespace {namespace}, which cannot be reached from {from}: {why}"
        ))
    }

    /// Whether constraints keep `app` at the backend `from` from a Service of another namespace.
    pub(crate) fn has_breaching_call(&self, namespace: &str, app: &App, from: &str) -> bool {
        wanted(Some(app), &app.offered.calls).any(|wanted| {
            let callee = self.callee(namespace, &wanted);
            callee.is_some_and(|callee| self.is_breach(app, callee.offer(), from))
        })
    }

    /// Ties an application of `namespace` to the Services that it calls in others. Returns those
    /// that it reaches, and its problems.
    pub(crate) fn tie_to_callees(
        &self,
        namespace: &str,
        app: &App,
        reach: &mut Reach,
    ) -> (Vec<String>, Vec<String>) {
        let (mut reached, mut problems) = (Vec::new(), Vec::new());
        for wanted in wanted(Some(app), &app.offered.calls) {
            let Some(callee) = self.callee(namespace, &wanted) else {
                problems.extend(wanted.advice(namespace));
                continue;
            };
            for at in &app.active {
                if let Some(problem) = self.problem(&wanted, &callee, at) {
                    problems.push(problem);
                    continue;
                }
                let hidden = wanted
                    .secret()
                    .map(|secret| format!("the Service in {secret}"));
                reached.push(
                    hidden
                        .clone()
                        .unwrap_or_else(|| format!("{}.{}", wanted.service, wanted.namespace)),
                );
                let works = |from: &str| self.problem(&wanted, &callee, from).is_none();
                if let Some(allowed) = self.backends_where(callee.offer(), at, works) {
                    reach.tie_to(
                        hidden.unwrap_or_else(|| format!("namespace {}", wanted.namespace)),
                        allowed,
                    );
                }
            }
        }
        (reached, problems)
    }

    /// Ties the applications of `namespace` to the other namespaces that reach them now.
    pub(crate) fn tie_to_callers(&self, namespace: &str, all: &mut BTreeMap<String, Reach>) {
        let services = (self.apps_of(namespace)).flat_map(|app| &app.offered.services);
        let callers: BTreeSet<&String> = services.flat_map(|one| &one.offer_to).collect();
        for (caller, app) in (callers.into_iter())
            .flat_map(|caller| self.apps_of(caller).map(move |app| (caller, app)))
        {
            let calls = app.offered.calls.iter();
            for wanted in wanted(Some(app), calls.filter(|call| call.namespace == namespace)) {
                let Some(callee) = self.callee(caller, &wanted) else {
                    continue;
                };
                let reaches = |at: &&String| self.problem(&wanted, &callee, at).is_none();
                for at in app.active.iter().filter(reaches) {
                    let works = |to: &str| self.why_not(&wanted, &callee, at, Some(to)).is_none();
                    if let Some(allowed) = self.backends_where(callee.offer(), at, works) {
                        let reach = all.entry(callee.offer().name.to_owned()).or_default();
                        reach.tie_to(format!("namespace {caller}"), allowed);
                    }
                }
            }
        }
    }

    /// What manifests of `namespace` would not reach in other namespaces from `backends`.
    /// `is_just_offered` knows of offers that were written a moment ago, by namespace and name.
    pub fn call_warnings(
        &self,
        namespace: &str,
        manifests: &[Value],
        backends: &[String],
        is_just_offered: impl Fn(&str, &str) -> bool,
    ) -> Vec<String> {
        let calls = calls(manifests, namespace);
        let warning = |wanted: Wanted<'_>| match self.callee(namespace, &wanted) {
            Some(callee) => {
                let problems = backends.iter().map(|at| self.problem(&wanted, &callee, at));
                crate::reach::of_sites(problems.flatten().collect())
            }
            None if is_just_offered(wanted.namespace, wanted.service) => None,
            None => wanted.advice(namespace),
        };
        let foreign = calls.iter().filter(|call| call.namespace != namespace);
        wanted(None, foreign).filter_map(warning).collect()
    }
}
