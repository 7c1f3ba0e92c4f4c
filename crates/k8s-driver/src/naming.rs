//! Chooses the *place* of a federation's namespace: the cluster's namespace in which it runs. Pure.

use std::collections::BTreeMap;

use krake_model::real_names::RealNames;

/// Where a template has the name of the federation's namespace.
pub(crate) const PLACEHOLDER: &str = "{namespace}";

/// The names that no site gives to a namespace of the federation.
const RESERVED: [&str; 13] = [
    // Kubernetes, OpenShift and Krake create these, perhaps later.
    "default",
    "kube-*",
    "openshift*",
    "krake",
    "krake-*",
    "probes-for-krake-*",
    // A pod looks for `example.com` as the Service `example` of the namespace `com` first, and for
    // `kubernetes.default.svc` in the namespace `svc`.
    "com",
    "net",
    "org",
    "io",
    "svc",
    "internal",
    "local",
];

/// The real names of a site in `country`, whose operator reserves `more`.
pub(crate) fn real_names(template: &str, country: &str, more: &[String]) -> RealNames {
    let country = country.to_lowercase();
    // The United Kingdom does not use its code as its domain.
    let domain = (country == "gb").then(|| "uk".to_owned());
    let country = Some(country).filter(|code| !code.is_empty());
    // A namespace must not take the name to which another one falls back.
    let prefix = template.split(PLACEHOLDER).next().unwrap_or_default();
    let fallbacks = (!prefix.is_empty()).then(|| format!("{prefix}*"));
    let own = [country, domain, fallbacks].into_iter().flatten();
    let reserved = RESERVED.map(str::to_owned).into_iter().chain(own);
    RealNames::all_but(reserved.chain(more.iter().cloned()))
}

/// Whose place a namespace is. Several sites may share a cluster. The strongest claim comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    /// Krake did not create it, and the operator has given it to the federation.
    Given,
    /// This site has ledgers or kept volumes in it.
    InUse,
    /// It has the labels of this site.
    ThisSite,
    /// Krake created it without saying for which site: it is a project, or of an earlier version.
    Unknown,
    /// It has the labels of another site.
    OtherSite,
}

/// A namespace of the cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct Found {
    /// The federation's namespace whose place it is, and for which site.
    pub(crate) place_of: Option<(String, Holder)>,
    pub(crate) is_terminating: bool,
}

/// How a site names the places.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Naming<'a> {
    pub(crate) template: &'a str,
    pub(crate) real: &'a RealNames,
}

impl Naming<'_> {
    pub(crate) fn by_template(self, of: &str) -> String {
        self.template.replace(PLACEHOLDER, of)
    }

    /// The place of the namespace `of`, in a cluster that has these namespaces.
    ///
    /// A place that exists stays, whatever the configuration says now: claims cannot change their
    /// namespace, and Services find each other only within one.
    pub(crate) fn place(self, of: &str, cluster: &BTreeMap<String, Found>) -> String {
        let (fallback, may_be_real) = (self.by_template(of), self.real.has(of));
        let claim = |name: &str, found: &Found| {
            let (_, holder) = found.place_of.as_ref().filter(|(own, _)| own == of)?;
            let is_expected = name == fallback || (may_be_real && name == of);
            let is_own = *holder < Holder::Unknown || (*holder == Holder::Unknown && is_expected);
            is_own.then_some(*holder)
        };
        let existing = cluster.iter().filter(|(_, found)| !found.is_terminating);
        let existing = existing
            .filter_map(|(name, found)| Some((claim(name, found)?, *name != fallback, name)));
        if let Some((.., name)) = existing.min() {
            return name.clone();
        }
        // The site's own namespace is worth waiting for while Kubernetes removes it.
        let is_free = (cluster.get(of)).is_none_or(|found| claim(of, found).is_some());
        match may_be_real && is_free {
            true => of.to_owned(),
            false => fallback,
        }
    }

    /// The namespaces whose place has their real name, in a cluster that has these namespaces.
    pub(crate) fn real_names(self, cluster: &BTreeMap<String, Found>) -> RealNames {
        let mut real = match self.template {
            PLACEHOLDER => RealNames::all_but([]),
            _ => self.real.clone(),
        };
        // For each name, the few namespaces that decide about it.
        let mut deciding = BTreeMap::<&str, BTreeMap<String, Found>>::new();
        for (name, found) in cluster {
            let of = found.place_of.as_ref().map(|(of, _)| of);
            for about in of.into_iter().chain([name]) {
                let entry = deciding.entry(about).or_default();
                entry.insert(name.clone(), found.clone());
            }
        }
        for (of, cluster) in deciding {
            real.note(of, self.place(of, &cluster) == of);
        }
        real
    }
}

