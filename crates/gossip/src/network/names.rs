//! Looks up the host names among members' addresses, with the system's resolver.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::debug;

/// A name is looked up again after this time, for as long as its member is being dialled.
const FRESH_TIME: Duration = Duration::from_secs(3);
/// The most addresses of one name that are dialled.
const ADDRESSES_MAX: usize = 8;

/// The addresses of `HOST:PORT`.
///
/// # Errors
/// Why it has none.
pub(super) async fn look_up(address: String) -> Result<Vec<SocketAddr>, String> {
    let found = tokio::net::lookup_host(address.clone()).await;
    let found = found.map_err(|error| format!("{address}: {error}"))?;
    Ok(found.take(ADDRESSES_MAX).collect())
}

#[derive(Default)]
struct Name {
    /// The last answer. It outlasts a failure of the resolver.
    found: Vec<SocketAddr>,
    answered_at: Option<Instant>,
    is_asked: bool,
}

/// The last addresses of each name.
#[derive(Default)]
pub(super) struct Names(Arc<Mutex<BTreeMap<String, Name>>>);

impl Names {
    /// The addresses as far as they are known. Names are looked up for the next call.
    pub(super) fn known(&self, addresses: &[String]) -> Vec<SocketAddr> {
        let known = |address: &String| match address.parse() {
            Ok(at) => vec![at],
            Err(_) => self.of(address, look_up),
        };
        addresses.iter().flat_map(known).collect()
    }

    fn of<F>(&self, address: &str, look_up: impl FnOnce(String) -> F) -> Vec<SocketAddr>
    where
        F: Future<Output = Result<Vec<SocketAddr>, String>> + Send + 'static,
    {
        let mut names = self.0.lock();
        let name = names.entry(address.to_owned()).or_default();
        if !name.is_asked && name.answered_at.is_none_or(|at| at.elapsed() > FRESH_TIME) {
            name.is_asked = true;
            let (names, address) = (Arc::clone(&self.0), address.to_owned());
            let answer = look_up(address.clone());
            tokio::spawn(async move {
                let answer = answer.await;
                if let Some(name) = names.lock().get_mut(&address) {
                    (name.is_asked, name.answered_at) = (false, Some(Instant::now()));
                    match answer {
                        Ok(found) => name.found = found,
                        Err(error) => debug!(error, "a member's name cannot be looked up"),
                    }
                }
            });
        }
        name.found.clone()
    }

    /// Forgets the names that no member has any more.
    pub(super) fn retain(&self, keep: impl Fn(&String) -> bool) {
        self.0.lock().retain(|address, _| keep(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_follows_its_address_and_outlasts_the_resolver() {
        let (names, name) = (Names::default(), "oslo.test:1");
        let [first, second] = [1, 2].map(|host| vec![SocketAddr::from(([192, 0, 2, host], 1))]);
        for (answer, expected) in [
            (Ok(first.clone()), &first),
            (Err(String::new()), &first),
            (Ok(second.clone()), &second),
        ] {
            names.of(name, |_| async { answer });
            tokio::task::yield_now().await;
            assert_eq!(&names.of(name, |_| std::future::pending()), expected);
            names.0.lock().get_mut(name).unwrap().answered_at = None;
        }
    }
}
