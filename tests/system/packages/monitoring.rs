//! The alert rules and the dashboard, as Prometheus reads them and as the chart installs them. A
//! test of the node checks that it serves their metrics.

use std::process::Command;

use krake_testnet::packages::debian;
use krake_testnet::progress::Progress;
use serde_json::{Value, json};

use crate::chart::{of_kind, rendered};
use crate::stdout;

const RULES: &str = include_str!("../../../packaging/monitoring/krake.rules.yml");
const DASHBOARD: &str = include_str!("../../../packaging/monitoring/krake.dashboard.json");

/// Runs promtool with a file of this content as its last argument, beside the file of rules.
fn promtool(verb: &str, content: &str) -> String {
    let prefix = debian("prometheus", &["prometheus"], &Progress::default()).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    std::fs::write(scratch.path().join("krake.rules.yml"), RULES).unwrap();
    std::fs::write(scratch.path().join("given"), content).unwrap();
    let mut promtool = Command::new(prefix.program("promtool").unwrap());
    stdout(
        promtool
            .args([verb, "rules", "given"])
            .current_dir(&scratch),
    )
}

#[test]
fn prometheus_accepts_the_rules_and_the_queries_of_the_dashboard() {
    promtool("check", RULES);
    let queries = DASHBOARD.replace("$__rate_interval", "5m");
    let dashboard: Value = serde_json::from_str(&queries).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array());
    let rules: Vec<Value> = (targets.flatten().enumerate())
        .map(|(number, target)| json!({"record": format!("q{number}"), "expr": target["expr"]}))
        .collect();
    assert!(rules.len() > 10);
    let groups = json!({"groups": [{"name": "panels", "rules": rules}]});
    promtool("check", &groups.to_string());
}

#[test]
fn the_backup_alert_fires_when_no_node_has_a_recent_backup() {
    // Oslo has never taken one. Bergen takes one after a day, and then no more.
    let series = [("oslo", "0x3000"), ("bergen", "0x719 86400x2280")].map(|(site, values)| {
        let name = format!("krake_backup_last_timestamp_seconds{{instance='{site}'}}");
        json!({"series": name, "values": values})
    });
    let checks = [("71h", 0), ("74h", 1)].map(|(time, count)| {
        json!({"eval_time": time, "exp_samples": [{"labels": "{}", "value": count}],
            "expr": "count(ALERTS{alertname='KrakeBackupOld',alertstate='firing'}) or vector(0)"})
    });
    let test = json!({"rule_files": ["krake.rules.yml"], "evaluation_interval": "30m",
        "tests": [{"interval": "2m", "input_series": series, "promql_expr_test": checks}]});
    promtool("test", &test.to_string());
}

#[test]
fn the_chart_installs_the_same_rules_and_dashboard_on_request() {
    // The values of an earlier release lack the section.
    for values in ["monitoring.labels.release=a", "monitoring=null"] {
        let text = json!(rendered(values)).to_string();
        assert!(!text.contains("monitoring.coreos.com") && !text.contains("grafana"));
    }
    let objects = rendered(
        "monitoring.scrapeSecret=login,monitoring.rules=true,monitoring.dashboard=true,\
         monitoring.labels.release=a",
    );
    let rules = of_kind(&objects, "PrometheusRule")[0];
    assert_eq!(
        rules["spec"],
        serde_saphyr::from_str::<Value>(RULES).unwrap()
    );
    let is_dashboard = |one: &&Value| one["metadata"]["labels"]["grafana_dashboard"] == "1";
    let dashboard = objects.iter().find(is_dashboard).unwrap();
    assert_eq!(dashboard["data"]["krake.json"], DASHBOARD);

    let monitor = of_kind(&objects, "PodMonitor")[0];
    let pod = &of_kind(&objects, "StatefulSet")[0]["spec"]["template"];
    let endpoint = &monitor["spec"]["podMetricsEndpoints"][0];
    assert_eq!(
        monitor["spec"]["selector"]["matchLabels"],
        pod["metadata"]["labels"]
    );
    assert_eq!(
        endpoint["port"],
        pod["spec"]["containers"][0]["ports"][0]["name"]
    );
    assert_eq!(endpoint["authorization"]["credentials"]["name"], "login");
    for object in [rules, dashboard, monitor] {
        assert_eq!(object["metadata"]["labels"]["release"], "a");
    }
}
