//! The server behind the proxies, and its client. Both do as little as possible, because they share
//! the processors with the proxies.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::network::NEAR;

pub const ADDRESS: &str = "127.0.0.1:8000";
/// The public name of the server.
pub const HOST: &str = "shop.default.localhost";
/// The server answers this request with bytes without end.
pub const ENDLESS: &[u8] = b"endless\r\n\r\n";
pub const CHUNK_BYTES: usize = 256 * 1024;
const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhello\n";

pub fn start() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(ADDRESS.parse().unwrap()).unwrap();
    let listener = socket.listen(4096).unwrap();
    tokio::spawn(async move {
        loop {
            tokio::spawn(serve(listener.accept().await.unwrap().0));
        }
    });
}

async fn serve(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    while read_until(&mut stream, b"\r\n\r\n").await? != ENDLESS {
        stream.write_all(ANSWER).await?;
    }
    let chunk = vec![7; CHUNK_BYTES];
    loop {
        stream.write_all(&chunk).await?;
    }
}

async fn read_until(stream: &mut TcpStream, end: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    while !bytes.ends_with(end) {
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

/// Sends one request, and fails unless the server itself answers.
pub async fn ask(stream: &mut TcpStream) -> io::Result<()> {
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let answer = read_until(stream, b"\n").await?;
    if !answer.starts_with(b"HTTP/1.1 200 ") {
        return Err(io::Error::other(String::from_utf8_lossy(&answer)));
    }
    if !answer.ends_with(b"hello\n") {
        read_until(stream, b"hello\n").await?;
    }
    Ok(())
}

/// Connects to a port of a proxy, and sends one request.
pub async fn connect(port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect((NEAR, port)).await?;
    ask(&mut stream).await?;
    Ok(stream)
}
