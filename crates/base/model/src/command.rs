//! The `krakectl` commands that messages suggest. Each one names its namespace, so that it acts on
//! the right application whatever the user's current namespace is.

use crate::AppKey;
use crate::jobs::JobKind;

/// `krakectl` reads these words before a slash as the kind, and not as a namespace.
pub const KIND_WORDS: [&str; 5] = [
    "app",
    "apps",
    "application",
    "applications",
    "application.krake.dev",
];

/// What a command does with an application. The parameter of a move is its destination site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the command lines below define the actions")]
pub enum Action<'a> {
    Why,
    WhyInDetail,
    Describe,
    Logs,
    Start,
    Confirm,
    Undo,
    Resume,
    Unpin,
    Cancel,
    UseStandby,
    Move(&'a str),
    CopyData(&'a str),
    AbandonData(&'a str),
    UseKept(&'a str),
    Set(&'a str),
    FailOver,
    Volumes,
    DeleteVolume(&'a str),
}

impl AppKey {
    /// The command for an action on this application, in backticks.
    pub fn command(&self, action: Action<'_>) -> String {
        let Self { namespace, name } = self;
        match (self.job().as_deref().map(JobKind::split), action) {
            (Some((JobKind::Job, job)), Action::Logs) => {
                return format!("`krakectl logs job/{job} -n {namespace}`");
            }
            (Some((JobKind::Pod, pod)), Action::Logs) => {
                return format!("`kubectl logs {pod} -n {namespace}`");
            }
            (Some((kind, job)), Action::Why | Action::WhyInDetail | Action::Describe) => {
                let kind = kind.name().to_lowercase();
                return format!("`krakectl why {kind} {job} -n {namespace} --details`");
            }
            _ => {}
        }
        let app = match KIND_WORDS.contains(&namespace.as_str()) {
            true => format!("{name} -n {namespace}"),
            false => self.to_string(),
        };
        let arguments = match action {
            Action::Why => format!("why {app}"),
            Action::WhyInDetail => format!("why {app} --details"),
            Action::Describe => format!("describe app {name} -n {namespace}"),
            Action::Logs => format!("logs {app}"),
            Action::Start => format!("start {app}"),
            Action::Confirm => format!("confirm {app}"),
            Action::Undo => format!("rollout undo {app}"),
            Action::Resume => format!("rollout resume {app}"),
            Action::Unpin => format!("move {app} --auto"),
            Action::Cancel => format!("move {app} --cancel"),
            Action::UseStandby => format!("move {app} --use-standby"),
            Action::Move(site) => format!("move {app} --to {site}"),
            Action::CopyData(site) => format!("move {app} --to {site} --copy-data"),
            Action::AbandonData(site) => format!("move {app} --to {site} --abandon-data"),
            Action::UseKept(site) => format!("move {app} --to {site} --use-kept-volumes"),
            Action::FailOver => return self.command(Action::Set("--failover immediate")),
            // A Job inherits the policy of its namespace.
            Action::Set(flags) if self.is_plain() => {
                format!("set -n {namespace} {flags}")
            }
            Action::Set(flags) => format!("set {app} {flags}"),
            Action::Volumes => format!("get volumes -n {namespace}"),
            Action::DeleteVolume(volume) => format!("delete volume {volume} -n {namespace}"),
        };
        format!("`krakectl {arguments}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_its_namespace_in_a_form_that_its_verb_accepts() {
        for (namespace, action, text) in [
            ("default", Action::Unpin, "move default/db --auto"),
            ("apps", Action::Unpin, "move db -n apps --auto"),
            ("shop", Action::Describe, "describe app db -n shop"),
            ("shop", Action::DeleteVolume("v"), "delete volume v -n shop"),
        ] {
            let app = AppKey::new(namespace, "db");
            assert_eq!(app.command(action), format!("`krakectl {text}`"));
        }
        let job = crate::plain::app_of_job("lab", "a.1");
        assert_eq!(job.command(Action::Logs), "`krakectl logs job/a.1 -n lab`");
        assert_eq!(
            job.command(Action::FailOver),
            "`krakectl set -n lab --failover immediate`"
        );
    }

    #[test]
    fn work_of_each_kind_has_an_application_of_its_own() {
        let apps = JobKind::ONCE.map(|kind| crate::plain::app_of_job("lab", &kind.label("pod.a")));
        assert_eq!(
            [&apps[0].name, &apps[1].name],
            ["job_pod_a", "job__pod_pod_a"]
        );
        assert_eq!(
            apps.each_ref().map(|app| app.job().unwrap()),
            JobKind::ONCE.map(|kind| kind.label("pod.a"))
        );
        assert_eq!(
            apps[2].command(Action::Why),
            "`krakectl why jobset pod.a -n lab --details`"
        );
    }
}
