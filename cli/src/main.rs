//! The `atoll` executable.

fn main() -> std::process::ExitCode {
    atoll_cli::main()
}
