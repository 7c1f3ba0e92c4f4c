//! Plain kubectl forwards every manifest that it accepts itself, so the node must refuse bad ones.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::bad_manifests::{unchanged, wrong_words};
use krake_tests::{Testnet, refused};

/// Size limit of a refusal's output.
const SAID_MAX: usize = 16 * 1024;

#[test]
fn bad_manifests_from_kubectl_are_refused_clearly_and_change_nothing() {
    let net = Testnet::small(&["--sites", "2"]);
    let (node, file) = (&net.sites()[0], net.directory().join("bad.yaml"));
    for case in wrong_words() {
        // kubectl itself refuses invalid YAML, and objects without kind or name.
        let kubectls_own = ["yaml", "no-kind", "no-name"].contains(&case.slug);
        let says = if kubectls_own {
            "error"
        } else {
            case.node_says
        };
        std::fs::write(&file, &case.text).unwrap();
        unchanged(&net, case.item, || {
            for way in ["--server-side=false", "--server-side=true"] {
                let ended = node.kubectl(&["apply", way, "-f", file.to_str().unwrap()]);
                refused(&ended, &[says]);
                assert_eq!(ended.status.code(), Some(1), "{}", case.item);
                assert!(ended.stderr.len() < SAID_MAX, "{}", case.item);
            }
        });
    }
    let log = std::fs::read_to_string(&node.log).unwrap();
    assert!(!log.contains("panicked"), "{log}");
}
