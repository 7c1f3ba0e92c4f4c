//! What happens to the federation, and what its users do.

use std::time::Duration;

use krake_model::application::{Pin, PinVolumes};
use rand::RngExt as _;
use serde_json::json;

use crate::catalog::manifests;
use crate::cluster::Fate;
use crate::{SITES, Simulation, trace};

/// The least time between two outages.
const PAUSE: Duration = Duration::from_secs(3);

/// The faults of one run. Each kind allows stricter checks than a mix of all would.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weather {
    /// New leaders, and outages that are too short to count as a loss. Nothing may move.
    Blips,
    /// New leaders, other metrics, drains, edits, and pods that fail. No request may be lost.
    Changes,
    /// All of these, long outages, and deletions.
    Storm,
    /// A storm in which members also restart, leave, are isolated, or are missing.
    Turnover,
    /// New leaders and other metrics at sites that are nearly full. No request may be lost.
    Crowded,
}

impl Weather {
    pub(crate) const fn of(seed: u64) -> Self {
        [
            Self::Blips,
            Self::Changes,
            Self::Storm,
            Self::Changes,
            Self::Storm,
        ][(seed % 5) as usize]
    }

    /// Whether a working copy has to serve at all times.
    pub(crate) const fn loses_no_request(self) -> bool {
        matches!(self, Self::Changes | Self::Crowded)
    }
}

impl Simulation {
    pub(crate) fn disturb(&mut self) {
        if self.has_movers {
            self.disturb_transfers();
            self.disturb_disks();
            self.disturb_keeper();
        }
        self.disturb_returns();
        self.disturb_power();
        self.disturb_pauses();
        if !self.random.random_bool(0.05) {
            return;
        }
        let (site, app) = (
            self.random.random_range(0..SITES),
            self.random.random_range(0..self.catalog.len()),
        );
        // Users do not write the Applications of parts.
        let app = if self.has_array { 0 } else { app };
        let kinds = match self.weather {
            Weather::Blips => 0..4,
            Weather::Changes => 3..11,
            Weather::Storm => 0..13,
            Weather::Turnover => 2..21,
            Weather::Crowded => 3..6,
        };
        let (kind, now) = (self.random.random_range(kinds), self.now);
        trace(now, || {
            format!(
                "event {kind} at site{site}, or for {}",
                self.app(app).stored.app
            )
        });
        match kind {
            0..3 | 13.. if self.has_outage() => {}
            0..3 => self.outage(site, kind),
            3 if !self.sites[site].silent.contains(&now) => self.elect(site),
            4 | 5 => self.sites[site].carbon = self.random.random_range(0.0..800.0),
            6 => self.sites[site].draining ^= true,
            7 => {
                self.sites[site].cluster.fate =
                    [Fate::Quick, Fate::Slow, Fate::Crash, Fate::NoImage]
                        [self.random.random_range(0..4)]
            }
            8 | 9 => self.edit(app),
            10 if self.app(app).wishes.is_some() => {
                let sites = [json!(1), json!(2), json!(3), json!("all")]
                    [self.random.random_range(0..4)]
                .clone();
                trace(now, || format!("sites: {sites}"));
                self.commit(app, |app| app.set_sites(sites));
            }
            10 if !self.has_movers => self.pin(app, site),
            11 => self.commit(app, |app| {
                app.volumes
                    .iter_mut()
                    .take(1)
                    .for_each(|one| one.is_deleted = true)
            }),
            12 if self.random.random_bool(0.3) && !self.app(app).stored.deleting => {
                self.commit(app, |app| {
                    (app.stored.deleting, app.stored.keeps_volumes) = (true, site == 0)
                });
            }
            13 | 14 => self.restart(site),
            15 => self.isolate(),
            16 => self.restore(site),
            17.. => self.depart(site),
            _ => {}
        }
        self.owner.reconsider();
    }

    /// Whether another outage has to wait. A majority stays, and two outages do not add up to a
    /// long one.
    pub(crate) fn has_outage(&self) -> bool {
        let ends = self
            .sites
            .iter()
            .flat_map(|site| [site.silent.end, site.cluster.silent.end]);
        self.sites.iter().any(|site| site.away.is_some())
            || ends
                .chain([self.members.isolation.end])
                .any(|end| self.now < end + PAUSE)
    }

    /// A cluster does not answer, a node is cut off, or it crashes.
    pub(crate) fn outage(&mut self, site: usize, kind: u32) {
        let now = self.now;
        let longest = if self.weather == Weather::Blips {
            10
        } else {
            90
        };
        let time = now..now + Duration::from_secs(self.random.random_range(1..longest));
        trace(now, || format!("until {:?}", time.end.uptime()));
        let site = &mut self.sites[site];
        match kind {
            0 => site.cluster.silent = time,
            1 => site.silent = time,
            _ => {
                // It does not know which of its last entries are committed, and may not hear of
                // that at once.
                site.stop(time);
                site.silent.end = site.silent.end + PAUSE;
                site.replica
                    .values_mut()
                    .for_each(|version| *version = version.saturating_sub(8));
            }
        }
    }

    fn edit(&mut self, app: usize) {
        let quality = if self.has_movers && self.random.random_bool(0.4) {
            "half"
        } else if self.random.random_bool(0.5) {
            "bad"
        } else {
            "good"
        };
        let stored = &self.app(app).stored;
        let image = format!("{quality}-{}", stored.generation);
        let claim = stored.outline.claims.declared.first().cloned();
        // The claim changes between two names.
        let renames = !self.has_movers
            && matches!(self.weather, Weather::Storm | Weather::Turnover)
            && self.random.random_bool(0.2);
        let claim = claim.map(|name| match name.strip_suffix("-2") {
            _ if !renames => name,
            Some(first) => first.to_owned(),
            None => format!("{name}-2"),
        });
        trace(self.now, || format!("{image} with {claim:?}"));
        let mut all = manifests(&image, claim.as_deref());
        all.extend(self.has_movers.then(|| crate::contents::job(&image)));
        let before = self.app(app).spec.source.manifests.iter();
        all.extend(crate::controllers::kept(before.as_slice(), &image));
        all.extend(before.filter(|job| crate::power::is_limited(job)).cloned());
        self.commit(app, |app| app.edit(|spec| spec.source.manifests = all));
    }

    pub(crate) fn pin(&mut self, app: usize, site: usize) {
        let volumes =
            [None, Some(PinVolumes::Empty), Some(PinVolumes::Kept)][self.random.random_range(0..3)];
        let pin = Pin {
            site: self.sites[site].target.site.clone(),
            volumes,
            requested_at: format!("{:?}", self.now),
        };
        let pin = self.random.random_bool(0.6).then_some(pin);
        trace(self.now, || format!("{pin:?}"));
        self.commit(app, |app| {
            app.edit(|spec| spec.placement.get_or_insert_default().pin = pin)
        });
    }
}
