//! What the gateways of this site have counted for one application.

use std::collections::BTreeMap;

use krake_model::AppKey;
use krake_traffic::gateway_name;
use krake_traffic::routes::Poll;
use krake_traffic::usage::{LastError, OTHERS, Recent};
use serde::{Deserialize, Serialize};

use super::Gateways;

/// What one gateway has counted for an application. Nodes send it to each other as JSON.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Counted {
    /// `None` if the gateway counts the application among the others.
    pub recent: Option<Recent>,
    /// The last error.
    pub last_error: Option<LastError>,
}

impl Counted {
    /// `None` for a gateway of a version that counts no applications. It names no causes either.
    fn of(poll: &Poll, app: &AppKey) -> Option<Self> {
        if poll.causes.is_empty() {
            return None;
        }
        Some(match poll.usage.get(&app.to_string()) {
            Some(usage) => Self {
                recent: Some(usage.recent),
                last_error: usage.last_error.clone(),
            },
            None => Self {
                recent: (!poll.usage.contains_key(OTHERS)).then(Recent::default),
                last_error: None,
            },
        })
    }
}

impl Gateways {
    /// The numbers of an application at each running gateway of this site, by the gateway's name.
    pub fn traffic_of(&self, app: &AppKey) -> BTreeMap<String, Counted> {
        let site = &self.context.federation.site;
        let all = self.context.backends.iter().filter_map(|backend| {
            let poll = backend.gateway.running()?;
            Some((gateway_name(site, &backend.name), Counted::of(&poll, app)?))
        });
        all.collect()
    }
}

#[cfg(test)]
mod tests {
    use krake_traffic::usage::Usage;

    use super::*;

    #[test]
    fn a_gateway_says_zero_only_if_it_would_have_counted_the_application() {
        let (mut poll, app) = (Poll::default(), AppKey::new("a", "shop"));
        let requests = |poll: &Poll| Some(Counted::of(poll, &app)?.recent.map(|one| one.requests));
        assert_eq!(requests(&poll), None);
        poll.causes.insert("pod_refused".to_owned(), 0);
        let mut usage = Usage::default();
        usage.recent.requests = 7;
        poll.usage.insert("b/shop".to_owned(), usage.clone());
        assert_eq!(requests(&poll), Some(Some(0)));
        poll.usage.insert(OTHERS.to_owned(), usage.clone());
        assert_eq!(requests(&poll), Some(None));
        poll.usage.insert("a/shop".to_owned(), usage);
        assert_eq!(requests(&poll), Some(Some(7)));
    }

    #[test]
    fn the_numbers_of_a_gateway_are_this_json() {
        let json = concat!(
            r#"{"recent":{"requests":4,"connections":3,"errors":2,"serverErrors":1},"#,
            r#""lastError":{"at":"1970-01-01T00:00:01.000Z","cause":"c","message":"m"}}"#
        );
        let counted: Counted = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&counted).unwrap(), json);
    }
}