#[cfg(test)]
mod tests {
    use super::Holder::{Given, InUse, OtherSite, ThisSite, Unknown};
    use super::*;

    const TEMPLATE: &str = "krake-{namespace}";

    fn of_shop(holder: Holder) -> Found {
        Found {
            place_of: Some(("shop".to_owned(), holder)),
            is_terminating: false,
        }
    }

    fn terminating(found: Found) -> Found {
        Found {
            is_terminating: true,
            ..found
        }
    }

    /// The place of `shop`. Also checks that the site tells the federation the same.
    fn place(real: &RealNames, cluster: &[(&str, Found)]) -> String {
        let cluster = cluster.iter().cloned();
        let cluster = cluster.map(|(name, found)| (name.to_owned(), found));
        let (cluster, template) = (cluster.collect(), TEMPLATE);
        let naming = Naming { template, real };
        let place = naming.place("shop", &cluster);
        assert_eq!(naming.real_names(&cluster).has("shop"), place == "shop");
        place
    }

    #[test]
    fn reserved_names_are_not_given() {
        let more = ["dev", "team-*"].map(str::to_owned);
        let real = real_names("oslo-{namespace}", "NO", &more);
        let reserved = "default kube-x openshift openshift-x krake-x com net org io svc no dev \
            team-a oslo-default probes-for-krake-baseline";
        for name in reserved.split_whitespace() {
            assert!(!real.has(name), "{name}");
        }
        for name in ["shop", "de", "kube", "community", "team"] {
            assert!(real.has(name), "{name}");
        }
        assert!(!real_names(TEMPLATE, "GB", &[]).has("uk"));
    }

    #[test]
    fn a_namespace_gets_its_real_name_if_that_is_free() {
        let real = &real_names(TEMPLATE, "", &[]);
        assert_eq!(place(real, &[]), "shop");
        assert_eq!(place(&RealNames::default(), &[]), "krake-shop");
        let foreign = Found::default;
        for taken in [foreign(), terminating(foreign()), of_shop(OtherSite)] {
            assert_eq!(place(real, &[("shop", taken)]), "krake-shop");
        }
        let own = || terminating(of_shop(ThisSite));
        assert_eq!(place(real, &[("shop", own())]), "shop");
        assert_eq!(place(real, &[("krake-shop", own())]), "shop");
        assert_eq!(place(real, &[("krake-shop", of_shop(OtherSite))]), "shop");
    }

    #[test]
    fn a_place_stays_when_the_configuration_changes() {
        for real in [&real_names(TEMPLATE, "", &[]), &RealNames::default()] {
            for (name, holder) in [
                ("krake-shop", Unknown),
                ("old-shop", InUse),
                ("shop", ThisSite),
                ("shop", Given),
            ] {
                assert_eq!(place(real, &[(name, of_shop(holder))]), name);
            }
        }
    }

    #[test]
    fn a_site_does_not_take_the_place_of_another_one_in_its_cluster() {
        let others = [("shop", of_shop(Unknown)), ("b-shop", of_shop(Unknown))];
        assert_eq!(place(&RealNames::default(), &others), "krake-shop");
    }
}
