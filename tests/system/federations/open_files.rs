//! Nodes with a low limit on open files, and clients that open many connections.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krake_catalog_client::{CatalogClient, Endpoint};
use krake_consensus::{Command as Change, Expect, Operation};
use krake_testnet::ports;
use krake_tests::{program, run_within, succeeded, wait_for};

/// Time limit for everything in these tests, also on a busy machine.
const SOON: Duration = Duration::from_secs(60);
/// More connections than a node can open here, unless it raises its limit.
const CLIENTS: usize = 400;

/// The only node of a federation, without a cluster.
struct Node {
    process: Child,
    directory: tempfile::TempDir,
    api: String,
}

impl Node {
    /// Starts a node with the limits that `ulimit` sets with these arguments.
    fn start(ulimit: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let ports = ports::allocate(directory.path(), 2).unwrap();
        let api = format!("127.0.0.1:{}", ports[0]);
        let with_flags = |command: &mut Command| {
            command
                // This machine may have a node of its own.
                .env("KRAKE_NODE_CONFIG", "/dev/null")
                .args(["--site.name", "oslo", "--node.data_dir"])
                .arg(directory.path().join("data"))
                .args(["--api.listen", &format!("[\"{api}\"]")])
                .args(["--peers.listen", &format!("[\"127.0.0.1:{}\"]", ports[1])]);
        };
        let mut init = Command::new(program("krake-node"));
        with_flags(init.current_dir(&directory).arg("init"));
        succeeded(&run_within(&mut init, SOON));
        let mut run = Command::new("sh");
        run.args(["-c", &format!("ulimit {ulimit} && exec \"$0\" \"$@\"")]);
        with_flags(run.arg(program("krake-node")).arg("run"));
        let log = std::fs::File::create(directory.path().join("log")).unwrap();
        let process = run.stdin(Stdio::null()).stderr(log).spawn().unwrap();
        let node = Self {
            process,
            directory,
            api,
        };
        wait_for("the node is ready", SOON, || {
            let request = "GET /readyz HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";
            let mut stream = TcpStream::connect(&node.api).ok()?;
            stream.write_all(request.as_bytes()).ok()?;
            answer(&stream).starts_with("HTTP/1.1 200 ").then_some(())
        });
        node
    }

    /// Opens a connection to the API, and sends `words`.
    fn connect(&self, words: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.api).unwrap();
        stream.write_all(words.as_bytes()).unwrap();
        stream
    }

    fn data(&self, name: &str) -> PathBuf {
        self.directory.path().join("data").join(name)
    }
}

/// Everything that the node sends until it closes the connection.
fn answer(mut stream: &TcpStream) -> String {
    let mut answer = String::new();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_node_raises_its_limit_of_open_files() {
    let node = Node::start("-S -n 256");
    let mut clients: Vec<TcpStream> = (0..CLIENTS)
        .map(|_| node.connect("GET /livez HTTP/1.1\r\nhost: node\r\n\r\n"))
        .collect();
    for client in &mut clients {
        let mut answer = [0; 13];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"HTTP/1.1 200 ");
    }
}

#[test]
fn clients_that_take_all_connections_do_not_keep_the_catalog_from_its_files() {
    let mut node = Node::start("-n 256");
    let clients: Vec<TcpStream> = (0..CLIENTS).map(|_| node.connect("G")).collect();
    let refused = answer(&clients[CLIENTS / 4]);
    assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");
    assert!(refused.contains("\r\nretry-after: 1\r\n"), "{refused}");
    // The operator's socket has its own limit.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(CatalogClient::connect(&Endpoint::Unix(
        node.data("api.sock"),
    )));
    let client = client.unwrap();
    let group = client.group_of("kv/test/key").unwrap();
    let newest = || {
        let files = std::fs::read_dir(node.data("catalog")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("segment-")).max()
    };
    for _ in 0..3 {
        let before = newest();
        wait_for("the catalog's log has another file", SOON, || {
            let put = Operation::Put {
                key: "kv/test/key".to_owned(),
                value: vec![b'x'; 1 << 20].into(),
                expect: Expect::Any,
            };
            let written = runtime.block_on(client.write(group, Change::new(vec![put])));
            written.unwrap();
            (newest() > before).then_some(())
        });
    }
    assert_eq!(node.process.try_wait().unwrap(), None);
    drop(clients);
}
