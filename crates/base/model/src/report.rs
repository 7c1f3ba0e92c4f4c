//! Site reports: what a site says about itself, signed by its node.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::codec::{self, CodecError};
use crate::forecast::Forecast;
use crate::ids::{FederationId, NodeId};
use crate::resources::Resources;
use crate::time::Timestamp;

/// The version byte of a report, on the wire and on disk.
const REPORT_VERSION: u8 = 8;
/// The lowest version that the last release writes. It leaves out the last collections if they are
/// empty, and lowers the version by one for each.
const REPORT_VERSION_MIN: u8 = 3;
/// An empty `rooms`, `prices`, `readings`, `silences` or `forecasts` as it is encoded.
const NONE: [u8; 8] = [0; 8];
/// The largest number of metrics of a site, those of single backends included.
pub const METRICS_MAX: usize = 66;
/// The largest number of forecasts in a report. Each takes about 220 bytes.
pub const FORECASTS_MAX: usize = 8;
/// The largest size of an encoded report.
pub const REPORT_BYTES_MAX: usize = 64 * 1024;
/// The largest number of backends of a site.
pub const BACKENDS_MAX: usize = 16;
/// The largest number of other resources in [`RoomReport::others`].
pub const OTHERS_MAX: usize = 16;
/// The largest number of prices for one backend.
pub const PRICES_MAX: usize = 16;
/// How far an exchange of applications reaches: a copy that leaves may push out others, and these
/// only go to free room.
pub const REACH: usize = 2;
/// The largest number of round-trip times in one report, so that it fits into one or two packets.
pub const RTTS_MAX: usize = 8;
/// Keeps signatures of reports apart from all other signatures by the same key.
const SIGNATURE_DOMAIN: &[u8] = b"krake-report-v1";

/// A site's report about itself. The newest report of each site together are the *view*.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SiteReport {
    /// The reporting node.
    pub node: NodeId,
    /// How often the node has started. The count is stored on disk, so that reports of a restarted
    /// node are newer than those before.
    pub boot: u64,
    /// The number of this report, counted from the node's start.
    pub sequence: u64,
    /// When the values were observed, by the reporter's clock.
    pub observed_at: Timestamp,
    /// Raw metric values in the units of their definitions, by metric name.
    pub metrics: BTreeMap<String, f64>,
    /// Backends with their capacity, by name. `default` always exists.
    pub backends: BTreeMap<String, BackendReport>,
    /// Recent round-trip times to other nodes, in microseconds. Each report has at most
    /// [`RTTS_MAX`] of them; the nodes take turns.
    pub rtts_micros: BTreeMap<NodeId, u64>,
    /// Members that this node has not heard from recently, with the length of the silence in
    /// milliseconds. This is one node's opinion, not a verdict.
    pub unreachable: BTreeMap<NodeId, u64>,
    /// The version of the node's program.
    pub version: String,
    /// Whether the node's disk is full or does not respond. Its catalog then decides nothing and
    /// learns nothing new.
    pub read_only: bool,
    /// The room of single machines, by backend. Only sent when all members read it.
    pub rooms: BTreeMap<String, Arc<RoomReport>>,
    /// The price list of each backend. Only sent when all members read it.
    pub prices: BTreeMap<String, Arc<Vec<Price>>>,
    /// Where values of `metrics` come from, by the same names. Values without an entry are written
    /// in the site's configuration. Only sent when all members read it.
    pub readings: BTreeMap<String, Reading>,
    /// How long each backend that does not answer has been silent, in milliseconds. Only sent when
    /// all members read it.
    pub silences: BTreeMap<String, u64>,
    /// The coming hours of `metrics`, by the same names. Only sent when all members read it.
    pub forecasts: BTreeMap<String, Forecast>,
}

/// Where the value of a metric comes from, and how old it is. The value itself is in
/// [`SiteReport::metrics`], unless its source has delivered none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reading {
    /// When the value was measured, by the site's clock. `None` if there is no value yet.
    pub measured_at: Option<Timestamp>,
    /// The name of the source, or [`PUSHED`].
    pub source: String,
    /// Why the source delivers no value at present. Empty if it does.
    pub problem: String,
}

