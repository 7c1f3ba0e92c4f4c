//! The command line, a thin layer over [`crate::Testnet`].

mod arguments;
mod demo;
mod logs;
mod output;
mod status;
mod up;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;

use crate::progress::Progress;
use crate::state::Directory;
use crate::{Testnet, containers, embedded, kube, pod_proxy};
use arguments::{Arguments, Chaos, Command};
use output::print;

/// Runs the program.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return output::failed(&error.into()),
    };
    let result = runtime.block_on(execute(arguments));
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    match result {
        Ok(code) => code,
        Err(error) => output::failed(&error),
    }
}

async fn execute(arguments: Arguments) -> anyhow::Result<ExitCode> {
    if let Command::EmbeddedCluster(_)
    | Command::PodProxy(_)
    | Command::LoadBalancer(_)
    | Command::IssueCertificates = arguments.command
    {
        tracing_subscriber::fmt()
            .with_writer(std::io::stderr)
            .with_ansi(false)
            // The error would go to the same broken stream, and panic.
            .log_internal_errors(false)
            .init();
    }
    let directory = Directory::new(&arguments.dir)?;
    match arguments.command {
        Command::EmbeddedCluster(options) => embedded::run(options).await?,
        Command::PodProxy(options) => pod_proxy::run(options).await?,
        Command::LoadBalancer(options) => crate::load_balancer::run(options).await,
        Command::Up(options) => return up::up(directory, options).await,
        Command::PlayDay => crate::day::play(&directory, print).await?,
        Command::IssueCertificates => crate::ZoneCertificate::follow(&directory).await?,
        Command::Status { output } => status::status(&directory, output).await?,
        Command::Down { purge } => return down(&directory, purge).await,
        Command::Logs(options) => logs::logs(&directory, &options).await?,
        Command::Chaos(chaos) => return cause(directory, chaos).await,
        Command::Exec { site, command } => return exec(directory, site.as_deref(), &command).await,
        Command::Import { archive, sites } => {
            let testnet = Testnet::open(directory, &Progress::default()).await?;
            testnet.import_image(&archive, &sites)?;
        }
        Command::Relay { server } => containers::relay::run(server).await?,
        Command::Assets { path } => assets(path).await?,
        Command::Completion { shell } => output::completion(shell),
    }
    Ok(ExitCode::SUCCESS)
}

async fn down(directory: &Directory, purge: bool) -> anyhow::Result<ExitCode> {
    let path = directory.path().display();
    if directory.load()?.is_none() && purge {
        print(&format!("there is no testnet in {path}"));
        return Ok(ExitCode::SUCCESS);
    }
    let stopped = crate::down(directory).await?;
    match (stopped.processes, stopped.killed) {
        (0, _) => print(&format!("no processes were running in {path}")),
        (all, 0) => print(&format!("stopped {all} processes of {path}")),
        (all, killed) => print(&format!(
            "stopped {all} processes of {path}; {killed} nodes did not stop in time and were killed"
        )),
    }
    if purge {
        directory.remove()?;
        print(&format!("removed {path}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces this process, so that the command gets the terminal, signals and the exit code.
async fn exec(
    directory: Directory,
    site: Option<&str>,
    command: &[OsString],
) -> anyhow::Result<ExitCode> {
    let (program, arguments) = command.split_first().context("name a command after --")?;
    let testnet = Testnet::open(directory, &Progress::default()).await?;
    let error = testnet.command(site, program)?.args(arguments).exec();
    Err(error).context("cannot start nsenter")
}

async fn cause(directory: Directory, chaos: Chaos) -> anyhow::Result<ExitCode> {
    let testnet = Testnet::open(directory, &Progress::default()).await?;
    match chaos {
        Chaos::Kill {
            site,
            cluster_only: true,
            ..
        } => {
            testnet.kill_cluster(&site).await?;
            print(&format!("killed the cluster of {site}"));
        }
        Chaos::Kill {
            site, node_only, ..
        } => {
            testnet.kill(&site, node_only).await?;
            let what = if node_only { "the node of " } else { "" };
            print(&format!("killed {what}{site}"));
        }
        Chaos::Restart { site } => {
            if testnet.restart(&site).await? {
                print(&format!("{site} runs again"));
            } else {
                print(&format!(
                    "{site} runs again, but is not ready: it does not reach a leader of every group (are other sites stopped, or cut off?)"
                ));
            }
        }
        Chaos::Pause { site } => {
            testnet.pause(&site).await?;
            print(&format!("paused {site}"));
        }
        Chaos::Resume { site } => {
            testnet.resume(&site).await?;
            print(&format!("{site} continues"));
        }
        Chaos::Partition { sides } => {
            testnet.partition(&sides.one, &sides.other).await?;
            print(&format!(
                "{} and {} are cut off from each other",
                sides.one.join(", "),
                sides.other.join(", ")
            ));
        }
        Chaos::Heal => {
            testnet.heal().await?;
            print("all partitions are ended");
        }
        Chaos::Metric { site, changes } => {
            for change in &changes {
                testnet.metric(&site, &change.name, change.value).await?;
                print(&format!("{site}: {} is {}", change.name, change.value));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn assets(path_only: bool) -> anyhow::Result<()> {
    let assets = kube::assets(&Progress::default()).await?;
    if path_only {
        print(&kube::directory(&assets)?.display().to_string());
        return Ok(());
    }
    for (name, path) in assets.all() {
        print(&format!("{name:<24} {}", path.display()));
    }
    Ok(())
}
