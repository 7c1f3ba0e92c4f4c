//! The gateways of a running testnet.

use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::try_join_all;
use serde_json::Value;

use super::{NODE_PATIENCE, Testnet};
use crate::certificates::ZoneCertificate;
use crate::process::{self, look_among};
use crate::site::{GatewayAddresses, READY_PER_SITE, zone};
use crate::state::{SiteState, State, Wish};

/// Time limit for the gateways to link, or to serve a new name.
const GATEWAYS_WITHIN: Duration = Duration::from_secs(90);

/// The host name under which the gateways serve the demo application.
pub fn demo_host(state: &State) -> String {
    format!("shop.default.{}", zone(state))
}

impl Testnet {
    /// The public addresses of a site's gateway.
    ///
    /// # Errors
    /// When there is no such site, it has no gateway, or its gateway only dials out.
    pub fn gateway(&self, site: &str) -> anyhow::Result<GatewayAddresses> {
        let addresses = self.site(site)?.gateway;
        addresses.with_context(|| format!("{site} has no gateway with public addresses"))
    }

    /// The certificate with which the gateways serve HTTPS, if the testnet made one.
    pub fn zone_certificate(&self, state: &State) -> Option<ZoneCertificate> {
        self.starter.zone_certificate(state)
    }

    /// Stops a site's gateway with SIGTERM, and starts it again. If it has public addresses, this
    /// waits until it answers HTTP.
    ///
    /// # Errors
    /// When there is no such site, it is paused, or it has no gateway that starts.
    pub async fn restart_gateway(&self, site: &str) -> anyhow::Result<()> {
        let (old, state) = self.directory.update(|state| {
            let found = state.site_mut(site)?;
            if found.wish == Wish::Paused {
                bail!("{site} is paused; continue it with chaos resume {site}");
            }
            let gateway = found.gateway.as_mut();
            let gateway = gateway.with_context(|| format!("{site} has no gateway"))?;
            // Without a recorded process, its end is not reported as unexpected.
            Ok((gateway.process.take(), state.clone()))
        })?;
        process::terminate(old.as_slice(), NODE_PATIENCE).await;
        let found = state.site(site)?;
        let process = self.starter.start_gateway(found).await?;
        match process.zip(GatewayAddresses::of(found, &state)) {
            Some((process, public)) => self.starter.gateway_ready(site, process, public).await,
            None => Ok(()),
        }
    }

    /// Waits until every node lists all gateways, and each gateway has all the links it can have.
    pub(super) async fn until_linked(&self, state: &State) -> anyhow::Result<()> {
        let linked = async |site: &SiteState| {
            let client = self.client(&site.profile.name)?;
            check_links(&client.get("/v1/gateways").await?, site, state)
        };
        self.until_each("gateways", state, linked).await
    }

    /// Waits until the demo application answers at every gateway with public addresses.
    pub(super) async fn until_demo_answers(&self, state: &State) -> anyhow::Result<()> {
        let (host, certificate) = (demo_host(state), self.zone_certificate(state));
        let answers = async |site: &SiteState| {
            let Some(addresses) = GatewayAddresses::of(site, state) else {
                return Ok(());
            };
            let client = self.client(&site.profile.name)?;
            let report = client.get("/v1/gateways").await?;
            if !has(&report["own"][0]["names"], &host) {
                bail!("it does not serve {host}");
            }
            let mut status = addresses.get(&host).await?;
            if let Some(files) = certificate.as_ref().filter(|_| status.is_success()) {
                status = addresses.get_https(&host, &files.ca).await?;
            }
            if !status.is_success() {
                bail!("it answers {status} for {host}");
            }
            Ok(())
        };
        self.until_each("demo app answers", state, answers).await
    }

    /// Repeats `check` for each site until it succeeds. Its last error explains a timeout.
    async fn until_each(
        &self,
        step: &str,
        state: &State,
        check: impl AsyncFn(&SiteState) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let step = self.progress.step(step, state.sites.len());
        let patience = GATEWAYS_WITHIN + READY_PER_SITE * state.site_count();
        let end = tokio::time::Instant::now() + patience;
        let all = state.sites.iter().map(async |site| {
            let name = &site.profile.name;
            while let Err(error) = check(site).await {
                if tokio::time::Instant::now() >= end {
                    bail!(
                        "the gateway of {name} is not ready after {} s: {error:#}; see its log {}",
                        patience.as_secs(),
                        self.directory.gateway_log(name).display()
                    );
                }
                tokio::time::sleep(look_among(state.site_count()) * 2).await;
            }
            step.advance();
            Ok(())
        });
        tokio::select! {
            ready = try_join_all(all) => ready.map(|_| ()),
            death = self.until_death() => Err(death),
        }
    }
}

