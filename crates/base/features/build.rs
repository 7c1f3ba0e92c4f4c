//! Cargo only counts the features of build dependencies if the crate has a build script.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
