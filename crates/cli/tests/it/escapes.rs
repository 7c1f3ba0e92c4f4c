//! No command lets the texts of another user act on a terminal.

use std::process::Command;

use serde_json::{Value, json};

use super::data::running;
use super::federation::{Federation, Krakectl};

const ODD: &str = "\u{1b}]0;TITLE\u{7}\u{9b}2J\u{202e}";

fn with_odd_texts() -> Federation {
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": ODD}});
    let mut app = running("odd", &claim);
    app["metadata"]["annotations"] = json!({"note": ODD});
    app["status"]["conditions"] = json!([{"type": "Ready", "status": "False", "message": ODD}]);
    let federation = Federation::new();
    federation.put("applications", app);
    federation
}

/// What a terminal and a pipe get of a command.
fn outputs(krakectl: &Krakectl, line: &str) -> [String; 2] {
    let mut piped = krakectl.command(&line.split(' ').collect::<Vec<_>>());
    // script(1) makes the terminal.
    let command = format!(
        "stty cols 200 rows 40; {} {line}",
        piped.get_program().display()
    );
    let mut watched = Command::new("script");
    watched.args(["--quiet", "--command", &command, "/dev/null"]);
    watched.envs(
        piped
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    watched.env("TERM", "xterm");
    [watched.output(), piped.output()].map(|output| {
        let output = output.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    })
}

#[test]
fn terminals_and_pipes_get_control_characters_as_text() {
    let federation = with_odd_texts();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    for line in [
        "wait app odd --timeout 3s",
        "get app odd -o wide",
        "get app odd -o json",
        "get app odd -o yaml",
        "get app odd -o jsonpath={.metadata.annotations.note}",
        "describe app odd",
        "rollout status odd --watch=false",
        "delete app odd --no-input",
    ] {
        for shown in outputs(&krakectl, &format!("{line} --color always")) {
            let acts = shown.contains("\u{1b}]") || shown.contains(['\u{7}', '\u{9b}', '\u{202e}']);
            assert!(shown.contains("TITLE") && !acts, "{line}: {shown:?}");
        }
    }
}

#[test]
fn json_and_yaml_keep_every_character() {
    let federation = with_odd_texts();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    for format in ["json", "yaml"] {
        for shown in outputs(&krakectl, &format!("get app odd --quiet -o {format}")) {
            let app: Value = serde_saphyr::from_str(&shown).unwrap();
            assert_eq!(app["metadata"]["annotations"]["note"], ODD, "{shown}");
        }
    }
}
