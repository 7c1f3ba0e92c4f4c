//! Prepares the state with which a testnet starts.

use std::collections::BTreeSet;

use anyhow::bail;

use super::{SITES, UpOptions};
use crate::profile::{SITES_MAX, profiles};
use crate::state::{Directory, Gateway, KubeKind, SiteState, State, Technology, Wish};
use crate::{containers, ports};

/// The state for a start: the existing one, or a new one.
pub(super) fn prepare(
    directory: &Directory,
    before: Option<State>,
    options: &UpOptions,
) -> anyhow::Result<State> {
    let Some(mut state) = before else {
        return fresh(directory, options);
    };
    let differs = |what: &str, had: String, wanted: String| {
        anyhow::anyhow!(
            "the testnet in {} has {had} {what}, not {wanted}: start it without this option, or delete it first with krake-testnet down --purge",
            directory.path().display()
        )
    };
    let count = options.profiles.len();
    if count > 0 && count != state.sites.len() {
        let (had, wanted) = (state.sites.len().to_string(), count.to_string());
        return Err(differs("sites", had, wanted));
    }
    if let Some(kube) = options.kube.filter(|kube| *kube != state.kube) {
        let (had, wanted) = (state.kube.to_string(), kube.to_string());
        return Err(differs("Kubernetes", had, wanted));
    }
    if let Some(shards) = options.shards.filter(|shards| *shards != state.shards) {
        let (had, wanted) = (state.shards.to_string(), shards.to_string());
        return Err(differs("shards", had, wanted));
    }
    let mut wanted = options.technologies.iter();
    if let Some(lacking) =
        wanted.find(|one| state.sites.iter().all(|site| site.technology != **one))
    {
        bail!(
            "the testnet in {} has no {} site: delete it first with krake-testnet down --purge",
            directory.path().display(),
            lacking.name()
        );
    }
    state.settings.extend(options.settings.clone());
    for site in &mut state.sites {
        site.wish = Wish::Running;
        site.node = None;
        site.cluster.clear();
        site.guard = None;
        site.blocked.clear();
    }
    Ok(state)
}

/// Gives each site a gateway, or none. A gateway keeps its ports across restarts.
pub(super) fn assign_gateways(
    directory: &Directory,
    state: &mut State,
    options: &UpOptions,
) -> anyhow::Result<()> {
    const PORTS: usize = 5;
    for name in &options.dial_out {
        state.site(name)?;
    }
    state.gateways = options.gateways.or(state.gateways);
    if state.gateways != Some(true) {
        if !options.dial_out.is_empty() {
            bail!("--dial-out needs gateways, but they are off");
        }
        for site in &mut state.sites {
            site.gateway = None;
        }
        return Ok(());
    }
    let new = state.sites.iter_mut().filter(|site| site.gateway.is_none());
    let new: Vec<&mut SiteState> = new.collect();
    let taken = ports::allocate(directory.path(), new.len() * PORTS)?;
    for (site, ports) in new.into_iter().zip(taken.as_chunks::<PORTS>().0) {
        site.gateway = Some(Gateway {
            link_port: ports[0],
            http_port: ports[1],
            tls_port: ports[2],
            dns_port: ports[3],
            pod_proxy_port: ports[4],
            dials_out: false,
            process: None,
        });
    }
    for site in &mut state.sites {
        if let Some(gateway) = &mut site.gateway {
            gateway.process = None;
            if !options.dial_out.is_empty() {
                gateway.dials_out = options.dial_out.contains(&site.profile.name);
            }
        }
    }
    Ok(())
}

