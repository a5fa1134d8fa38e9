//! Startup code shared by the executables, and delegation from one executable to another.

use std::{
    env,
    ffi::OsString,
    io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use clap::{CommandFactory as _, FromArgMatches as _, Subcommand, parser::ValueSource};
use rustix::fs::{Access, access};
use tokio::runtime::Builder;

use crate::{Cli, CliError, CliResult, Exit, terminal::help, terminal::stdio};

const SERVER: &str = "atolld";
const TOOLS: &str = "atoll-tools";

/// Parses the arguments of this process, runs the command and returns its exit code.
pub fn main<C: Subcommand>(run: impl AsyncFnOnce(Cli<C>) -> CliResult) -> ExitCode {
    let result = match parse() {
        Ok(cli) => block_on(run(cli)),
        Err(error) => print_usage(&error),
    };
    match stdio::finish(result) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => failed.report(),
    }
}

fn parse<C: Subcommand>() -> Result<Cli<C>, clap::Error> {
    // Only a command that prints help or an error pays for the layout of the help.
    let matches = Cli::<C>::command()
        .try_get_matches()
        .or_else(|_| help::arrange(Cli::<C>::command()).try_get_matches())?;
    let cluster_is_explicit = matches.value_source("cluster") == Some(ValueSource::CommandLine);
    Ok(Cli { cluster_is_explicit, ..Cli::from_arg_matches(&matches)? })
}

fn block_on(command: impl Future<Output = CliResult>) -> CliResult {
    // Backups and restores block this thread while they wait for their storage. A worker thread
    // keeps their connections to the nodes alive.
    let runtime = match requested_command().as_deref() {
        Some("cluster") => Builder::new_multi_thread().worker_threads(1).enable_all().build(),
        _ => Builder::new_current_thread().enable_all().build(),
    };
    let runtime =
        runtime.map_err(|error| CliError::other(format!("cannot start the runtime: {error}")))?;
    let mut result = Ok(());
    atolld::block_on(&runtime, Box::pin(async { result = command.await }));
    result
}

/// Prints the requested help text, or the usage error.
fn print_usage(error: &clap::Error) -> CliResult {
    // Escape sequences in a quoted argument could not be distinguished from clap's own colors.
    let quotes_escapes = env::args_os().any(|arg| arg.as_encoded_bytes().contains(&b'\x1b'));
    let text =
        if quotes_escapes { error.render().to_string() } else { error.render().ansi().to_string() };
    if error.use_stderr() {
        eprint!("{text}");
        return Err(CliError::silent(Exit::Refused));
    }
    print!("{text}");
    Ok(())
}

/// Returns the top-level command to run or to show help for.
pub(crate) fn requested_command() -> Option<String> {
    first_command(env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()))
}

fn first_command(mut arguments: impl Iterator<Item = String>) -> Option<String> {
    loop {
        let argument = arguments.next()?;
        match argument.as_str() {
            "-o" | "--output" | "--cluster" => drop(arguments.next()),
            "help" => {}
            "-h" | "--help" | "-V" | "--version" => return None,
            option if option.starts_with('-') => {}
            _ => return Some(argument),
        }
    }
}

/// Returns [`io::ErrorKind::NotFound`] with a message that names the executable and the directories
/// searched.
pub fn locate(name: &str) -> io::Result<PathBuf> {
    let current_exe = env::current_exe()?;
    let directory = current_exe.parent().unwrap_or(Path::new("/"));
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).filter(|entry| entry.is_absolute());
    let mut candidates =
        [directory.to_owned()].into_iter().chain(in_path).map(|dir| dir.join(name));
    candidates.find(|file| file.is_file() && access(file, Access::EXEC_OK).is_ok()).ok_or_else(
        || {
            let message = format!("{name} is not installed in {} or in PATH", directory.display());
            io::Error::new(io::ErrorKind::NotFound, message)
        },
    )
}

/// Returns true if the executable with the test tools is installed.
pub(crate) fn has_tools() -> bool {
    locate(TOOLS).is_ok()
}

/// Replaces this process with the tools and passes all arguments on. Returns only on failure.
pub(crate) fn exec_tools() -> CliError {
    exec_with(TOOLS, env::args_os().skip(1))
}

/// Replaces this process with the server. Returns only on failure.
pub(crate) fn exec_server() -> CliError {
    exec_with(SERVER, server_arguments(env::args_os().skip(1)))
}

/// Returns the parsed arguments of `atoll` without `node` and `--output`, which `atolld` lacks.
fn server_arguments(mut arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    while let Some(argument) = arguments.next() {
        match argument.as_encoded_bytes() {
            b"-o" | b"--output" => drop(arguments.next()),
            text if text.starts_with(b"-o") || text.starts_with(b"--output=") => {}
            _ => kept.push(argument),
        }
    }
    kept.split_off(1)
}

fn exec_with(name: &str, arguments: impl IntoIterator<Item = OsString>) -> CliError {
    match locate(name) {
        Ok(path) => {
            let error = Command::new(&path).args(arguments).exec();
            CliError::other(format!("cannot run {}: {error}", path.display()))
        }
        Err(error) => CliError::other(format!("cannot run this command: {error}")).hint(format!(
            "build {name} with `cargo build --release` and install it next to atoll"
        )),
    }
}

impl From<atolld::FaultsNotAllowed> for CliError {
    fn from(error: atolld::FaultsNotAllowed) -> CliError {
        CliError::refused(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_receives_all_arguments_but_the_output_format() {
        for line in [
            "node run --zone node",
            "-o json node run --zone node",
            "node -ojson run --output plain --zone node --output=json",
        ] {
            let arguments = server_arguments(line.split(' ').map(OsString::from));
            assert_eq!(arguments, ["run", "--zone", "node"], "{line}");
        }
    }

    #[test]
    fn command_is_found_after_global_options() {
        for (line, expected) in [
            ("testnet up", Some("testnet")),
            ("-o json --cluster bench get k", Some("get")),
            ("--output=json -ojson bench run", Some("bench")),
            ("help testnet up", Some("testnet")),
            ("put testnet bench", Some("put")),
            ("--help testnet", None),
            ("--cluster", None),
        ] {
            let command = first_command(line.split(' ').map(str::to_owned));
            assert_eq!(command.as_deref(), expected, "{line}");
        }
    }
}
