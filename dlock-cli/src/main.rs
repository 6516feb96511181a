//! `dlock`: runs a command under a distributed lock, and shows who holds which lock.

fn main() -> std::process::ExitCode {
    dlock_cli::main(dlocks::registry())
}