/// The source of values that the site's operator sends to the node.
pub const PUSHED: &str = "pushed";

/// An entry of a site's price list.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Price {
    /// The size of the newcomer.
    pub needs: Resources,
    /// What the newcomer must gain so that an exchange can succeed: the losses of those that leave,
    /// and the least steps for them. First if these only go to free room, then if others may leave
    /// for them. `None` if no exchange makes room.
    pub costs: [Option<f64>; REACH],
}

/// What single machines of a backend can take, so that a site without the machine that an
/// application needs is not asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoomReport {
    /// The most that is free on one machine, for each resource by itself.
    pub largest: Resources,
    /// The free amounts of other resources by name, such as `nvidia.com/gpu`. At most
    /// [`OTHERS_MAX`]; if there are so many, others may be left out.
    pub others: BTreeMap<String, u64>,
}

impl RoomReport {
    /// Whether some of this resource may be free.
    pub fn may_have(&self, resource: &str) -> bool {
        match self.others.get(resource) {
            Some(free) => *free > 0,
            None => self.others.len() >= OTHERS_MAX,
        }
    }
}

/// The state of one backend in a report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendReport {
    /// Whether the backend's API answers.
    pub healthy: bool,
    /// Why the API does not answer.
    pub message: String,
    /// Capacity in total.
    pub total: Resources,
    /// Capacity that is neither used nor reserved.
    pub free: Resources,
    /// Capacity held by reservations, and by assignments that do not run yet.
    pub reserved: Resources,
}

impl SiteReport {
    /// The order of a node's reports, as (boot, sequence). The highest is the newest.
    pub const fn freshness(&self) -> (u64, u64) {
        (self.boot, self.sequence)
    }
}

/// A report as it is sent: the encoded bytes and the reporter's signature over them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedReport {
    /// The [`SiteReport`], encoded as a version byte and bincode.
    pub payload: Vec<u8>,
    /// An Ed25519 signature over domain tag, federation id and payload, in two halves because serde
    /// has no arrays of 64.
    pub signature: [[u8; 32]; 2],
}

/// A report was refused.
#[derive(Debug, Error)]
pub enum ReportError {
    /// The report cannot be decoded.
    #[error("the report cannot be decoded")]
    Codec(#[from] CodecError),
    /// The signature is not that of the node that the report names.
    #[error("the report names node {node} but is not signed by it")]
    Signature {
        /// The node that the report names.
        node: NodeId,
    },
    /// A value is not a finite number, or a collection is too long.
    #[error("the report of {node} is out of bounds: {what}")]
    Bounds {
        /// The node that the report names.
        node: NodeId,
        /// What is wrong.
        what: String,
    },
}

/// The bytes that a report's signature covers.
fn signed_bytes(federation: &FederationId, payload: &[u8]) -> Vec<u8> {
    [SIGNATURE_DOMAIN, federation.as_bytes(), payload].concat()
}

impl SignedReport {
    /// Encodes and signs a report. `sign` makes an Ed25519 signature with the reporter's key.
    ///
    /// # Errors
    /// When the report cannot be encoded.
    pub fn sign(
        report: &SiteReport,
        federation: &FederationId,
        sign: impl FnOnce(&[u8]) -> [u8; 64],
    ) -> Result<Self, CodecError> {
        let payload = codec::encode(REPORT_VERSION, report)?;
        let signature = sign(&signed_bytes(federation, &payload));
        Ok(Self {
            payload,
            signature: crate::member::halves(&signature),
        })
    }

