//! The README's tour and the tutorials do what they promise. The commands come from the pages, and
//! each must succeed unless the test expects otherwise.

use crate::reader::{Reader, commands, page};

/// The commands in the `sh` blocks of a text.
fn shell_commands(text: &str) -> Vec<String> {
    let blocks = text.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.split("```").next().expect("a block").lines());
    commands(lines.map(str::trim).filter(|line| !line.is_empty()))
}

#[test]
fn the_tour_of_the_readme_and_the_tutorial_work_in_their_order() {
    let readme = page("README.md");
    let (start, tour) = readme.split_once("\n## What to try\n").expect("the tour");
    let tour = tour.split("\n## ").next().expect("the tour");
    let tutorial = page("docs/tutorial.md");
    let mut reader = Reader::new([tour, tutorial.as_str()].map(shell_commands).concat());
    let first = "cargo run --bin krake-testnet -- ";
    let (_, arguments) = start.split_once(first).expect("the first command");
    let arguments = arguments.lines().next().expect("its arguments");
    let up = reader.aside(&format!("target/debug/krake-testnet {arguments} --detach"));
    assert!(up.contains("The app shop runs at stockholm"), "{up}");

    follow_the_tour(&mut reader);
    follow_the_tutorial(&mut reader);
    reader.finish();
}

fn follow_the_tour(reader: &mut Reader) {
    reader.sees("why shop", &["runs at stockholm", "carbon"]);
    reader.watches("get apps -w", &["shop", "Running", "paris"]);
    reader.sees("carbon=21", &[]);
    reader.watches("get apps -w", &["shop", "Running", "stockholm"]);
    reader.sees("restart paris", &[]);
    let at_paris = "kubectl --kubeconfig .krake-testnet/sites/paris/cluster/kubeconfig";
    reader.repeats(&format!("{at_paris} get deployments -A"), |said| {
        said.contains("No resources found")
    });

    reader.sees("expose service/web", &["://web.web.localhost"]);
    reader.sees("set -n web", &["moves from stockholm to dresden"]);
    reader.sees("get deployments,pods", &["deployment.apps/web", "objects"]);
    reader.sees("examples/array.yaml", &["job.batch/array created"]);
    reader.sees("why job", &["Job lab/array", "of 60 done"]);
    // The wait ends before the reader's limit, so that a failure can show the Job's progress.
    let wait = reader.read_to("condition=complete");
    let explain = "krakectl why job array -n lab";
    let said = reader.aside(&format!("timeout 170 {wait} || {{ {explain}; false; }}"));
    assert!(said.contains("job.batch/array condition met"), "{said}");
}

/// The tutorial continues in the shell and the federation of the tour.
fn follow_the_tutorial(reader: &mut Reader) {
    reader.sees("get pods -A", &["\nweb "]);
    reader.sees("several-sites.yaml", &["Running", "3/3 sites"]);
    let failed = ["1 of 3 sites have", "CrashLoopBackOff", "was rolled back"];
    reader.ends_with("several-sites-broken.yaml", 1, &failed);
    reader.sees("rollout undo", &["rolled back to revision 1"]);
    reader.aside("krakectl rollout status news");
    reader.sees("why classifier", &["runs at warsaw"]);

    reader.sees("plan -f", &["default/blog"]);
    reader.sees("apply -f app.yaml", &["blog created", "Running"]);
    reader.sees("apply --name till", &["till", "Running"]);

    let doctor = reader.read_to("--context lisbon doctor");
    let code = reader.repeats(&doctor, |said| said.contains("cannot be changed now"));
    assert_eq!(code, 1);
    reader.sees("--consistency local", &["as lisbon has it", "shop"]);
    reader.sees("--context dresden", &["shop", "blog"]);
    reader.sees("status --wait", &["nothing is wrong"]);
}

#[test]
fn the_tutorial_for_operators_works_in_its_order() {
    // Other tests may run at the same time, so each port of the page becomes a reserved one.
    let mut tutorial = page("docs/operate/tutorial.md");
    for (row, prefix) in ["750", "751", "752"].into_iter().enumerate() {
        let port = format!(":{prefix}$number");
        assert!(tutorial.contains(&port), "the page has other ports");
        tutorial = tutorial.replace(&port, &format!(":${{ports[{row} * 3 + number - 1]}}"));
        tutorial = tutorial.replace(&format!(":{prefix}1"), &format!(":${{ports[{row} * 3]}}"));
    }
    let mut reader = Reader::new(shell_commands(&tutorial));
    let ports = krake_testnet::ports::allocate(reader.directory(), 9).expect("free ports");
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    reader.aside(&format!("ports=({})", ports.join(" ")));
    // The test has built the binaries already.
    reader.read_to("cargo build");

    // A person does not type the next step before the clusters have started.
    reader.sees("embedded-cluster", &[]);
    reader.repeats("ls */cluster/kubeconfig", |said| said.lines().count() == 3);
    reader.sees("--found", &["service account", "federation krake created"]);
    reader.sees("status --wait", &["nothing is wrong"]);
    reader.sees("status --wait", &["nothing is wrong"]);
    reader.repeats("krakectl status", |said| {
        let groups = said.lines().skip_while(|line| !line.starts_with("GROUPS"));
        let groups: Vec<&str> = groups.skip(1).take_while(|line| !line.is_empty()).collect();
        !groups.is_empty() && groups.iter().all(|line| line.contains("oslo bergen lund"))
    });

    reader.sees("why shop", &["runs at lund", "best of 3 sites"]);
    reader.sees("get pods", &["shop-", "Running"]);
    reader.sees("kill", &[]);
    let killed = std::time::Instant::now();
    reader.watches("--watch", &["shop", "Running", "bergen"]);
    assert!(killed.elapsed().as_secs() < 100, "it waited for a restart");
    reader.sees("status --wait", &["nothing is wrong"]);
    let at_lund = "kubectl --kubeconfig lund/cluster/kubeconfig get deployments -A";
    reader.repeats(at_lund, |said| said.contains("No resources found"));

    reader.finish();
    assert!(!reader.directory().join("krake-try").exists());
}
