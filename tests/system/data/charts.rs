//! Charts of PostgreSQL and Redis with `fsGroup` and a standby scale up, move and lose a disk.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use krake_tests::apps::node;
use krake_tests::helm::Helm;
use krake_tests::postgres::{Commit, Load, Postgres, Recorder, Redis, images};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::{App, FIRST, MACHINE, SOON, cluster, directory_of, has_reason, time_of};

const LOOKS_LOST: &str = "DataLooksLost";

/// The condition of this type, or `null`.
fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions
        .find(|one| one["type"] == kind)
        .unwrap_or(&Value::Null)
}

fn started_without_data(status: &Value) -> bool {
    condition(status, "StartedWithoutData")["status"] == "True"
}

fn has_alarm(status: &Value) -> bool {
    has_reason(status, LOOKS_LOST) || started_without_data(status)
}

fn captured_at(status: &Value) -> Option<SystemTime> {
    time_of(&status["standby"]["capturedAt"])
}

/// An installed chart.
struct Release<'a> {
    /// The name of the chart, its namespace and its StatefulSet.
    name: &'a str,
    app: App<'a>,
    user: User,
    kubeconfig: PathBuf,
    /// The site at which it runs.
    site: String,
}

impl<'a> Release<'a> {
    /// Installs a chart with a standby. The namespace is sealed if `sealed_to` names sites.
    fn install(net: &'a Testnet, name: &'a str, sealed_to: &[&str]) -> Self {
        let user = User::at(node(net));
        let kubeconfig = if sealed_to.is_empty() {
            node(net).api_kubeconfig.clone()
        } else {
            succeeded(&user.ctl(&format!("seal {name} --to {}", holders(net, sealed_to))));
            user.kubeconfig(name)
        };
        // The long limits keep a busy machine from failing a move, a refresh or a site.
        let object = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": "objects"},
            "spec": {"source": {"namespace": {}}, "placement": {"home": [FIRST]},
                "migration": {"readyTimeout": "5m"}, "failover": {"detectAfter": "2m"},
                "standby": {"every": "5s", "maxLoss": "10m", "maxPause": "20s"}}});
        user.file("app.json", object.to_string());
        succeeded(&user.ctl(&format!("-n {name} apply -f app.json")));
        let app = App {
            net,
            namespace: name,
            name: "objects",
        };
        let release = Self {
            name,
            app,
            user,
            kubeconfig,
            site: FIRST.to_owned(),
        };
        release.helm("install");
        release
    }

    fn helm(&self, verb: &str) {
        let name = self.name;
        let line = format!("{verb} {name} tests/system/data/{name} -n {name} --wait");
        succeeded(&Helm::Three.run_with(&self.kubeconfig, &line));
        self.app.runs_only_at(&self.site);
    }

    fn ctl(&self, verb: &str) {
        succeeded(&self.user.ctl(&format!("{verb} {}/objects", self.name)));
    }

    fn kubectl(&self, line: &str) -> String {
        cluster(
            self.app.net,
            &self.site,
            &format!("-n {} {line}", self.name),
        )
    }

    /// Waits for a capture that is yet to be taken, and asserts that there is no alarm.
    #[track_caller]
    fn is_refreshed(&self) -> Value {
        let now = Some(SystemTime::now());
        let status = self.app.until("has a new capture", |status| {
            has_alarm(status) || (captured_at(status) > now && has_reason(status, "Refreshed"))
        });
        assert!(!has_alarm(&status), "a false alarm: {status:#}");
        status
    }

    fn shows_its_pause(&self) {
        self.app.until("shows its last pause", |status| {
            status["standby"]["lastPauseMillis"].is_u64()
        });
    }

    /// Adds a replica, which has to write this file.
    fn scales_up(&self, file: &str) {
        self.helm("upgrade --set replicas=2");
        self.kubectl(&format!("exec {}-1 -- test -s {file}", self.name));
        self.is_refreshed();
    }

    /// Deletes the first pod, and waits until its successor is ready.
    fn restarts(&self) {
        let (site, name) = (self.app.net.site(&self.site), format!("{}-0", self.name));
        let get = || site.cluster_get(&["pods", &name, "-n", self.name]);
        let old = get().unwrap();
        self.kubectl(&format!("delete pod {name} --wait=false"));
        wait_for(&format!("a new {name} is ready"), SOON, || {
            let new = get().filter(|pod| pod["metadata"]["uid"] != old["metadata"]["uid"]);
            new.filter(|pod| condition(&pod["status"], "Ready")["status"] == "True")
        });
    }

    fn moves_to_its_standby(&mut self) {
        let before = self.is_refreshed();
        let to = before["standby"]["site"].as_str().unwrap();
        self.ctl(&format!("move --to {to} --copy-data --wait"));
        let after = self.app.status().unwrap();
        assert!(
            captured_at(&after) > captured_at(&before) && after["standby"]["site"] != to,
            "the move has left no standby: {after:#}"
        );
        self.arrives_at(to);
    }

    fn arrives_at(&mut self, site: &str) {
        self.app.runs_only_at(site);
        site.clone_into(&mut self.site);
    }

    fn directory(&self, claim: &str) -> PathBuf {
        directory_of(self.app.net, &self.site, self.name, claim)
    }

    /// Asserts that the standby keeps a capture from before the loss, and that the user is asked.
    fn raises_the_alarm(&self, lost: SystemTime) -> Value {
        let status = self.app.until("says that its data looks lost", |status| {
            assert!(
                captured_at(status) < Some(lost),
                "the standby was overwritten"
            );
            has_reason(status, LOOKS_LOST) && started_without_data(status)
        });
        let current = condition(&status, "StandbyCurrent");
        assert_eq!(current["status"], "False");
        assert_eq!(current["reason"], LOOKS_LOST);
        let app = format!("{}/objects", self.name);
        let message = current["message"].as_str().unwrap();
        let why = succeeded(&self.user.ctl(&format!("why {app} -o json")));
        for remedy in [
            format!("krakectl move {app} --use-standby"),
            format!("krakectl confirm {app}"),
        ] {
            assert!(message.contains(&remedy), "{message}");
            assert!(why.contains(&remedy), "{why}");
        }
        // `doctor` reads the node's own list over all shards, which may be a second old.
        let doctor = wait_for("doctor fails", Duration::from_secs(5), || {
            Some(self.user.ctl("doctor")).filter(|one| !one.status.success())
        });
        refused(&doctor, &[&app]);
        let later = self.app.runs_only_at(&self.site);
        assert_eq!(captured_at(&later), captured_at(&status));
        status
    }

    fn recovers(&self) {
        self.app.until("has no alarm", |status| !has_alarm(status));
        self.is_refreshed();
    }

    /// Answers an alarm with `--use-standby`. Returns the commits that must be back.
    fn starts_from_its_standby(&mut self, alarm: &Value, client: &Recorder) -> Vec<Commit> {
        self.ctl("move --use-standby --yes --wait");
        self.arrives_at(alarm["standby"]["site"].as_str().unwrap());
        let captured = captured_at(alarm).unwrap();
        let mut commits = client.commits_again();
        commits.retain(|commit| commit.at < captured);
        commits
    }
}

