//! `quorate completions` and `quorate man`: shell completions and man pages.
//!
//! Invariant: both are generated from the definition of the command line, so they always match
//! `--help`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Command};
use clap_complete::Shell;
use quorate_segment::disk::{self, SystemDisk};

use crate::{fail::Fail, output::Output};

const COMPLETIONS_HELP: &str = "\
Install the script for your shell, and then start a new shell.

bash (with the package bash-completion):
  mkdir -p ~/.local/share/bash-completion/completions
  quorate completions bash > ~/.local/share/bash-completion/completions/quorate

zsh (with 'fpath+=~/.zfunc' before 'compinit' in ~/.zshrc):
  mkdir -p ~/.zfunc
  quorate completions zsh > ~/.zfunc/_quorate

fish:
  mkdir -p ~/.config/fish/completions
  quorate completions fish > ~/.config/fish/completions/quorate.fish

elvish: add 'eval (quorate completions elvish | slurp)' to ~/.config/elvish/rc.elv.

PowerShell: add this line to $PROFILE:
  quorate completions powershell | Out-String | Invoke-Expression";

const MAN_HELP: &str = "\
Install the pages for yourself, or for all users:
  quorate man --dir ~/.local/share/man/man1
  sudo quorate man --dir /usr/local/share/man/man1

Then read them with 'man quorate', 'man quorate-dev' or 'man quorate-db-create'.
If man does not find your own pages, add ~/.local/share/man to MANPATH.";

/// Print a script that completes commands and flags in your shell
#[derive(Args, Debug)]
#[command(after_help = COMPLETIONS_HELP)]
pub(crate) struct CompletionsArgs {
    /// The shell
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Write a man page for each command
#[derive(Args, Debug)]
#[command(after_help = MAN_HELP)]
pub(crate) struct ManPageArgs {
    /// Directory for the pages; created if missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn completions(args: &CompletionsArgs, mut root: Command) -> Result<(), Fail> {
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, "quorate", &mut script);
    let mut out = Output::new();
    out.bytes(&script)?;
    out.flush()
}

pub(crate) fn man(args: &ManPageArgs, root: Command) -> Result<(), Fail> {
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let dir = args.dir.display();
    let pages = fs::create_dir_all(&args.dir).and_then(|()| write_pages(&root, &args.dir));
    let pages = pages.map_err(|error| {
        Fail::failed(format!("cannot write to {dir}: {error}")).help("choose another --dir")
    })?;
    let mut out = Output::new();
    out.line(&format!("wrote {pages} man pages to {dir}"))?;
    out.flush()
}

/// Writes the pages of a command and of its visible subcommands, and returns their number.
fn write_pages(command: &Command, dir: &Path) -> io::Result<usize> {
    let page = clap_mangen::Man::new(command.clone())
        .source(concat!("quorate ", env!("CARGO_PKG_VERSION")));
    let mut roff = Vec::new();
    page.render(&mut roff)?;
    // Examples and tables are laid out by hand. Without `.nf`, man would join their lines into
    // paragraphs.
    let mut roff = String::from_utf8_lossy(&roff).replace(".SH EXTRA\n", ".SH NOTES\n.nf\n");
    if command.get_long_about().is_some_and(|about| about.to_string().contains("\n  ")) {
        roff = roff.replace(".SH DESCRIPTION\n", ".SH DESCRIPTION\n.nf\n");
    }
    disk::replace(&SystemDisk, &dir.join(page.get_filename()), roff.as_bytes())?;
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let below: io::Result<usize> = visible.map(|subcommand| write_pages(subcommand, dir)).sum();
    Ok(1 + below?)
}
