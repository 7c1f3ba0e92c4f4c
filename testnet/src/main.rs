//! Entry point of `krake-testnet`.

fn main() -> std::process::ExitCode {
    krake_testnet::cli::main()
}
