//! `atoll completions` and `atoll man`, which are generated from the command definitions, and the
//! environment of child commands.

use std::{env, ffi::OsString, path::PathBuf};

use atoll_transport::volume;
use clap::{Args, Command, CommandFactory as _, ValueHint};
use clap_complete::Shell;

use crate::{CliError, CliResult, terminal::stdio};

/// Returns the environment for a user-supplied command: `PATH` with this program's directory
/// appended, and the selected cluster.
pub fn child_env(cluster: Option<&str>) -> Vec<(&'static str, OsString)> {
    let mut dirs: Vec<PathBuf> = env::var_os("PATH").iter().flat_map(env::split_paths).collect();
    let executable_dir =
        env::current_exe().ok().and_then(|program| Some(program.parent()?.to_owned()));
    dirs.extend(executable_dir);
    let path = env::join_paths(dirs).ok().map(|path| ("PATH", path));
    let cluster = cluster.map(|cluster| ("ATOLL_CLUSTER", cluster.into()));
    path.into_iter().chain(cluster).collect()
}

/// Generate shell completions.
#[derive(Args)]
#[command(after_help = "\
Examples:
  mkdir -p ~/.local/share/bash-completion/completions
  atoll completions bash > ~/.local/share/bash-completion/completions/atoll

  mkdir -p ~/.zfunc                                  (with ~/.zfunc in $fpath)
  atoll completions zsh > ~/.zfunc/_atoll

  mkdir -p ~/.config/fish/completions
  atoll completions fish > ~/.config/fish/completions/atoll.fish")]
pub struct CompletionsArgs {
    /// Shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

/// Generate man pages.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll man | man -l -                        view the top-level page
  atoll man ~/.local/share/man/man1           install all pages, e.g. for `man atoll-testnet-up`")]
pub struct ManArgs {
    /// Directory in which to write one page per command [default: print the top-level page]
    #[arg(value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
}

/// Prints the completion script for a shell.
pub fn completions(args: CompletionsArgs, mut program: Command) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut program, "atoll", &mut script);
    stdio::raw(&script);
    Ok(())
}

/// Prints the top-level man page, or writes all pages into a directory.
pub fn man(args: ManArgs, program: Command) -> CliResult {
    let Some(dir) = args.dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(program).render(&mut page).expect("writing to a Vec cannot fail");
        stdio::raw(&page);
        return Ok(());
    };
    let written = volume::create_dir(&dir, volume::DEFAULT_MODE)
        .and_then(|()| clap_mangen::generate_to(program, &dir))
        .and_then(|()| clap_mangen::generate_to(atolld::Arguments::command(), &dir));
    written.map_err(|error| {
        let message = format!("cannot write to {}: {error}", dir.display());
        CliError::refused(message)
    })
}
