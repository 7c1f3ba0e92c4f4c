//! The flags of `set`: what each does to a spec, and the policy in their words.

use clap::{Args, ValueEnum};
use krake_model::AppView;
use krake_workload::data::Claims;
use krake_workload::jobs::JobView;
use krake_workload::list;
use serde_json::{Value, json};

use crate::cli::args::{duration, weight};
use crate::cli::output::cell;

/// The fields that have no effect at one site.
const SEVERAL: &[&[&str]] = &[
    &["placement", "sites"],
    &["placement", "jobs"],
    &["placement", "volumes"],
    &["placement", "replicas"],
    &["placement", "spread"],
];
/// What `--unset` takes, each with the fields that it removes.
const REMOVABLE: [(&str, &[&[&str]]); 13] = [
    ("require", &[&["placement", "require"]]),
    ("weight", &[&["placement", "weights"]]),
    ("sites", SEVERAL),
    ("jobs", &[&["placement", "jobs"]]),
    ("volumes", &[&["placement", "volumes"]]),
    ("standby", &[&["standby"]]),
    ("copy-data", &[&["migration", "data"]]),
    ("copy-after-stop", &[&["migration", "copyAfterStop"]]),
    ("strategy", &[&["migration", "strategy"]]),
    ("ready-timeout", &[&["migration", "readyTimeout"]]),
    ("failover", &[&["failover", "mode"]]),
    ("detect-after", &[&["failover", "detectAfter"]]),
    ("failover-after", &[&["standby", "failoverAfter"]]),
];

/// What happens when the site is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Failover {
    /// Start elsewhere at once. It may run twice for a while, and volumes start empty. Another
    /// name for this mode is `immediate`.
    #[value(alias = "immediate")]
    Prompt,
    /// Start elsewhere when the old copy has certainly stopped. With volumes, wait for the site.
    Exclusive,
    /// Wait for the site.
    Never,
}

/// The settings of a policy.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Policy")]
pub struct Settings {
    /// Run only at sites that meet a constraint, such as 'country = DE'; repeatable. It replaces
    /// those on the same label or metric. See `krakectl help constraints`
    #[arg(short = 'L', long, value_name = "CONSTRAINT")]
    pub require: Vec<String>,
    /// Weight of a metric in the choice of a site, such as carbon=0.5; repeatable
    #[arg(long, value_name = "METRIC=WEIGHT", value_parser = weight)]
    weight: Vec<(String, f64)>,
    /// Run at this many sites, or at all that are allowed
    #[arg(long, value_name = "N|all", value_parser = sites)]
    pub(super) sites: Option<Value>,
    /// At several sites: run Jobs and hooks at one of them, or at each [default: once, if there are
    /// only hooks and no volumes]
    #[arg(long, value_name = "once|each", value_parser = ["once", "each"], hide_possible_values = true)]
    jobs: Option<String>,
    /// At several sites: accept that each has its own data. Krake copies none between them
    #[arg(long, value_name = "each", value_parser = ["each"], hide_possible_values = true)]
    volumes: Option<String>,
    /// Keep a copy of the volumes at a second site, and refresh it at this interval [default: 5m]
    #[arg(long, num_args = 0..=1, default_missing_value = "5m", value_name = "TIME", value_parser = time)]
    pub(super) standby: Option<String>,
    /// Take the volumes along when a constraint or a drain makes it leave its site
    #[arg(long)]
    copy_data: bool,
    /// Copy volumes that cannot be mounted twice after the stop; it is down for the whole copy
    #[arg(long)]
    copy_after_stop: bool,
    /// In a move, overlap both copies, or delete the old one first [default: surge]. Either lets
    /// StatefulSets and Deployments with Recreate move for a better score, with an outage
    #[arg(long, value_name = "surge|recreate", value_parser = ["surge", "recreate"], hide_possible_values = true)]
    strategy: Option<String>,
    /// How long a new copy may take to become ready [default: 5m, or what its manifests state]
    #[arg(long, value_name = "TIME", value_parser = time)]
    ready_timeout: Option<String>,
    /// What happens when its site is lost. With `prompt`, volumes start empty [default: prompt;
    /// with volumes, never]
    #[arg(long, value_enum, value_name = "MODE")]
    failover: Option<Failover>,
    /// How long its site may be silent before it counts as lost [default: 15s; for running Jobs, up
    /// to 5m]
    #[arg(long, value_name = "TIME", value_parser = time)]
    detect_after: Option<String>,
    /// Start from the standby when the site has been silent for this long; needs --failover
    /// exclusive
    #[arg(long, value_name = "TIME", value_parser = time)]
    failover_after: Option<String>,
    /// Remove a setting by the name of its flag, such as `sites`; or one entry, such as
    /// require=country or weight=price; repeatable
    #[arg(long, value_name = "FLAG[=NAME]", value_parser = removable)]
    unset: Vec<(String, Option<String>)>,
}

