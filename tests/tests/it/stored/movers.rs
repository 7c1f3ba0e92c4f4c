//! Answers in place of the movers, because the pods of an embedded cluster run no processes.
//!
//! A node reaches a mover through its cluster's port-forward. A proxy in front of the cluster takes
//! these requests, and passes all others on.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use krake_mover::control::{CONTROL_PORT, Status};
use krake_tests::Testnet;
use serde_json::{Value, json};

/// The first byte of a WebSocket frame that is a complete binary message (RFC 6455).
const BINARY: u8 = 0x82;
/// The most bytes after the channel's number in a frame whose length fits into one byte.
const PIECE_MAX: usize = 124;

/// Restarts a site's node behind the proxy. Its movers then answer every order with `status`, until
/// the cluster restarts and writes its kubeconfig again.
pub(super) fn simulate(net: &Testnet, site: &str, status: &Status) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = &net.site(site).kubeconfig;
    let mut config: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let server = &mut config["clusters"][0]["cluster"]["server"];
    // An embedded cluster also serves plain HTTP.
    let cluster = server.as_str().unwrap().replace("https://", "");
    *server = format!("http://{}", listener.local_addr().unwrap()).into();
    std::fs::write(file, config.to_string()).unwrap();
    let answer = format!("{}\n", json!(status));
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let (cluster, answer) = (cluster.clone(), answer.clone());
            thread::spawn(move || proxy(client, &cluster, &answer));
        }
    });
    net.run(&["chaos", "kill", site, "--node-only"]);
    net.run(&["chaos", "restart", site]);
}

fn proxy(mut client: TcpStream, cluster: &str, answer: &str) -> io::Result<()> {
    let mut cluster = TcpStream::connect(cluster)?;
    client.set_nodelay(true)?;
    cluster.set_nodelay(true)?;
    let (mut from, mut to) = (cluster.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Both)));
    let mut buffer = [0; 8192];
    while let count @ 1.. = client.read(&mut buffer)? {
        // The node writes the short head of this request at once.
        if String::from_utf8_lossy(&buffer[..count]).contains("/portforward?") {
            return answer_orders(&client, answer);
        }
        cluster.write_all(&buffer[..count])?;
    }
    cluster.shutdown(Shutdown::Both)
}

fn answer_orders(mut node: &TcpStream, answer: &str) -> io::Result<()> {
    let headers = "connection: upgrade\r\nupgrade: websocket\r\n";
    write!(node, "HTTP/1.1 101 Switching Protocols\r\n{headers}\r\n")?;
    send(node, &CONTROL_PORT.to_le_bytes())?;
    loop {
        // An order always has a length of two bytes. The four bytes of its mask follow.
        let mut head = [0; 8];
        node.read_exact(&mut head)?;
        node.read_exact(&mut vec![0; u16::from_be_bytes([head[2], head[3]]).into()])?;
        send(node, answer.as_bytes())?;
    }
}

/// Sends bytes on channel 0 of a port-forward.
fn send(mut node: &TcpStream, bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(PIECE_MAX) {
        node.write_all(&[&[BINARY, piece.len() as u8 + 1, 0], piece].concat())?;
    }
    Ok(())
}
