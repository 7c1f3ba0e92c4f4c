//! Sites and applications from a seed. `krake-bench` uses this file, too.

use krake_model::metric::default_definitions;

/// The most cores of a machine, as in the testnet.
const MACHINE_CORES: u64 = 11;
/// The metrics that sites report and applications weigh.
pub const METRICS: [&str; 3] = ["carbon", "latency", "price"];
/// The sites of the testnet: carbon (g/kWh), price (EUR/kWh), cores.
const TESTNET: [(f64, f64, u64); 5] = [
    (344.0, 0.158, 64),
    (21.0, 0.074, 48),
    (42.0, 0.118, 96),
    (112.0, 0.102, 32),
    (633.0, 0.141, 80),
];
/// Sizes of applications in thousandths of a core, and how often each occurs.
const SIZES: [(u64, usize); 7] = [
    (500, 4),
    (750, 1),
    (1000, 4),
    (2000, 4),
    (3000, 1),
    (4000, 4),
    (8000, 2),
];

/// Numbers that look random and are the same on every machine (SplitMix64, Steele et al. 2014).
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// The next number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % end
    }

    /// A number from `least` to `most`.
    pub fn between(&mut self, least: f64, most: f64) -> f64 {
        least + (most - least) * self.below(1 << 30) as f64 / (1_u64 << 30) as f64
    }
}

/// A site of the crowd.
#[derive(Clone, Debug)]
pub struct SiteShape {
    /// The raw values of [`METRICS`].
    pub metrics: [f64; 3],
    /// What its machines have together, in thousandths of a core.
    pub all: u64,
    /// What the largest of them has.
    pub machine: u64,
}

/// An application of the crowd.
#[derive(Clone, Debug)]
pub struct AppShape {
    /// The size of its only pod, in thousandths of a core.
    pub cpu_millis: u64,
    /// The weights of [`METRICS`].
    pub weights: [f64; 3],
}

/// Sites, and the applications that run there.
#[derive(Clone, Debug)]
pub struct Crowd {
    /// The sites.
    pub sites: Vec<SiteShape>,
    /// The applications, in the order in which they arrive.
    pub apps: Vec<AppShape>,
}

impl Crowd {
    /// A crowd that requests the share `load` of all CPU. With five sites it is the one that
    /// `krake-bench crowd` runs with the same seed.
    pub fn new(seed: u64, sites: usize, load: f64) -> Self {
        let mut random = Random(seed);
        let sites: Vec<SiteShape> = (0..sites)
            .map(|index| {
                let (carbon, price, cores) = match TESTNET.get(index) {
                    Some(site) => *site,
                    None => (
                        random.between(20.0, 650.0),
                        random.between(0.06, 0.2),
                        [32, 48, 64, 96, 128][random.below(5) as usize],
                    ),
                };
                SiteShape {
                    metrics: [carbon, random.between(5.0, 150.0).round(), price],
                    all: cores * 1000,
                    machine: cores * 1000 / cores.div_ceil(MACHINE_CORES),
                }
            })
            .collect();
        Self::among(sites, load, &mut random)
    }

    /// The same for given sites.
    pub fn among(sites: Vec<SiteShape>, load: f64, random: &mut Random) -> Self {
        let all: u64 = sites.iter().map(|site| site.all).sum();
        let sizes: Vec<u64> = (SIZES.iter())
            .flat_map(|(size, count)| std::iter::repeat_n(*size, *count))
            .collect();
        let mut left = (all as f64 * load) as u64;
        let mut apps = Vec::new();
        while left >= SIZES[0].0 {
            let cpu_millis = sizes[random.below(sizes.len() as u64) as usize].min(left);
            left -= cpu_millis;
            let weights = [(); 3].map(|()| random.between(0.0, 1.0).powi(2));
            apps.push(AppShape {
                cpu_millis,
                weights,
            });
        }
        Self { sites, apps }
    }

    /// The score of an application at a site, 0 to 1.
    pub fn value(&self, app: usize, site: usize) -> f64 {
        let definitions = default_definitions();
        let (mut sum, mut weights) = (0.0, 0.0);
        for (index, metric) in METRICS.iter().enumerate() {
            let weight = self.apps[app].weights[index];
            sum += weight * definitions[*metric].normalize(self.sites[site].metrics[index]);
            weights += weight;
        }
        sum / weights
    }

    /// The values of all applications at all sites.
    pub fn values(&self) -> Vec<Vec<f64>> {
        let row = |app| {
            (0..self.sites.len())
                .map(|site| self.value(app, site))
                .collect()
        };
        (0..self.apps.len()).map(row).collect()
    }
}
