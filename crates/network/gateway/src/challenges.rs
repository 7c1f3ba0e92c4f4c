//! Makes every gateway answer the challenges of all, because a CA may ask any of them.
//!
//! Each gateway has one [`Notice`]. Changed notices travel with the signs of life on all control
//! links, and are passed on. So a certificate is renewed without a majority, and without nodes.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::traffic::Protocol;
use krake_traffic::routes::{Announcement, Routes};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The most notices in one message, which has 64 KiB. The others follow in the next ones.
const NEWS_MAX: usize = 10;

/// What a CA will ask, and the answer. Both are public.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Challenge {
    /// The host for HTTP, or the name of the TXT record.
    pub(crate) name: String,
    /// The end of the path. `None` for DNS.
    pub(crate) token: Option<String>,
    pub(crate) answer: String,
}

impl Challenge {
    fn id(&self) -> String {
        blake3::hash(self.answer.as_bytes()).to_hex()[..12].to_owned()
    }

    /// Whether the CA may ask this gateway.
    pub(crate) fn concerns(&self, gateway: &Announcement) -> bool {
        match self.token {
            Some(_) => gateway.public.contains_key(&Protocol::Http),
            None => !gateway.dns.is_empty(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notice {
    /// Of two notices of a gateway, the one with the higher number counts.
    number: u64,
    /// Its own challenge. It orders one certificate at a time.
    challenge: Option<Challenge>,
    /// The ids of the challenges that it answers.
    answers: BTreeSet<String>,
}

/// Notices by the names of their gateways.
pub(crate) type Notices = BTreeMap<String, Notice>;

/// The newest notices that this gateway has.
#[derive(Default)]
pub(crate) struct Board(watch::Sender<Notices>);

/// The challenges of the gateways that are in the federation.
fn challenges<'a>(all: &'a Notices, routes: &'a Routes) -> impl Iterator<Item = &'a Challenge> {
    let members = all
        .iter()
        .filter(|(name, _)| routes.gateways.contains_key(*name));
    members.filter_map(|(_, notice)| notice.challenge.as_ref())
}

impl Board {
    /// Changes the notices, and brings the own one in line with the others.
    fn change(&self, routes: &Routes, change: impl FnOnce(&mut Notices)) {
        let Some(gateway) = routes.gateways.get(&routes.own) else {
            return;
        };
        self.0.send_modify(|all| {
            let before = all.get(&routes.own).cloned().unwrap_or_default();
            change(all);
            let concerning = challenges(all, routes).filter(|one| one.concerns(gateway));
            let answers = concerning.map(Challenge::id).collect();
            let own = all.entry(routes.own.clone()).or_default();
            own.answers = answers;
            own.number += u64::from(*own != before);
        });
    }

    pub(crate) fn post(&self, routes: &Routes, challenge: Option<Challenge>) {
        self.change(routes, |all| {
            all.entry(routes.own.clone()).or_default().challenge = challenge;
        });
    }

    /// Takes the notices that another gateway has passed on.
    pub(crate) fn hear(&self, routes: &Routes, heard: Notices) {
        self.change(routes, |all| {
            for (name, notice) in heard {
                let known = all.entry(name.clone()).or_default();
                if name != routes.own && notice.number > known.number {
                    *known = notice;
                } else if name == routes.own && notice.number >= known.number && notice != *known {
                    // It is from before a restart.
                    known.number = notice.number + 1;
                }
            }
        });
    }

    /// The next notices for a link on which `told` has been said.
    pub(crate) fn news(&self, told: &mut BTreeMap<String, u64>) -> Notices {
        let all = self.0.borrow();
        let new =
            (all.iter()).filter(|(name, one)| one.number > told.get(*name).copied().unwrap_or(0));
        let new = Notices::from_iter(
            new.take(NEWS_MAX)
                .map(|(name, one)| (name.clone(), one.clone())),
        );
        told.extend(new.iter().map(|(name, one)| (name.clone(), one.number)));
        new
    }

    /// Returns when all of these gateways answer a challenge.
    pub(crate) async fn answered(&self, challenge: &Challenge, by: &[&String]) {
        let (id, mut notices) = (challenge.id(), self.0.subscribe());
        let answers = |notice: &Notice| notice.answers.contains(&id);
        let _ = (notices.wait_for(|all| by.iter().all(|name| all.get(*name).is_some_and(answers))))
            .await;
    }

    /// The answer to a request for a token, unless it is none of a gateway's.
    pub(crate) fn http(&self, routes: &Routes, host: &str, token: &str) -> Option<String> {
        let is_asked = |one: &&Challenge| {
            one.token.as_deref() == Some(token) && one.name.eq_ignore_ascii_case(host)
        };
        let all = self.0.borrow();
        let found = challenges(&all, routes).find(is_asked);
        found.map(|one| one.answer.clone())
    }

    /// The TXT records of a name. Several gateways may order for it at the same time.
    pub(crate) fn texts(&self, routes: &Routes, name: &str) -> Vec<String> {
        let all = self.0.borrow();
        let found = challenges(&all, routes).filter(|one| one.token.is_none() && one.name == name);
        found.map(|one| one.answer.clone()).collect()
    }
}
