//! `krakectl` while nodes fail and return.

use super::federation::{Ended, Federation, Krakectl, Lines, app, busy, refusing};

#[test]
fn a_dead_node_is_left_for_the_next_and_said_so() {
    let federation = Federation::new();
    let node = federation.node("paris");
    let dead = refusing();
    let krakectl = Krakectl::new(&[&dead, &node.address]);
    let ended = krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    assert_eq!(ended.stdout, "application.krake.dev/shop created\n");
    assert!(
        ended.stderr.contains("connection refused; trying"),
        "{}",
        ended.stderr
    );
    let quiet = krakectl.run(&["-q", "get", "apps"]).ok();
    assert_eq!(quiet.stderr, "");
}

#[test]
fn status_waits_for_a_node_that_has_no_socket_yet() {
    let federation = Federation::new();
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("api.sock");
    let krakectl = Krakectl::new(&[&format!("unix://{}", socket.display())]);
    let mut child = krakectl.start(&["status", "--wait", "--timeout", "60s"]);
    let lines = Lines::of(child.stderr.take().unwrap());
    assert_eq!(lines.next(), "no node answered");
    let _node = federation.socket(&socket);
    Ended::of(child).ok();
}

#[test]
fn without_a_majority_the_code_is_eleven() {
    let busy = busy();
    let krakectl = Krakectl::new(&[&busy.address]);
    let ended = krakectl.run(&["--request-timeout", "1s", "get", "apps"]);
    let ended = ended.failed(11, "service-unavailable");
    assert!(ended.stderr.contains("krakectl status"), "{}", ended.stderr);
}

#[test]
fn what_a_node_without_a_majority_has_is_shown_as_it_advises() {
    let federation = Federation::new();
    let node = federation.node("paris");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    let node = federation.cut_off("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    for command in [
        ["get", "apps"],
        ["get", "app/shop"],
        ["describe", "app/shop"],
    ] {
        let strong = [&["--request-timeout", "1s"][..], &command].concat();
        let refused = krakectl.run(&strong).failed(11, "service-unavailable");
        let advice = "krakectl get --consistency local";
        assert!(refused.stderr.contains(advice), "{}", refused.stderr);
        let local = [&command[..], &["--consistency", "local"]].concat();
        let shown = krakectl.run(&local).ok();
        assert!(shown.stdout.contains("shop"), "{}", shown.stdout);
        let age = "as dresden has it: up to 4s 200ms old";
        assert!(shown.stderr.contains(age), "{}", shown.stderr);
        let view =
            "warning: view of dresden, up to 4s 200ms old · 1/2 sites; no contact with 1 of them";
        assert!(shown.stderr.contains(view), "{}", shown.stderr);
        let quiet = krakectl.run(&[&local[..], &["-q"]].concat()).ok();
        assert_eq!(quiet.stderr, "");
    }
}

#[test]
fn get_w_shows_each_change_once_across_a_failover() {
    let federation = Federation::new();
    let first = federation.node("dresden");
    let second = federation.node("paris");
    let krakectl = Krakectl::new(&[&first.address, &second.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("a")).ok();
    let mut child = krakectl.start(&["get", "apps", "-w"]);
    let lines = Lines::of(child.stdout.take().unwrap());
    let next = || lines.next();
    assert!(
        next().starts_with("NAME   PHASE"),
        "the headings come first"
    );
    assert!(next().starts_with("a "));
    federation.set_status("a", "Progressing", "0/1");
    let line = next();
    assert!(
        line.contains("Progressing") && line.contains("0/1"),
        "{line}"
    );
    drop(first);
    let krakectl = Krakectl::new(&[&second.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("b")).ok();
    assert!(
        next().starts_with("b "),
        "the new one comes, and nothing twice"
    );
    federation.set_status("a", "Running", "1/1");
    let line = next();
    assert!(line.starts_with("a ") && line.contains("Running"), "{line}");
    // Labels are in no column, so this change is not shown.
    let labelled = app("a").replace("team: web", "team: shop");
    krakectl.feed(&["apply", "-f", "-"], &labelled).ok();
    krakectl.run(&["delete", "app", "b"]).ok();
    federation.finish_deletion("b");
    let line = next();
    assert!(
        line.starts_with("b ") && line.ends_with("(deleted)"),
        "{line}"
    );
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn apply_wait_survives_its_node_and_ends_when_the_application_runs() {
    let federation = Federation::new();
    let first = federation.node("dresden");
    let second = federation.node("paris");
    let krakectl = Krakectl::new(&[&first.address, &second.address]);
    krakectl.write("f.yaml", &app("shop"));
    let mut child = krakectl.start(&["apply", "-f", "f.yaml", "--wait", "--timeout", "60s"]);
    let lines = Lines::of(child.stderr.take().unwrap());
    federation.until(|federation| federation.app("shop"));
    federation.set_status("shop", "Progressing", "0/2");
    // The program prints this change, so its watch is open.
    let mut line = lines.next();
    if line == "shop  Pending" {
        line = lines.next();
    }
    assert_eq!(line, "shop  Progressing  0/2 at dresden  as the test says");
    drop(first);
    federation.set_status("shop", "Running", "2/2");
    let rest = lines.rest();
    assert!(
        rest.contains(&"shop  Running  2/2 at dresden".to_owned()),
        "{rest:?}"
    );
    let ended = Ended::of(child).ok();
    assert_eq!(ended.stdout, "application.krake.dev/shop created\n");
}

#[test]
fn a_closed_pipe_ends_it_quietly() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let mut child = krakectl.start(&["get", "apps", "-w"]);
    drop(child.stdout.take());
    krakectl.feed(&["apply", "-f", "-"], &app("a")).ok();
    let ended = Ended::of(child);
    assert_eq!(ended.code, 141, "{ended:?}");
    assert!(!ended.stderr.contains("panicked"), "{}", ended.stderr);
}

#[test]
fn ctrl_c_ends_a_wait_with_130() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.write("f.yaml", &app("shop"));
    let mut child = krakectl.start(&["apply", "-f", "f.yaml", "--wait"]);
    let lines = Lines::of(child.stderr.take().unwrap());
    assert_eq!(lines.next(), "shop  Pending");
    let id = nix::unistd::Pid::from_raw(child.id().cast_signed());
    nix::sys::signal::kill(id, nix::sys::signal::SIGINT).unwrap();
    let ended = Ended::of(child);
    assert_eq!(ended.code, 130, "{ended:?}");
    let line = lines.next();
    assert!(line.starts_with("interrupted"), "{line}");
}
