//! `tidegate completions` and `tidegate man`, both generated from the definition of the arguments.

use std::fs;
use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;

use super::Exit;
use super::report;

#[derive(Debug, Args)]
pub(super) struct CompletionsArgs {
    /// The shell that reads the script
    shell: Shell,
}

#[derive(Debug, Args)]
pub(super) struct ManArgs {
    /// Write tidegate.1 and a page for each subcommand into this directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn completions(args: &CompletionsArgs, mut program: Command) -> Exit {
    // The generator panics on a failed write, so it does not get the standard output.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut program, "tidegate", &mut script);
    report::out(&String::from_utf8_lossy(&script));
    Exit::Ok
}

pub(super) fn man(args: &ManArgs, program: Command) -> Exit {
    let written = match &args.dir {
        Some(dir) => fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(program, dir))
            .map_err(|error| format!("cannot write the pages into {}: {error}", dir.display())),
        None => {
            let mut page = Vec::new();
            clap_mangen::Man::new(program)
                .render(&mut page)
                .map(|()| report::out(&String::from_utf8_lossy(&page)))
                .map_err(|error| format!("cannot render the page: {error}"))
        }
    };
    written.map_or_else(|message| report::fail(false, Exit::Usage, &message), |()| Exit::Ok)
}