    /// Decodes a report and verifies its signature.
    ///
    /// # Errors
    /// When the report is damaged, out of bounds, or not signed by the node that it names.
    pub fn open(&self, federation: &FederationId) -> Result<SiteReport, ReportError> {
        let report = SiteReport::decode(&self.payload)?;
        let signature = crate::member::joined(&self.signature);
        if !report
            .node
            .verify(&signed_bytes(federation, &self.payload), &signature)
        {
            return Err(ReportError::Signature { node: report.node });
        }
        report.check_bounds()?;
        Ok(report)
    }
}

impl SiteReport {
    fn decode(payload: &[u8]) -> Result<Self, CodecError> {
        let [version @ REPORT_VERSION_MIN..REPORT_VERSION, rest @ ..] = payload else {
            return codec::decode(REPORT_VERSION, payload, REPORT_BYTES_MAX);
        };
        let mut whole = [&[REPORT_VERSION], rest].concat();
        // Each later version has one more collection.
        for _ in *version..REPORT_VERSION {
            whole.extend(NONE);
        }
        codec::decode(REPORT_VERSION, &whole, REPORT_BYTES_MAX)
    }

    fn check_bounds(&self) -> Result<(), ReportError> {
        let error = |what: String| {
            Err(ReportError::Bounds {
                node: self.node,
                what,
            })
        };
        // Every decision copies the metrics of all sites. The size of a report alone would allow
        // thousands.
        let metrics = self.metrics.len().max(self.readings.len());
        let backends = self.backends.len().max(self.silences.len());
        if metrics > METRICS_MAX || backends > BACKENDS_MAX {
            return error(format!(
                "more than {METRICS_MAX} metrics or {BACKENDS_MAX} backends"
            ));
        }
        let has_too_many = |room: &Arc<RoomReport>| room.others.len() > OTHERS_MAX;
        if self.rooms.len() > BACKENDS_MAX || self.rooms.values().any(has_too_many) {
            return error(format!(
                "rooms of more than {BACKENDS_MAX} backends, or more than {OTHERS_MAX} resources"
            ));
        }
        let is_wrong = |prices: &Arc<Vec<Price>>| {
            let mut costs = prices.iter().flat_map(|price| price.costs).flatten();
            prices.len() > PRICES_MAX || !costs.all(f64::is_finite)
        };
        if self.prices.len() > BACKENDS_MAX || self.prices.values().any(is_wrong) {
            return error(format!(
                "prices of more than {BACKENDS_MAX} backends, more than {PRICES_MAX} for one, or one that is not a finite number"
            ));
        }
        if self.forecasts.len() > FORECASTS_MAX || !self.forecasts.values().all(Forecast::is_valid)
        {
            return error(format!(
                "more than {FORECASTS_MAX} forecasts, or an invalid one"
            ));
        }
        if let Some((name, _)) = self.metrics.iter().find(|(_, value)| !value.is_finite()) {
            return error(format!("metric `{name}` is not a finite number"));
        }
        Ok(())
    }
}

/// What is reported about one backend. Entries of its own are named `BACKEND/METRIC`, and override
/// those of the site.
pub fn of_backend<T: Clone>(reported: &BTreeMap<String, T>, backend: &str) -> BTreeMap<String, T> {
    let (own, site): (Vec<_>, Vec<_>) = reported.iter().partition(|(name, _)| name.contains('/'));
    let own = own.into_iter().filter_map(|(name, value)| {
        let (of, metric) = name.rsplit_once('/')?;
        (of == backend).then_some((metric, value))
    });
    let site = site.into_iter().map(|(name, value)| (name.as_str(), value));
    let all = site.chain(own);
    all.map(|(name, value)| (name.to_owned(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::{Signer, SigningKey};

    use super::*;

    fn report(key: &SigningKey) -> SiteReport {
        SiteReport {
            node: NodeId::from_bytes(key.verifying_key().to_bytes()),
            boot: 1,
            sequence: 2,
            observed_at: Timestamp::from_millis(3),
            metrics: BTreeMap::from([("carbon".to_owned(), 21.0)]),
            backends: BTreeMap::new(),
            rtts_micros: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            version: "0.1.0".to_owned(),
            read_only: true,
            rooms: BTreeMap::new(),
            prices: BTreeMap::new(),
            readings: BTreeMap::new(),
            silences: BTreeMap::new(),
            forecasts: BTreeMap::new(),
        }
    }

    /// Everything except the version byte, `read_only`, `rooms` and `prices`.
    const STORED: &str = concat!(
        "070707070707070707070707070707070707070707070707070707070707070701000000000000000200",
        "000000000000030000000000000001000000000000000600000000000000636172626f6e000000000000",
        "35400000000000000000000000000000000000000000000000000500000000000000302e312e30",
    );

    #[test]
    fn the_format_is_fixed() {
        let report = SiteReport {
            node: NodeId::from_bytes([7; 32]),
            ..report(&SigningKey::from_bytes(&[1; 32]))
        };
        let encoded = codec::encode(REPORT_VERSION, &report).unwrap();
        let empty = hex::encode(NONE).repeat(5);
        assert_eq!(hex::encode(&encoded), format!("08{STORED}01{empty}"));
        assert_eq!(SiteReport::decode(&encoded).unwrap(), report);
        let short = hex::decode(format!("03{STORED}01")).unwrap();
        assert_eq!(SiteReport::decode(&short).unwrap(), report);
        assert!(SiteReport::decode(&encoded[..encoded.len() - 1]).is_err());
    }

    #[test]
    fn each_short_form_of_the_last_release_is_read() {
        let room = RoomReport {
            largest: Resources {
                cpu_millis: 1,
                memory_bytes: 2,
                pods: 3,
            },
            others: BTreeMap::from([("a.org/gpu".to_owned(), 4)]),
        };
        let report = SiteReport {
            node: NodeId::from_bytes([7; 32]),
            rooms: BTreeMap::from([("b".to_owned(), Arc::new(room))]),
            ..report(&SigningKey::from_bytes(&[1; 32]))
        };
        let rooms = concat!(
            "010000000000000001000000000000006201000000000000000200000000000000030000000000000001",
            "000000000000000900000000000000612e6f72672f6770750400000000000000"
        );
        let encoded = hex::decode(format!("04{STORED}01{rooms}")).unwrap();
        assert_eq!(SiteReport::decode(&encoded).unwrap(), report);

        let price = Price {
            needs: Resources {
                cpu_millis: 1,
                memory_bytes: 2,
                pods: 3,
            },
            costs: [None, Some(0.5)],
        };
        let mut report = SiteReport {
            prices: BTreeMap::from([("b".to_owned(), Arc::new(vec![price]))]),
            ..report
        };
        let prices = concat!(
            "01000000000000000100000000000000620100000000000000010000000000000002000000000000000300",
            "0000000000000001000000000000e03f"
        );
        let whole = format!("05{STORED}01{rooms}{prices}");
        let encoded = hex::decode(whole).unwrap();
        assert_eq!(SiteReport::decode(&encoded).unwrap(), report);
        assert!(report.check_bounds().is_ok());

        let reading = Reading {
            measured_at: Some(Timestamp::from_millis(5)),
            source: "p".to_owned(),
            problem: String::new(),
        };
        let with_reading = SiteReport {
            readings: BTreeMap::from([("carbon".to_owned(), reading)]),
            ..report.clone()
        };
        let readings = concat!(
            "01000000000000000600000000000000636172626f6e0105000000000000000100000000000000700000",
            "000000000000"
        );
        let whole = format!("06{STORED}01{rooms}{prices}{readings}");
        let encoded = hex::decode(whole).unwrap();
        assert_eq!(SiteReport::decode(&encoded).unwrap(), with_reading);

        let with_silence = SiteReport {
            silences: BTreeMap::from([("b".to_owned(), 9)]),
            ..with_reading
        };
        let silences = "01000000000000000100000000000000620900000000000000";
        let whole = format!("07{STORED}01{rooms}{prices}{readings}{silences}");
        let encoded = hex::decode(whole).unwrap();
        assert_eq!(SiteReport::decode(&encoded).unwrap(), with_silence);

        let forecast = Forecast {
            start: Timestamp::from_millis(3),
            hour_millis: 4,
            values: vec![1.0],
            published: 1,
        };
        let mut with_forecast = SiteReport {
            forecasts: BTreeMap::from([("c".to_owned(), forecast)]),
            ..with_silence
        };
        let forecasts =
            "010000000000000001000000000000006303000000000000000400000001000000000000000000803f01";
        let whole = format!("08{STORED}01{rooms}{prices}{readings}{silences}{forecasts}");
        let encoded = hex::decode(whole).unwrap();
        assert_eq!(SiteReport::decode(&encoded).unwrap(), with_forecast);
        assert!(with_forecast.check_bounds().is_ok());
        with_forecast.forecasts.get_mut("c").unwrap().values[0] = f32::NAN;
        assert!(with_forecast.check_bounds().is_err());

        let wrong = Price {
            costs: [Some(f64::INFINITY), None],
            ..price
        };
        report.prices.insert("b".to_owned(), Arc::new(vec![wrong]));
        assert!(report.check_bounds().is_err());
    }

    #[test]
    fn a_report_is_bound_to_its_author_and_federation() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let federation = FederationId::from_bytes([2; 32]);
        let signed =
            SignedReport::sign(&report(&key), &federation, |m| key.sign(m).to_bytes()).unwrap();
        assert_eq!(signed.open(&federation).unwrap(), report(&key));
        let elsewhere = FederationId::from_bytes([3; 32]);
        assert!(matches!(
            signed.open(&elsewhere),
            Err(ReportError::Signature { .. })
        ));
        let mut forged = signed.clone();
        *forged.payload.last_mut().unwrap() ^= 1;
        assert!(forged.open(&federation).is_err());
    }

    #[test]
    fn a_report_is_these_bytes_and_signed_so() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let federation = FederationId::from_bytes([2; 32]);
        let resources = |count| Resources {
            cpu_millis: count,
            memory_bytes: count + 1,
            pods: count + 2,
        };
        let backend = BackendReport {
            healthy: true,
            message: "m".to_owned(),
            total: resources(7),
            free: resources(4),
            reserved: resources(1),
        };
        let report = SiteReport {
            backends: BTreeMap::from([("default".to_owned(), backend)]),
            rtts_micros: BTreeMap::from([(NodeId::from_bytes([3; 32]), 250)]),
            unreachable: BTreeMap::from([(NodeId::from_bytes([4; 32]), 9000)]),
            ..report(&key)
        };
        let signed = SignedReport::sign(&report, &federation, |m| key.sign(m).to_bytes()).unwrap();
        let payload = concat!(
            "038a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c010000000000000002",
            "00000000000000030000000000000001000000000000000600000000000000636172626f6e0000000000",
            "0035400100000000000000070000000000000064656661756c740101000000000000006d070000000000",
            "000008000000000000000900000000000000040000000000000005000000000000000600000000000000",
            "010000000000000002000000000000000300000000000000010000000000000003030303030303030303",
            "03030303030303030303030303030303030303030303fa00000000000000010000000000000004040404",
            "040404040404040404040404040404040404040404040404040404042823000000000000050000000000",
            "0000302e312e3001"
        );
        let signature = concat!(
            "38cf9ca78684d9f29f7132ee2225c084166d61b8217fc74ecb5393d8fd234385086a7358eff26e181ab0",
            "1f51adb8daaacda41a7d4c26ccb45f8be300d57a2604"
        );
        assert_eq!(signed.open(&federation).unwrap(), report);
        let released = SignedReport {
            payload: hex::decode(payload).unwrap(),
            signature: crate::member::halves(&hex::decode(signature).unwrap().try_into().unwrap()),
        };
        assert_eq!(released.open(&federation).unwrap(), report);
    }

    #[test]
    fn a_value_that_is_no_number_is_refused() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let federation = FederationId::from_bytes([2; 32]);
        let mut bad = report(&key);
        bad.metrics.insert("price".to_owned(), f64::NAN);
        let signed = SignedReport::sign(&bad, &federation, |m| key.sign(m).to_bytes()).unwrap();
        assert!(matches!(
            signed.open(&federation),
            Err(ReportError::Bounds { .. })
        ));
    }
}
