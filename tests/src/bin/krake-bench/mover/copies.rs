//! First copies of files that cannot be compressed.

use std::fs::File;
use std::io::Read as _;
use std::time::Instant;

use krake_mover::control::Task;

use super::Setup;
use super::tools::{Movers, Rsync, Volumes, gateways};
use crate::gateway::network::{FAR, NEAR, ROUND_TRIP_MS};
use crate::measure::median;

fn fill(count: u32, bytes: usize, per_directory: u32) -> Volumes {
    let (volumes, random) = (Volumes::new(), File::open("/dev/urandom").unwrap());
    for number in 0..count {
        let directory = volumes.data().join((number / per_directory).to_string());
        if number % per_directory == 0 {
            std::fs::create_dir(&directory).unwrap();
        }
        let mut file = File::create(directory.join(format!("{number:032}"))).unwrap();
        std::io::copy(&mut (&random).take(bytes as u64), &mut file).unwrap();
    }
    volumes
}

/// Prints a row for each distance. Both programs are timed until the copy is on disk.
pub async fn first(setup: &Setup, count: u32, bytes: usize) {
    let from = fill(count, bytes, 1000);
    // ext4 is slow to create files where many were just deleted, so those copies stay to the end.
    let mut copies = Vec::new();
    for (between, round_trip) in [(NEAR, 0), (FAR, ROUND_TRIP_MS)] {
        let gateways = gateways(&setup.node, between).await;
        let (mut own, mut verified, mut peer, mut peak) = (Vec::new(), Vec::new(), Vec::new(), 0.0);
        for is_own in (0..setup.flags.turns).flat_map(|turn| [turn % 2 == 0, turn % 2 == 1]) {
            let to = Volumes::new();
            to.sync();
            if is_own {
                let mut movers = Movers::start(&setup.node, &gateways, &from, &to);
                let start = Instant::now();
                movers.order.task = Task::Final(1);
                movers.until(|[sender, _]| sender.progress.passes > 0);
                own.push(start.elapsed().as_secs_f64());
                movers.until(|[sender, _]| sender.is_done);
                verified.push(start.elapsed().as_secs_f64());
                peak = movers.peaks().into_iter().fold(peak, f64::max);
            } else {
                let (rsync, start) = (Rsync::start(&gateways, &to), Instant::now());
                rsync.copy(&from, "-a");
                to.sync();
                peer.push(start.elapsed().as_secs_f64());
            }
            copies.extend((count > 1000).then_some(to));
        }
        let [own, verified, peer] = [own, verified, peer].map(median);
        println!(
            "| first copy of {count} files, {} MB, round trip {round_trip} ms | {own:.1} s; read back after {verified:.1} s; {peak:.0} MiB | rsync {peer:.1} s | {:.2} of its rate (goal: at least 1) |",
            count as usize * bytes / 1_000_000,
            peer / own
        );
    }
}

/// All files are in one directory, which is the worst case: a mover sorts its names in memory.
pub async fn memory(setup: &Setup, count: u32) {
    let (from, to) = (fill(count, 0, count), Volumes::new());
    let gateways = gateways(&setup.node, NEAR).await;
    let mut movers = Movers::start(&setup.node, &gateways, &from, &to);
    for stop in [1, 2] {
        movers.order.task = Task::Final(stop);
        movers.until(|[sender, _]| sender.is_done);
    }
    let [sender, receiver] = movers.peaks();
    println!(
        "| peak memory for {count} files | sender {sender:.0} MiB; receiver {receiver:.0} MiB | | {:.0} MiB (goal: under 200) |",
        sender.max(receiver)
    );
}