fn has(list: &Value, name: &str) -> bool {
    list.as_array()
        .is_some_and(|list| list.iter().any(|item| item == name))
}

/// Checks the answer of a site's node to `GET /v1/gateways`.
fn check_links(report: &Value, site: &SiteState, state: &State) -> anyhow::Result<()> {
    let dials_out = |site: &SiteState| site.gateway.is_some_and(|gateway| gateway.dials_out);
    let own = report["own"].get(0);
    let own = own.context("it has not reported to its node")?;
    for other in &state.sites {
        let name = other.profile.name.as_str();
        let mut items = report["items"].as_array().into_iter().flatten();
        let listed = items.find(|item| item["site"] == name && item["silent"] != true);
        let listed = listed.and_then(|item| item["name"].as_str());
        let listed = listed.with_context(|| format!("its node knows no gateway of {name}"))?;
        let can_link = name != site.profile.name && !(dials_out(site) && dials_out(other));
        if can_link && !has(&own["linked"], listed) {
            bail!("it has no link to {listed}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::UpOptions;
    use super::super::prepare::{assign_gateways, prepare};
    use super::*;
    use crate::state::Directory;

    #[test]
    fn a_testnet_keeps_its_certificate_until_the_user_configures_tls() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path()).unwrap();
        let mut options = UpOptions::new(dir.path()).sites(3).unwrap();
        options.gateways = Some(true);
        let mut state = prepare(&directory, None, &options).unwrap();
        let ensure = |state: &State| {
            ZoneCertificate::ensure(&directory, state).unwrap();
            ZoneCertificate::of(&directory, state)
        };
        assert_eq!(ensure(&state), None);
        assign_gateways(&directory, &mut state, &options).unwrap();
        assert_eq!(ZoneCertificate::of(&directory, &state), None);
        let pair = ensure(&state).unwrap().pair;
        assert_eq!(pair.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let first = std::fs::read(&pair).unwrap();
        assert_eq!(std::fs::read(ensure(&state).unwrap().pair).unwrap(), first);
        // Older testnets have discarded the key of their CA, and need a new CA.
        std::fs::remove_file(directory.path().join("localhost-ca.key")).unwrap();
        assert_ne!(std::fs::read(ensure(&state).unwrap().pair).unwrap(), first);
        let mut set = |key: &str, value: &str| {
            state.settings.insert(key.to_owned(), value.to_owned());
            ensure(&state)
        };
        assert_ne!(set("gateway.zone", "apps.test").unwrap().pair, pair);
        assert_eq!(set("gateway.acme", "https://ca.test/dir"), None);
    }

    #[test]
    fn two_sites_that_only_dial_out_need_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path()).unwrap();
        let mut options = UpOptions::new(dir.path()).sites(3).unwrap();
        options.gateways = Some(true);
        options.dial_out = vec!["paris".to_owned(), "stockholm".to_owned()];
        let mut state = prepare(&directory, None, &options).unwrap();
        assign_gateways(&directory, &mut state, &options).unwrap();
        let check = |site: &str, listed: &[&str], linked: &[&str]| {
            let items = listed.iter().map(|it| json!({"name": it, "site": it}));
            let report = json!({"items": items.collect::<Vec<_>>(), "own": [{"linked": linked}]});
            check_links(&report, state.site(site).unwrap(), &state).map_err(|it| it.to_string())
        };
        assert_eq!(check("paris", &state.names(), &["dresden"]), Ok(()));
        let error = check("dresden", &state.names(), &["paris"]).unwrap_err();
        assert_eq!(error, "it has no link to stockholm");
        let error = check("paris", &["dresden", "paris"], &["dresden"]).unwrap_err();
        assert_eq!(error, "its node knows no gateway of stockholm");
    }
}
