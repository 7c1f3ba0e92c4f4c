//! Compresses the built files of the dashboard, and lists them for `src/api/dashboard/files.rs`.

use std::error::Error;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

const BUILT: &str = "../ui/dist";

fn files_in(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        match entry?.path() {
            path if path.is_dir() => files.extend(files_in(&path)?),
            path => files.push(path),
        }
    }
    files.sort();
    Ok(files)
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={BUILT}");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let files = files_in(Path::new(BUILT)).map_err(|error| format!("{BUILT}: {error}"))?;
    let mut list = String::new();
    for (number, path) in files.iter().enumerate() {
        let plain = std::fs::read(path)?;
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        gzip.write_all(&plain)?;
        std::fs::write(out.join(format!("{number}.gz")), gzip.finish()?)?;
        std::fs::write(out.join(format!("{number}.plain")), plain)?;
        let name = path.strip_prefix(BUILT)?.to_string_lossy();
        let bytes = |end| format!(r#"include_bytes!(concat!(env!("OUT_DIR"), "/{number}.{end}"))"#);
        let (plain, gzip) = (bytes("plain"), bytes("gz"));
        writeln!(list, "File::new({name:?}, {plain}, {gzip}),")?;
    }
    std::fs::write(out.join("dashboard.rs"), format!("vec![{list}]"))?;
    Ok(())
}
