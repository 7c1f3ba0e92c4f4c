//! The certificate with which the gateways serve the demo application, and the CA that signs it.

use std::path::PathBuf;
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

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

/// The files of the certificate for `*.default.ZONE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DemoCertificate {
    /// The certificate of the CA, for clients.
    pub ca: PathBuf,
    /// The certificate and its key, for the gateways.
    pub pair: PathBuf,
}

impl DemoCertificate {
    /// Where the files belong. `None` if no gateway is public, or the user has configured TLS.
    fn planned(directory: &Directory, state: &State) -> Option<Self> {
        let mut gateways = state.sites.iter().filter_map(|site| site.gateway);
        let is_public = gateways.any(|gateway| !gateway.dials_out);
        let has_chosen = (OWN_CHOICES.iter()).any(|key| state.settings.contains_key(*key));
        let file = |end: &str| directory.path().join(format!("{}{end}", zone(state)));
        (is_public && !has_chosen).then(|| Self {
            ca: file("-ca.crt"),
            pair: file(".pem"),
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
        {
            return Ok(());
        }
        let (ca, pair) = generate(&format!("*.default.{}", zone(state)))?;
        write_private(&files.pair, pair.as_bytes())?;
        write_private(&files.ca, ca.as_bytes())
    }
}

/// The parameters that the CA and the certificate have in common.
fn parameters(subject: &str, names: Vec<String>) -> anyhow::Result<CertificateParams> {
    let in_days = |days: i64| {
        let time = Timestamp::now().checked_add(SignedDuration::from_hours(24 * days))?;
        let date = time.to_zoned(TimeZone::UTC).date();
        let (month, day) = (date.month().unsigned_abs(), date.day().unsigned_abs());
        anyhow::Ok(rcgen::date_time_ymd(date.year().into(), month, day))
    };
    let mut parameters = CertificateParams::new(names)?;
    (parameters.distinguished_name).push(DnType::CommonName, subject);
    parameters.not_before = in_days(-1)?;
    parameters.not_after = in_days(VALID_DAYS)?;
    Ok(parameters)
}

/// Returns the PEM of a new CA, and that of a certificate for `name` with its key. The CA's key is
/// not kept, so a client that trusts the CA trusts no other name.
fn generate(name: &str) -> anyhow::Result<(String, String)> {
    let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    let mut ca = parameters("krake-testnet CA", Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let ca = ca.self_signed(&ca_key)?;
    let mut own = parameters("krake-testnet demo", vec![name.to_owned()])?;
    own.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    own.use_authority_key_identifier_extension = true;
    let own = own.signed_by(&key, &ca, &ca_key)?;
    Ok((ca.pem(), format!("{}{}", own.pem(), key.serialize_pem())))
}