fn sites(text: &str) -> Result<Value, String> {
    match text.parse::<u32>() {
        Ok(count @ 1..) => Ok(count.into()),
        _ if text == "all" => Ok(text.into()),
        _ => Err("write a number from 1, or `all`".to_owned()),
    }
}

fn time(text: &str) -> Result<String, String> {
    Ok(humantime::format_duration(duration(text)?).to_string())
}

fn removable(text: &str) -> Result<(String, Option<String>), String> {
    let (flag, entry) = text
        .split_once('=')
        .map_or((text, None), |it| (it.0, Some(it.1)));
    let flag = flag.replace("weights", "weight");
    let flags = REMOVABLE.map(|(flag, _)| flag);
    if !flags.contains(&&*flag) {
        return Err(format!("write one of {}", flags.join(", ")));
    }
    if entry.is_some() && !["require", "weight"].contains(&&*flag) {
        return Err(format!("write only `{flag}`"));
    }
    Ok((flag, entry.map(|entry| subject_of(entry).to_owned())))
}

/// The label or the metric that a constraint is about.
fn subject_of(constraint: &str) -> &str {
    let mut words = constraint
        .trim_start()
        .split([' ', '\t', '=', '!', '<', '>']);
    words.next().unwrap_or_default()
}

/// Removes a field, and the objects above it that this leaves empty. An empty `standby` is one with
/// the defaults, so it stays.
pub(super) fn remove(object: &mut Value, path: &[&str]) {
    let (Some(fields), [key, rest @ ..]) = (object.as_object_mut(), path) else {
        return;
    };
    let Some(inner) = fields.get_mut(*key) else {
        return;
    };
    remove(inner, rest);
    if rest.is_empty() || *inner == json!({}) && *key != "standby" {
        fields.remove(*key);
    }
}

/// Removes the constraints on these subjects, and adds new ones. Returns those that are gone.
fn replace_constraints(spec: &mut Value, subjects: &[&str], new: &[String]) -> Vec<String> {
    let all = list(&spec["placement"], "require").iter().map(cell);
    let (mut kept, gone): (Vec<_>, Vec<_>) =
        all.partition(|one| new.contains(one) || !subjects.contains(&subject_of(one)));
    for one in new {
        kept.extend((!kept.contains(one)).then(|| one.clone()));
    }
    match kept.is_empty() {
        true => remove(spec, &["placement", "require"]),
        false => spec["placement"]["require"] = kept.into(),
    }
    gone
}

/// Whether the Jobs of a spec should run once, unless its user says otherwise. With volumes, a hook
/// may have to prepare the data of each site.
fn has_only_hooks(spec: &Value) -> bool {
    let manifests = AppView::of_spec(spec).manifests();
    let mut jobs = manifests.iter().filter_map(JobView::of).peekable();
    let may_have_some = AppView::of_spec(spec).is_composed() || jobs.peek().is_some();
    may_have_some
        && jobs.all(|job| job.settings().is_hook())
        && spec["placement"]["volumes"].is_null()
        && !Claims::of(manifests).has_data()
}

