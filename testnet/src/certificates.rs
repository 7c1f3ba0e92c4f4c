//! The certificate with which the gateways serve HTTPS, and the CA that signs it.
//!
//! A wildcard covers only one label, so each namespace needs a name in the certificate. One process
//! adds the names to the certificate's file, which the gateways read periodically.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
};

use crate::client::NodeClient;
use crate::process::write_private;
use crate::site::zone;
use crate::state::{Directory, State};

/// The key of the configuration that names a gateway's certificates.
pub(crate) const KEY: &str = "gateway.certificates";
/// A user who sets one of these keys decides how the gateways serve TLS.
const OWN_CHOICES: [&str; 3] = [KEY, "gateway.acme", "gateway.tls"];
/// The days for which a certificate is valid. Apple's clients refuse more than 825.
const VALID_DAYS: i64 = 800;
/// The age at which a start of the testnet replaces the certificate.
const REPLACE_AFTER: Duration = Duration::from_secs(400 * 24 * 3600);
/// The most names in the certificate. Clients refuse a handshake message of more than 64 KiB.
const NAMES_MAX: usize = 500;
/// The beginning of the first line of the certificate's file, which lists the names.
const NAMES_LINE: &str = "Names: ";
/// Time between two requests for the host names. Each request goes to the next node.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for such a request, because the node may be paused.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// The files of the certificate for `*.NAMESPACE.ZONE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneCertificate {
    /// The certificate of the CA, for clients.
    pub ca: PathBuf,
    /// The certificate and its key, for the gateways.
    pub pair: PathBuf,
    ca_key: PathBuf,
    zone: String,
}

impl ZoneCertificate {
    /// Where the files belong. `None` if no gateway is public, or the user has configured TLS.
    fn planned(directory: &Directory, state: &State) -> Option<Self> {
        let mut gateways = state.sites.iter().filter_map(|site| site.gateway);
        let is_public = gateways.any(|gateway| !gateway.dials_out);
        let has_chosen = (OWN_CHOICES.iter()).any(|key| state.settings.contains_key(*key));
        let file = |end: &str| directory.path().join(format!("{}{end}", zone(state)));
        (is_public && !has_chosen).then(|| Self {
            ca: file("-ca.crt"),
            pair: file(".pem"),
            ca_key: file("-ca.key"),
            zone: zone(state).to_ascii_lowercase(),
        })
    }

    /// The files, if the testnet has them and gives them to its gateways.
    pub(crate) fn of(directory: &Directory, state: &State) -> Option<Self> {
        Self::planned(directory, state).filter(|files| files.ca.exists() && files.pair.exists())
    }

    /// Writes the files, unless there are recent ones or the gateways would not use them.
    pub(crate) fn ensure(directory: &Directory, state: &State) -> anyhow::Result<()> {
        let Some(files) = Self::planned(directory, state) else {
            return Ok(());
        };
        if let Ok(written) = files.ca.metadata().and_then(|data| data.modified())
            && written.elapsed().unwrap_or_default() < REPLACE_AFTER
            && files.pair.exists()
            && files.ca_key.exists()
        {
            return Ok(());
        }
        let key = KeyPair::generate()?;
        let mut names = files.names();
        names.insert(format!("*.default.{}", files.zone));
        files.issue(&key, names)?;
        write_private(&files.ca, authority(&files.zone, &key)?.pem().as_bytes())?;
        write_private(&files.ca_key, key.serialize_pem().as_bytes())
    }

    /// Extends the certificate of a running testnet to all hosts that it serves in the zone.
    ///
    /// # Errors
    /// When the testnet has no certificate, or its directory is gone.
    pub async fn follow(directory: &Directory) -> anyhow::Result<()> {
        loop {
            let state = directory.require()?;
            let files = Self::of(directory, &state).context("the testnet has no certificate")?;
            for site in state.names() {
                tokio::time::sleep(ASK_EVERY).await;
                let client = NodeClient::new(site, &directory.socket(site))?;
                let asked = tokio::time::timeout(ANSWER_WITHIN, client.get("/v1/gateways"));
                let Ok(Ok(report)) = asked.await else {
                    continue;
                };
                let hosts = report["own"][0]["names"].as_array().into_iter().flatten();
                if let Err(error) = files.cover(hosts.filter_map(|host| host.as_str())) {
                    tracing::warn!("the certificate cannot be extended: {error:#}");
                }
            }
        }
    }

