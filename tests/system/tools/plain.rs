//! kubectl works with plain objects at a node as it does with a cluster.

use krake_tests::{Testnet, kubectl, refused, succeeded};

#[test]
fn kubectl_creates_changes_and_deletes_plain_objects() {
    let net = Testnet::small(&["--sites", "2"]);
    let run = |line: &str| {
        let words: Vec<&str> = ["-n", "shop"].into_iter().chain(line.split(' ')).collect();
        net.sites()[1].kubectl_of(kubectl(), &words)
    };
    let status = "rollout status deploy/web --timeout 60s";
    for (line, says) in [
        ("create namespace shop", "created"),
        ("create secret generic db --from-literal a=b", "created"),
        ("create deployment web --image nginx:1", "created"),
        ("expose deploy/web --port 80", "exposed"),
        (status, "successfully rolled out"),
        ("scale deploy/web --replicas 2", "scaled"),
        ("set image deploy/web nginx=nginx:2", "updated"),
        (status, "successfully rolled out"),
        ("get deploy/web", "2/2"),
        ("rollout history deploy/web", "\n2 "),
        ("rollout undo deploy/web", "rolled back"),
        ("describe deploy/web", "nginx:1"),
        ("rollout restart deploy/web", "restarted"),
        (status, "successfully rolled out"),
        ("get all", "application.krake.dev/objects"),
    ] {
        let said = succeeded(&run(line));
        assert!(said.contains(says), "{line}: {said}");
    }
    refused(
        &run("create priorityclass high --value 9"),
        &["belongs to a whole cluster"],
    );
    succeeded(&run("delete namespace shop --timeout 60s"));
    let left = run("get deploy,secrets,applications -o name");
    succeeded(&left);
    assert_eq!(String::from_utf8_lossy(&left.stdout), "");
}
