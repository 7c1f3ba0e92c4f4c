//! Entry point of `krake-node`.

/// A node creates many short-lived JSON documents on several threads. With the system's allocator,
/// a busy node spends much of its time returning memory and requesting it again.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    krake_node::cli::main()
}