    fn names(&self) -> BTreeSet<String> {
        let text = std::fs::read_to_string(&self.pair).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(NAMES_LINE));
        let names = line.unwrap_or_default().split_whitespace();
        names.map(str::to_owned).collect()
    }

    /// Issues a new certificate if the current one lacks a host of the zone.
    fn cover<'a>(&self, hosts: impl IntoIterator<Item = &'a str>) -> anyhow::Result<()> {
        let suffix = format!(".{}", self.zone);
        let wanted = BTreeSet::from_iter(hosts.into_iter().filter_map(|host| {
            let (_, parent) = host.split_once('.')?;
            parent.ends_with(&suffix).then(|| format!("*.{parent}"))
        }));
        let (wanted, known) = (
            BTreeSet::from_iter(wanted.into_iter().take(NAMES_MAX)),
            self.names(),
        );
        if wanted.is_subset(&known) {
            return Ok(());
        }
        let key = std::fs::read_to_string(&self.ca_key)
            .with_context(|| format!("cannot read {}", self.ca_key.display()))?;
        // Earlier names stay, because a node that is starting or cut off does not know all hosts.
        let names = wanted.iter().chain(known.difference(&wanted));
        self.issue(
            &KeyPair::from_pem(&key)?,
            names.take(NAMES_MAX).cloned().collect(),
        )
    }

    fn issue(&self, ca_key: &KeyPair, names: BTreeSet<String>) -> anyhow::Result<()> {
        let (key, names) = (KeyPair::generate()?, Vec::from_iter(names));
        let listed = names.join(" ");
        let mut own = parameters("krake-testnet gateways", names)?;
        own.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        own.use_authority_key_identifier_extension = true;
        let authority = authority(&self.zone, ca_key)?;
        let own = own.signed_by(&key, &authority)?;
        let text = format!("{NAMES_LINE}{listed}\n{}{}", own.pem(), key.serialize_pem());
        write_private(&self.pair, text.as_bytes())
    }
}

/// The parameters that the CA and the certificate have in common.
fn parameters(subject: &str, names: Vec<String>) -> anyhow::Result<CertificateParams> {
    let in_days = |days: i64| {
        let time = Timestamp::now().checked_add(SignedDuration::from_hours(24 * days))?;
        let date = time.to_zoned_datetime(TimeZone::UTC).date();
        let (month, day) = (date.month().unsigned_abs(), date.day().unsigned_abs());
        anyhow::Ok(rcgen::date_time_ymd(date.year().into(), month, day))
    };
    let mut parameters = CertificateParams::new(names)?;
    (parameters.distinguished_name).push(DnType::CommonName, subject);
    parameters.not_before = in_days(-1)?;
    parameters.not_after = in_days(VALID_DAYS)?;
    Ok(parameters)
}

/// The certificate of the CA. Its key stays on disk, so name constraints limit it to the zone.
fn authority<'a>(zone: &str, key: &'a KeyPair) -> anyhow::Result<CertifiedIssuer<'a, &'a KeyPair>> {
    let mut ca = parameters("krake-testnet CA", Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let addresses = [
        CidrSubnet::V4([0; 4], [0; 4]),
        CidrSubnet::V6([0; 16], [0; 16]),
    ];
    ca.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(zone.to_owned())],
        excluded_subtrees: addresses.map(GeneralSubtree::IpAddress).into(),
    });
    Ok(CertifiedIssuer::self_signed(ca, key)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_gains_the_names_of_the_zone_up_to_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, pair, ca_key] = ["ca", "pair", "key"].map(|name| dir.path().join(name));
        std::fs::write(&ca_key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
        let files = ZoneCertificate {
            ca,
            pair,
            ca_key,
            zone: "test".to_owned(),
        };
        files
            .cover(["a.web.test", "www.example.org", "a.b.contest"])
            .unwrap();
        files.cover(["v1.api.shop.test"]).unwrap();
        assert_eq!(
            Vec::from_iter(files.names()),
            ["*.api.shop.test", "*.web.test"]
        );
        let before = std::fs::read(&files.pair).unwrap();
        files.cover(["b.web.test"]).unwrap();
        assert_eq!(std::fs::read(&files.pair).unwrap(), before);

        let many = Vec::from_iter((0..NAMES_MAX).map(|number| format!("a.n{number}.test")));
        files.cover(many.iter().map(String::as_str)).unwrap();
        files.cover(["a.zoo.test"]).unwrap();
        assert_eq!(files.names().len(), NAMES_MAX);
        assert!(files.names().contains("*.zoo.test"));
    }
}
