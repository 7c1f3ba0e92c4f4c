//! `exec`: a command in a pod, over Kubernetes' WebSocket protocol. The first byte of each message
//! is the number of its channel.

use clap::Args;
use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::tungstenite::Message;

use super::{Choice, PING, broken};
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::terminal::Mode;
use crate::client::encode;

/// The protocol that can end stdin. Clusters before Kubernetes 1.30 have only the other one.
const WITH_END: &str = "v5.channel.k8s.io";
const PROTOCOLS: &str = "v5.channel.k8s.io, v4.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const END: u8 = 255;

/// Arguments of `exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// The pod.
    #[command(flatten)]
    choice: Choice,
    /// The container [default: the first]
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Pass stdin to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Give the command a terminal
    #[arg(short, long)]
    tty: bool,
    /// The command with its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

fn size() -> Vec<u8> {
    let (width, height) =
        terminal_size::terminal_size().map_or((80, 24), |(width, height)| (width.0, height.0));
    [
        &[RESIZE],
        json!({"Width": width, "Height": height})
            .to_string()
            .as_bytes(),
    ]
    .concat()
}

/// The exit code of the command, from the `Status` with which it ends.
fn exit_code(status: &[u8]) -> Outcome<u8> {
    let status: Value = serde_json::from_slice(status).map_err(broken)?;
    let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
    let code = causes.find(|cause| cause["reason"] == "ExitCode");
    match code.and_then(|cause| cause["message"].as_str()?.parse().ok()) {
        Some(code) => Ok(code),
        None if status["status"] == "Success" => Ok(0),
        None => Err(Report::new(
            Exit::Failed,
            "exec",
            status["message"].as_str().unwrap_or_default(),
        )
        .into()),
    }
}

/// Runs the command, and returns its exit code.
///
/// # Errors
/// When no pod runs, a node refuses, or the connection breaks.
pub async fn run(session: &Session, arguments: &ExecArgs) -> Outcome<u8> {
    let pod = arguments.choice.running(session).await?;
    let (stdin, container) = (
        arguments.stdin,
        pod.container(arguments.container.as_deref()),
    );
    let tty = arguments.tty && stdin && std::io::IsTerminal::is_terminal(&std::io::stdin());
    let mut path = format!(
        "{}?container={container}&stdin={stdin}&stdout=true&stderr={}&tty={tty}",
        pod.path("exec"),
        !tty
    );
    path.extend(
        arguments
            .command
            .iter()
            .map(|word| format!("&command={}", encode(word))),
    );
    let (socket, protocol) = session.client.socket(&path, PROTOCOLS).await?;
    let _raw = tty.then(Mode::raw);
    let (mut sending, mut receiving) = socket.split();
    let mut resized = signal(SignalKind::window_change())?;
    let send = async {
        let (mut keys, mut part) = (tokio::io::stdin(), vec![STDIN; 32 * 1024]);
        let (mut message, mut is_open) = (tty.then(size), stdin);
        loop {
            if let Some(message) = message.take()
                && sending.send(Message::binary(message)).await.is_err()
            {
                break;
            }
            tokio::select! {
                read = keys.read(&mut part[1..]), if is_open => match read {
                    Ok(count @ 1..) => message = Some(part[..=count].to_vec()),
                    _ => (message, is_open) = ((protocol == WITH_END).then(|| vec![END, STDIN]), false),
                },
                _ = resized.recv() => message = tty.then(size),
                () = tokio::time::sleep(PING) => {
                    if sending.send(Message::Ping(Vec::new().into())).await.is_err() {
                        break;
                    }
                }
            }
        }
        // The status may still be on its way.
        std::future::pending().await
    };
    let receive = async {
        let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
        while let Some(message) = receiving.next().await {
            let Message::Binary(message) = message.map_err(broken)? else {
                continue;
            };
            match &message[..] {
                [STDOUT, bytes @ ..] => stdout.write_all(bytes).await.and(stdout.flush().await)?,
                [STDERR, bytes @ ..] => stderr.write_all(bytes).await.and(stderr.flush().await)?,
                [STATUS, status @ ..] if !status.is_empty() => return exit_code(status),
                _ => {}
            }
        }
        Err(broken("it ended before the command"))
    };
    tokio::select! {
        never = send => never,
        code = receive => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_that_of_the_command() {
        assert_eq!(exit_code(br#"{"status":"Success"}"#), Ok(0));
        let three =
            br#"{"status":"Failure","details":{"causes":[{"reason":"ExitCode","message":"3"}]}}"#;
        assert_eq!(exit_code(three), Ok(3));
        let missing = exit_code(br#"{"status":"Failure","message":"no such file"}"#).unwrap_err();
        assert_eq!(missing.reports[0].message, "no such file");
    }
}