/// Empties volumes, whose files belong to other users. Returns a time at which they were empty.
fn empty(net: &Testnet, directories: &[PathBuf]) -> SystemTime {
    let mut find = net.command(&["exec", "--", "find"]);
    find.args(directories)
        .args(["-ignore_readdir_race", "-mindepth", "1", "-delete"]);
    succeeded(&run_within(&mut find, SOON));
    SystemTime::now()
}

/// Removes the files of the first replica, and restarts it. Returns the status with the alarm.
fn redis_loses_its_disk(release: &Release<'_>) -> Value {
    let directory = release.directory("data-redis-0");
    release.is_refreshed();
    let lost = empty(release.app.net, &[directory]);
    release.restarts();
    release.raises_the_alarm(lost)
}

fn redis(net: &Testnet) {
    let mut release = Release::install(net, "redis", &[]);
    let db = Redis::of(net);
    let client = db.record();
    release.is_refreshed();
    release.scales_up("/data/appendonlydir/appendonly.aof.manifest");

    // The first capture after the restart may find none of the data files of the previous one.
    db.query("bgrewriteaof");
    wait_for("Redis has rewritten its log", SOON, || {
        let info = db.query("info persistence");
        info.contains("aof_rewrite_in_progress:0").then_some(())
    });
    release.restarts();
    release.moves_to_its_standby();
    db.assert_has(&client.commits_again());

    let alarm = redis_loses_its_disk(&release);
    db.assert_has(&release.starts_from_its_standby(&alarm, &client));
    release.recovers();

    redis_loses_its_disk(&release);
    refused(
        &release.user.ctl("delete app objects -n redis"),
        &["only copy of its data"],
    );
    release.ctl("confirm");
    release.recovers();
}

/// `until_alone` returns when a cluster may be killed.
fn postgres(net: &Testnet, until_alone: impl FnOnce()) {
    let mut release = Release::install(net, "pg", &[FIRST, "paris"]);
    let db = Postgres::connect(net);
    let client = Load::start(&db);
    release.is_refreshed();
    release.shows_its_pause();
    release.scales_up("/data/pg/PG_VERSION");

    db.query("vacuum full");
    release.restarts();
    release.moves_to_its_standby();
    db.assert_has(&client.commits_again());

    let claims = ["data-pg-0", "wal-pg-0", "data-pg-1", "wal-pg-1"];
    let directories = claims.map(|claim| release.directory(claim));
    release.is_refreshed();
    until_alone();
    net.run(&["chaos", "kill", &release.site, "--cluster-only"]);
    let lost = empty(net, &directories);
    net.run(&["chaos", "restart", &release.site]);
    assert_eq!(db.query("select to_regclass('commits') is null"), "t");
    let alarm = release.raises_the_alarm(lost);
    db.assert_has(&release.starts_from_its_standby(&alarm, &client));
    db.assert_intact();
}

#[test]
fn databases_keep_their_commits_through_a_scale_up_a_move_and_a_lost_disk() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=3", "--gateways"]);
    for image in ["postgres.tar", "redis.tar"] {
        net.run(&["import", &images().join(image).to_string_lossy()]);
    }
    // Both mostly wait, so they run side by side.
    std::thread::scope(|scope| {
        let other = scope.spawn(|| redis(net));
        let mut has_passed = false;
        postgres(net, || has_passed = other.join().is_ok());
        assert!(has_passed, "Redis has failed, see above");
    });
}