fn fresh(directory: &Directory, options: &UpOptions) -> anyhow::Result<State> {
    let chosen = match options.profiles.len() {
        0 => profiles(SITES),
        1..=SITES_MAX => options.profiles.clone(),
        count => bail!("a testnet has 1 to {SITES_MAX} sites, not {count}"),
    };
    if options.kube == Some(KubeKind::Containers) && chosen.len() > containers::SITES_MAX {
        bail!(
            "a testnet with containers has at most {} sites, not {}: use --kube embedded for more",
            containers::SITES_MAX,
            chosen.len()
        );
    }
    if options.kube == Some(KubeKind::Containers) && !options.technologies.is_empty() {
        bail!("--mixed and --openstack work with --kube embedded or real");
    }
    let Some(plain) = chosen.len().checked_sub(options.technologies.len()) else {
        bail!(
            "these technologies need at least {} sites: raise --sites",
            options.technologies.len()
        );
    };
    let technologies =
        std::iter::repeat_n(Technology::Kubernetes, plain).chain(options.technologies.clone());
    let taken = ports::allocate(directory.path(), chosen.len() * 3)?;
    let sites = chosen
        .into_iter()
        .zip(taken.as_chunks::<3>().0)
        .zip(technologies)
        .map(|((profile, ports), technology)| SiteState {
            profile,
            technology,
            api_port: ports[0],
            peer_port: ports[1],
            cluster_port: ports[2],
            wish: Wish::Running,
            node: None,
            cluster: Vec::new(),
            guard: None,
            gateway: None,
            old_gateways: Vec::new(),
            blocked: BTreeSet::new(),
        })
        .collect();
    Ok(State::new(
        options.kube.unwrap_or_default(),
        options.shards.unwrap_or(16),
        options.settings.clone(),
        sites,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_gateways_unless_told_otherwise() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path()).unwrap();
        let mut options = UpOptions::new(dir.path()).sites(3).unwrap();
        // Older versions wrote no fields for gateways.
        let mut old = serde_json::json!(fresh(&directory, &options).unwrap());
        old.as_object_mut().unwrap().remove("gateways");
        for site in old["sites"].as_array_mut().unwrap() {
            site.as_object_mut().unwrap().remove("gateway");
        }
        let mut state: State = serde_json::from_value(old).unwrap();
        let mut start = |gateways, dial_out: &[&str]| {
            options.gateways = gateways;
            options.dial_out = dial_out.iter().map(ToString::to_string).collect();
            assign_gateways(&directory, &mut state, &options)
                .map(|()| state.site("paris").unwrap().gateway)
        };
        assert_eq!(start(None, &[]).unwrap(), None);
        let paris = start(Some(true), &["paris"]).unwrap();
        assert!(paris.unwrap().dials_out);
        assert_eq!(start(None, &[]).unwrap(), paris);
        let error = start(None, &["pariss"]).unwrap_err().to_string();
        assert!(error.contains("did you mean `paris`?"), "{error}");
        assert_eq!(start(Some(false), &[]).unwrap(), None);
        assert!(start(None, &["paris"]).is_err());
    }

    #[test]
    fn a_restart_does_not_change_what_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path()).unwrap();
        let options = UpOptions::new(dir.path()).sites(3).unwrap();
        let mut before = fresh(&directory, &options).unwrap();
        assert_eq!(before.sites.len(), 3);
        before.sites[0]
            .profile
            .metrics
            .insert("carbon".to_owned(), 7.0);
        before.sites[0].blocked.insert("paris".to_owned());
        let again = prepare(
            &directory,
            Some(before.clone()),
            &UpOptions::new(dir.path()),
        )
        .unwrap();
        assert_eq!(again.sites[0].profile.metrics["carbon"], 7.0);
        assert_eq!(again.sites[1].api_port, before.sites[1].api_port);
        assert!(again.sites[0].blocked.is_empty());
        let other = UpOptions::new(dir.path()).sites(4).unwrap();
        let error = prepare(&directory, Some(before.clone()), &other).unwrap_err();
        assert!(error.to_string().contains("has 3 sites, not 4"), "{error}");
        let real = UpOptions {
            kube: Some(KubeKind::Real),
            ..UpOptions::new(dir.path())
        };
        let error = prepare(&directory, Some(before), &real).unwrap_err();
        assert!(error.to_string().contains("--purge"), "{error}");
    }
}
