//! Entry point of `krake-testnet`.

// It is built for its program; see Cargo.toml.
#[cfg(feature = "default")]
use krake_node as _;

fn main() -> std::process::ExitCode {
    krake_testnet::cli::main()
}