impl Settings {
    /// Changes a spec. Returns what the user should know beyond the flags.
    pub(super) fn apply(&self, spec: &mut Value) -> Vec<String> {
        let mut notes = Vec::new();
        for (flag, entry) in &self.unset {
            let before = spec.clone();
            match (&**flag, entry) {
                ("require", Some(subject)) => drop(replace_constraints(spec, &[subject], &[])),
                (_, Some(metric)) => remove(spec, &["placement", "weights", metric]),
                (_, None) => {
                    let paths = REMOVABLE
                        .iter()
                        .filter(|it| it.0 == flag)
                        .flat_map(|it| it.1);
                    paths.for_each(|path| remove(spec, path));
                }
            }
            let name = entry.as_ref().unwrap_or(flag);
            notes.extend((before == *spec).then(|| format!("`{name}` was not set")));
        }
        if self.sites == Some(1.into()) {
            SEVERAL.iter().for_each(|path| remove(spec, path));
        }
        let subjects = Vec::from_iter(self.require.iter().map(|one| subject_of(one)));
        let gone = replace_constraints(spec, &subjects, &self.require);
        notes.extend(gone.iter().map(|one| format!("this replaces `{one}`")));
        for (metric, weight) in &self.weight {
            if spec["placement"]["weights"][metric].as_f64() != Some(*weight) {
                spec["placement"]["weights"][metric] = json!(weight);
            }
        }
        let mode = self.failover.map(|mode| match mode {
            Failover::Prompt => "prompt",
            Failover::Exclusive => "exclusive",
            Failover::Never => "never",
        });
        for (part, key, value) in [
            ("placement", "sites", json!(self.sites)),
            ("placement", "jobs", json!(self.jobs)),
            ("placement", "volumes", json!(self.volumes)),
            ("standby", "every", json!(self.standby)),
            ("standby", "failoverAfter", json!(self.failover_after)),
            ("migration", "data", json!(self.copy_data.then_some("copy"))),
            (
                "migration",
                "copyAfterStop",
                json!(self.copy_after_stop.then_some(true)),
            ),
            ("migration", "strategy", json!(self.strategy)),
            ("migration", "readyTimeout", json!(self.ready_timeout)),
            ("failover", "mode", json!(mode)),
            ("failover", "detectAfter", json!(self.detect_after)),
        ] {
            if !value.is_null() {
                spec[part][key] = value;
            }
        }
        let is_several = self.sites.as_ref().is_some_and(|sites| *sites != 1);
        if is_several && spec["placement"]["jobs"].is_null() && has_only_hooks(spec) {
            spec["placement"]["jobs"] = "once".into();
            notes.push(
                "hooks and Jobs run at one of the sites; --jobs each runs them at all".to_owned(),
            );
        }
        if self.volumes.is_some() && self.jobs.is_none() && spec["placement"]["jobs"] == "once" {
            notes.push("warning: hooks run at one site, and prepare only its volumes; --jobs each runs them at all".to_owned());
        }
        notes
    }
}

/// The policy of a spec: a line for each setting, and for the fields that have no flag.
pub(super) fn lines(spec: &Value) -> Vec<String> {
    let placement = &spec["placement"];
    let shown = |value: &Value, default: &str| match value {
        Value::Null => default.to_owned(),
        Value::Array(all) => Vec::from_iter(all.iter().map(cell)).join("; "),
        Value::Object(all) => {
            let pairs = all
                .iter()
                .map(|(key, value)| format!("{key}={}", cell(value)));
            Vec::from_iter(pairs).join(", ")
        }
        value => cell(value),
    };
    let standby = spec
        .get("standby")
        .map(|it| format!("every {}", shown(&it["every"], "5m")));
    let copies = match spec["migration"]["data"].as_str() {
        Some("copy") => "yes",
        Some(_) => "never",
        None => "only when asked, or when its site leaves",
    };
    let failover = shown(&spec["failover"]["mode"], "immediate; with volumes, never");
    let exposed = list(spec, "expose").iter().map(super::expose::entry_text);
    let rows = [
        ("require", shown(&placement["require"], "any site")),
        ("weight", shown(&placement["weights"], "as the federation")),
        ("sites", shown(&placement["sites"], "1")),
        ("jobs", shown(&placement["jobs"], "")),
        ("volumes", shown(&placement["volumes"], "")),
        ("standby", standby.unwrap_or_else(|| "none".to_owned())),
        ("copy-data", copies.to_owned()),
        (
            "copy-after-stop",
            shown(&spec["migration"]["copyAfterStop"], ""),
        ),
        ("strategy", shown(&spec["migration"]["strategy"], "")),
        (
            "ready-timeout",
            shown(&spec["migration"]["readyTimeout"], ""),
        ),
        ("failover", failover.replace("prompt", "immediate")),
        ("detect-after", shown(&spec["failover"]["detectAfter"], "")),
        (
            "failover-after",
            shown(&spec["standby"]["failoverAfter"], ""),
        ),
        ("exposed", Vec::from_iter(exposed).join("; ")),
        ("pinned to", shown(&placement["pin"]["site"], "")),
        ("more (-o yaml)", others(spec).join(", ")),
    ];
    let set = rows.iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| format!("  {name:17}{value}"))
        .collect()
}

