//! Entry point of `krake-testnet`.

// The testnet depends on the node only so that one build compiles both programs.
#[cfg(feature = "default")]
use krake_node as _;

fn main() -> std::process::ExitCode {
    krake_testnet::cli::main()
}
