//! What users, their rights and the way to their pods cost.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use krake_tests::lab::Running;
use krake_tests::{Site, Testnet, succeeded};

use crate::measure::{median, processor, spread};
use crate::{LIMIT, application, kwok};

const ROUNDS: usize = 5;
const REQUESTS: u32 = 5_000;
const LINES: usize = 50;
/// The size of a download, in MiB.
const DOWNLOAD: u32 = 128;

pub fn kubectl(kubeconfig: &Path, line: &str) -> Command {
    let mut kubectl = Command::new(krake_tests::kubectl());
    kubectl
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .args(line.split(' '));
    kubectl
}

/// MiB a second through `kubectl port-forward`.
fn download(kubeconfig: &Path, pod: &str) -> f64 {
    let forward = Running::start(&mut kubectl(kubeconfig, &format!("port-forward {pod} :80")));
    let stream = TcpStream::connect(forward.word("127.0.0.1:")).unwrap();
    let (start, bytes) = (Instant::now(), u64::from(DOWNLOAD) << 20);
    let got = std::io::copy(
        &mut std::io::Read::take(stream, bytes),
        &mut std::io::sink(),
    );
    assert_eq!(got.unwrap(), bytes);
    f64::from(DOWNLOAD) / start.elapsed().as_secs_f64()
}

/// Milliseconds from each line in the log until `kubectl logs -f` prints it.
fn delays(kubeconfig: &Path, pod: &str, cluster: &Path) -> Vec<f64> {
    let mut logs = kubectl(kubeconfig, &format!("logs -f --tail 1 {pod}"));
    let mut logs = logs.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(logs.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    let delays = (0..LINES).map(|_| {
        let start = Instant::now();
        kwok::log(cluster, "line");
        lines.next().unwrap().unwrap();
        start.elapsed().as_secs_f64() * 1e3
    });
    let delays = delays.collect();
    logs.kill().unwrap();
    logs.wait().unwrap();
    delays
}

async fn status(http: &reqwest::Client, site: &Site, token: &str, path: &str) -> u16 {
    let request = http.get(format!("{}{path}", site.api)).bearer_auth(token);
    let answer = request.send().await.unwrap();
    let status = answer.status().as_u16();
    answer.bytes().await.unwrap();
    status
}

async fn rights(net: &Testnet) {
    const PATH: &str = "/apis/krake.dev/v1/namespaces/team-0/applications?consistency=local";
    let http = reqwest::Client::builder()
        .tls_certs_only([])
        .no_proxy()
        .build()
        .unwrap();
    let everywhere = async |token: &str, wanted: u16| {
        let start = Instant::now();
        for site in net.sites() {
            while status(&http, site, token, PATH).await != wanted {
                assert!(
                    start.elapsed() < LIMIT,
                    "{} does not answer {wanted}",
                    site.name
                );
            }
        }
    };
    let krakectl = |line: String| net.krakectl(&line.split(' ').collect::<Vec<_>>());
    let tokens = (0..100).map(|number| {
        let created = krakectl(format!("user create u{number} --role edit -n team-0"));
        succeeded(&created);
        String::from_utf8(created.stdout).unwrap().trim().to_owned()
    });
    let (tokens, site): (Vec<String>, _) = (tokens.collect(), &net.sites()[0]);
    let mut costs = [(site.token(), Vec::new()), (tokens[99].clone(), Vec::new())];
    everywhere(&tokens[99], 200).await;
    for _ in 0..ROUNDS {
        for (token, costs) in &mut costs {
            let before = processor(&[site.pid]);
            for _ in 0..REQUESTS {
                assert_eq!(status(&http, site, token, PATH).await, 200);
            }
            costs.push((processor(&[site.pid]) - before) * 1e6 / f64::from(REQUESTS));
        }
    }
    let [admin, user] = costs.map(|(_, costs)| median(costs));
    println!(
        "| CPU for a request of one of 100 users / with the admin token | {user:.0} / {admin:.0} µs |"
    );
    let mut times = Vec::new();
    for (number, token) in tokens.iter().enumerate().take(20) {
        let start = Instant::now();
        succeeded(&krakectl(format!("user revoke u{number}")));
        everywhere(token, 401).await;
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    println!(
        "| `user revoke` started to refused by all nodes | {} ms |",
        spread(times)
    );
}

/// Starts three sites. The first one runs `web`, whose ports send bytes without an end. Returns the
/// name of its pod, and the namespace in its cluster.
pub fn with_endless_pod() -> (Testnet, [String; 2]) {
    let source = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = source.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let part = vec![7; 1 << 20];
        for mut stream in source.incoming().flatten() {
            while stream.write_all(&part).is_ok() {}
        }
    });
    let mut net = Testnet::up(&["--kube", "real", "--sites", "3"]);
    let home = net.sites()[0].clone();
    let cluster = home.kubeconfig.parent().unwrap();
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    kwok::simulate(cluster, port, target);
    // Only new machines get the kubelet's address.
    succeeded(&home.cluster(&["delete", "nodes", "--all"]));
    net.start_again(&[]);
    let mut app = application("web", &serde_json::json!({}));
    app["spec"]["placement"] = serde_json::json!({"require": [format!("site is {}", home.name)]});
    let other = &net.sites()[1];
    succeeded(&other.apply(&app));
    succeeded(&net.krakectl(&["wait", "app", "web"]));
    let pods = home.cluster_get(&["pods", "-A"]).unwrap();
    let metadata = &pods["items"][0]["metadata"];
    let names = ["name", "namespace"].map(|field| metadata[field].as_str().unwrap().to_owned());
    (net, names)
}

pub async fn run() {
    let (net, [pod, namespace]) = with_endless_pod();
    let (home, other) = (&net.sites()[0], &net.sites()[1]);
    let cluster = home.kubeconfig.parent().unwrap();
    let there = format!("-n {namespace} {pod}");
    let ways = [(&other.api_kubeconfig, &pod), (&home.kubeconfig, &there)];
    let [through, direct] = ways.map(|(config, pod)| spread(delays(config, pod, cluster)));
    println!(
        "| a log line through another site | {through} ms |\n| the same from the cluster | {direct} ms |"
    );
    let rounds = [(); ROUNDS].map(|()| ways.map(|(config, pod)| download(config, pod)));
    let [through, direct] = [0, 1].map(|way| median(rounds.iter().map(|one| one[way]).collect()));
    println!(
        "| `port-forward` through another site / from the cluster | {through:.0} / {direct:.0} MiB/s |"
    );
    rights(&net).await;
}
