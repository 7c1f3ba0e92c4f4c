//! Statistics, and the CPU time and memory of processes.

use std::path::Path;

use krake_tests::Site;

/// Clock ticks per second in `/proc`, the same on every Linux.
const TICKS: f64 = 100.0;

/// The quantile of `sorted` for this share.
pub fn at(sorted: &[f64], share: f64) -> f64 {
    sorted[((sorted.len() - 1) as f64 * share).round() as usize]
}

/// The median.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    at(&values, 0.5)
}

/// The median, with the range of the middle half of the values in parentheses.
pub fn middle_half(mut values: Vec<f64>, digits: usize) -> String {
    values.sort_by(f64::total_cmp);
    let [low, middle, high] = [0.25, 0.5, 0.75].map(|share| at(&values, share));
    format!("{middle:.digits$} ({low:.digits$} to {high:.digits$})")
}

/// The quantiles as text: `p50 / p95 / p99 / max`.
pub fn spread(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    let [middle, high, higher, most] = [0.5, 0.95, 0.99, 1.0].map(|share| at(&values, share));
    format!("{middle:.1} / {high:.1} / {higher:.1} / {most:.1}")
}

/// The name of a process (given by its directory in `/proc`) and its processor seconds so far, see
/// `proc(5)`. `None` if it has ended.
pub fn process(directory: &Path) -> Option<(String, f64)> {
    let stat = std::fs::read_to_string(directory.join("stat")).ok()?;
    // A name may contain any character, even parentheses.
    let (start, rest) = stat.rsplit_once(')')?;
    let (_, name) = start.split_once('(')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
    Some((name.to_owned(), (ticks(11)? + ticks(12)?) / TICKS))
}

/// Processor seconds of these processes so far.
pub fn processor(pids: &[u32]) -> f64 {
    let spent = |pid: &u32| {
        let found = process(Path::new(&format!("/proc/{pid}")));
        found.unwrap_or_else(|| panic!("process {pid} has ended")).1
    };
    pids.iter().map(spent).sum()
}

/// Clock ticks of this machine's processors so far (`/proc/stat`, see `proc(5)`).
#[derive(Debug, Clone, Copy)]
pub struct Processors {
    busy: f64,
    /// Time in which there was work, but the host did not run this virtual machine.
    stolen: f64,
}

impl Processors {
    pub fn now() -> Self {
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        Self::read(&stat)
    }

    fn read(stat: &str) -> Self {
        let all = stat.lines().next().unwrap().split_whitespace().skip(1);
        let ticks: Vec<f64> = all.map(|ticks| ticks.parse().unwrap()).collect();
        // The columns: user, nice, system, idle, iowait, irq, softirq, steal.
        Self {
            busy: ticks[..3].iter().chain(&ticks[5..7]).sum(),
            stolen: ticks[7],
        }
    }

    /// The share of the requested processor time since `before` that the host withheld.
    pub fn stolen_since(self, before: Self) -> f64 {
        let stolen = self.stolen - before.stolen;
        stolen / (self.busy - before.busy + stolen).max(1.0)
    }
}

/// Resident memory of a process in MiB.
pub fn resident(pid: u32) -> f64 {
    memory(pid, "VmRSS:")
}

/// Resident memory of a process in MiB, without files such as its program, which processes share.
pub fn private(pid: u32) -> f64 {
    memory(pid, "RssAnon:")
}

/// The most resident memory that a process has had, in MiB.
pub fn peak(pid: u32) -> f64 {
    memory(pid, "VmHWM:")
}

fn memory(pid: u32, field: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<f64>().unwrap() / 1024.0
}

/// The value of a metric without labels in Prometheus text format, if it is there.
pub fn metric(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line?.trim().parse().ok()
}

/// The value of a node's metric, if it has one of this name.
pub async fn counted(http: &reqwest::Client, site: &Site, name: &str) -> Option<f64> {
    let request = http.get(format!("{}/metrics", site.api));
    let answer = request.bearer_auth(site.token()).send().await.unwrap();
    metric(&answer.text().await.unwrap(), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_of_all_values_in_any_order() {
        let values: Vec<f64> = (0..=100).rev().map(f64::from).collect();
        assert_eq!(median(values.clone()), 50.0);
        assert_eq!(middle_half(values.clone(), 1), "50.0 (25.0 to 75.0)");
        assert_eq!(spread(values), "50.0 / 95.0 / 99.0 / 100.0");
        let text = "a 1\nsyncs_total 7\n";
        assert_eq!(metric(text, "syncs_total"), Some(7.0));
        assert_eq!(metric(text, "writes_total"), None);
    }

    #[test]
    fn what_the_host_took_is_a_share_of_what_was_asked_for() {
        let before = Processors::read("cpu  10 0 10 500 50 0 0 5 0 0\ncpu0 1 0 1 1 1 0 0 1 0 0\n");
        let after = Processors::read("cpu  40 10 20 900 90 5 5 25 0 0\n");
        assert_eq!(after.stolen_since(before), 0.25);
        assert_eq!(after.stolen_since(after), 0.0);
        assert!(Processors::now().busy > 0.0);
    }

    #[test]
    fn a_process_is_known_by_its_program_and_what_it_spends() {
        let (name, before) = process(Path::new("/proc/self")).unwrap();
        assert!(name.starts_with("krake"), "{name}");
        while processor(&[std::process::id()]) <= before {
            std::hint::black_box(0);
        }
        assert!(process(Path::new("/proc/none")).is_none());
    }
}