/// The fields of a spec that [`lines`] does not show.
fn others(spec: &Value) -> Vec<String> {
    let mut rest = spec.clone();
    let shown = REMOVABLE
        .iter()
        .filter(|it| !["sites", "standby"].contains(&it.0));
    let more: [&[&str]; 5] = [
        &["source"],
        &["expose"],
        &["placement", "sites"],
        &["placement", "pin"],
        &["standby", "every"],
    ];
    for path in shown.flat_map(|it| it.1).chain(&more) {
        remove(&mut rest, path);
    }
    let names = |(part, value): (&String, &Value)| match value.as_object() {
        Some(fields) => Vec::from_iter(fields.keys().map(|key| format!("{part}.{key}"))),
        None => vec![part.clone()],
    };
    rest.as_object()
        .into_iter()
        .flatten()
        .flat_map(names)
        .collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        settings: Settings,
    }

    /// The words of the flags are separated by commas.
    fn set(spec: &mut Value, flags: &str) -> String {
        let line = Line::parse_from(["set"].into_iter().chain(flags.split(',')));
        line.settings.apply(spec).join("\n")
    }

    #[test]
    fn a_constraint_replaces_only_those_on_its_subject() {
        let mut spec = json!({});
        assert_eq!(
            set(&mut spec, "-L,country = DE,-L,carbon<400,-L,carbon>1"),
            ""
        );
        assert_eq!(
            set(&mut spec, "-L,country in (SE)"),
            "this replaces `country = DE`"
        );
        assert_eq!(
            spec["placement"]["require"],
            json!(["carbon<400", "carbon>1", "country in (SE)"])
        );
        set(&mut spec, "--unset,require=carbon");
        assert_eq!(spec["placement"]["require"], json!(["country in (SE)"]));
        assert_eq!(set(&mut spec, "--unset,require=tier"), "`tier` was not set");
    }

    #[test]
    fn each_setting_is_stored_shown_and_removed() {
        let mut spec = json!({"placement": {"home": ["oslo"]}});
        let before = spec.clone();
        set(
            &mut spec,
            "-L,tier = 1,--weight,price=2,--sites,all,--jobs,each,--volumes,each,--standby,--copy-data,--copy-after-stop,--failover,immediate,--failover-after,120",
        );
        let stored = json!({"failover": {"mode": "prompt"}, "standby": {"every": "5m", "failoverAfter": "2m"},
            "migration": {"data": "copy", "copyAfterStop": true},
            "placement": {"home": ["oslo"], "require": ["tier = 1"], "weights": {"price": 2.0},
                "sites": "all", "jobs": "each", "volumes": "each"}});
        assert_eq!(spec, stored);
        let text = lines(&spec).join("\n");
        assert!(text.contains("  failover         immediate\n"), "{text}");
        assert!(text.ends_with("(-o yaml)   placement.home"), "{text}");
        for (flag, _) in REMOVABLE {
            set(&mut spec, &format!("--unset,{flag}"));
        }
        assert_eq!(spec, before);
    }

    #[test]
    fn the_default_for_hooks_is_questioned_with_volumes_and_ends_at_one_site() {
        let mut spec = json!({"source": {"namespace": {}}});
        set(&mut spec, "--sites,2");
        assert!(set(&mut spec, "--volumes,each").contains("only its volumes"));
        set(&mut spec, "--sites,1");
        assert_eq!(spec["placement"], json!({"sites": 1}));
    }

    #[test]
    fn hooks_run_once_unless_there_are_volumes_or_other_jobs() {
        let job = |notes: Value| json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"annotations": notes}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a"}});
        let hook = job(json!({"helm.sh/hook": "pre-upgrade"}));
        for (manifests, flags, jobs) in [
            (json!([]), "--sites,2", json!("once")),
            (json!([hook]), "--sites,2", json!("once")),
            (json!([hook]), "--sites,2,--jobs,each", json!("each")),
            (json!([]), "--sites,2,--volumes,each", Value::Null),
            (json!([hook, claim]), "--sites,2", Value::Null),
            (json!([job(json!({}))]), "--sites,2", Value::Null),
        ] {
            let mut spec = json!({"source": {"namespace": {}, "manifests": manifests}});
            let said = set(&mut spec, flags);
            assert_eq!(
                (&spec["placement"]["jobs"], said.is_empty()),
                (&jobs, jobs != "once")
            );
        }
    }
}
