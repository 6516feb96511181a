//! `dlock manual`: writes the manual pages.

use crate::cli::Cli;
use crate::exit::{Failure, SOFTWARE};
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use dlocks::Registry;
use std::io;
use std::path::Path;
use std::process::ExitCode;

pub(crate) fn manual(folder: &Path, registry: &Registry) -> Result<ExitCode, Failure> {
    let mut dlock = Cli::described(registry).disable_help_subcommand(true);
    dlock.build();
    let mut commands = std::iter::once(&dlock).chain(dlock.get_subcommands());
    std::fs::create_dir_all(folder)
        .and_then(|()| commands.try_for_each(|command| write_page(command, folder)))
        .map_err(|error| {
            Failure::new(SOFTWARE, format!("can't write the manual pages to {}: {error}", folder.display()))
        })?;
    Ok(ExitCode::SUCCESS)
}

fn write_page(command: &Command, folder: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    let source = concat!("dlock ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command.clone()).title(name.to_uppercase()).date("\"\"").source(source).manual("User Commands");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    if command.get_long_about().is_some() {
        man.render_description_section(&mut page)?;
    }
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    for text in command.get_before_help().into_iter().chain(command.get_after_long_help().or(command.get_after_help()))
    {
        sections(&text.to_string()).to_writer(&mut page)?;
    }
    std::fs::write(folder.join(man.get_filename()), page)
}

/// Formats a text of [`crate::help`]. Examples and tables keep their layout, and sentences are filled.
fn sections(text: &str) -> Roff {
    let mut roff = Roff::new();
    for section in text.split("\n\n").filter(|section| !section.is_empty()) {
        let (heading, body) = section.split_once(':').unwrap_or(("Notes", section));
        let lines: Vec<_> = body.trim().lines().map(str::trim).collect();
        let keeps_layout = heading.to_lowercase().ends_with("examples") || lines.iter().any(|line| line.contains("  "));
        roff.control("SH", [heading.to_uppercase().as_str()]).control(if keeps_layout { "nf" } else { "fi" }, []);
        for line in lines {
            roff.text([roman(line)]);
        }
    }
    roff
}
