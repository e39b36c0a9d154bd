//! `convert`: rewrites a backup as an RDB file for one release of Redis or Valkey.

use super::{Failure, out};
use crate::{
    backup::{BackupInput, FileSummary, file::BackupReader},
    common::{permissions, plural::plural},
};
use clap::Args;
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::rdb::{self, FileChecksum, FileVersion, Omission};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
};

#[derive(Args, Debug)]
pub(super) struct ConvertArguments {
    /// A file written by `dynamo backup` or `redis-cli --rdb`, or `-` for standard input.
    backup: PathBuf,
    /// The new file. It must not exist.
    output: PathBuf,
    /// The server that will load the file, such as valkey-9.1 or redis-6.2.
    #[arg(long = "for", value_name = "RELEASE")]
    release: FileVersion,
    /// Leave out the data that this server cannot hold, instead of failing.
    #[arg(long)]
    lossy: bool,
}

impl ConvertArguments {
    fn cannot_write(&self, error: &io::Error) -> Failure {
        Failure::new(format!("cannot write {}: {error}", self.output.display()))
    }
}

pub(super) fn run(arguments: &ConvertArguments) -> Result<(), Failure> {
    if arguments.output.as_os_str() == "-" {
        return Err(Failure::usage("name a file: `convert` does not write to standard output"));
    }
    permissions::set_private_umask();
    let file = File::create_new(&arguments.output).map_err(|it| arguments.cannot_write(&it))?;
    let written = write(arguments, file);
    out::progress("");
    // Best effort: a server refuses a file without its end.
    let keys = written.inspect_err(|_| drop(fs::remove_file(&arguments.output)))?;
    Ok(out::line(format!("{} in {}", plural(keys, "key"), arguments.output.display()))?)
}

/// Returns the number of keys.
fn write(arguments: &ConvertArguments, mut file: File) -> Result<u64, Failure> {
    let input = BackupInput::repeatable(&arguments.backup)?;
    let summary = FileSummary::of(&input, false)?;
    summary.report_unfinished();
    let in_input = |why: String| Failure::new(format!("{}: {why}", input.name));
    let mut reader = BackupReader::open(&input.path).map_err(in_input)?;
    let (mut bytes, mut sum) = (arguments.release.header().into_bytes(), FileChecksum::default());
    let (now, mut keys, mut omitted) = (Clock::system().wall(), 0, BTreeMap::new());
    while let Some(part) = reader.next_part().map_err(in_input)? {
        let mut items = rdb::File::part(part.bytes);
        while let Some(item) = items.next_item().map_err(in_input)? {
            let item = match item {
                rdb::FileItem::Key(entry) => match summary.normalize(entry).map_err(in_input)? {
                    Some(entry) => rdb::FileItem::Key(entry),
                    None => continue,
                },
                other => other,
            };
            let (is_key, before) = (matches!(item, rdb::FileItem::Key(_)), bytes.len());
            let omission = arguments.release.convert(item, now, &mut bytes);
            if let Some(omission) = omission.map_err(|error| in_input(error.to_string()))? {
                *omitted.entry(omission).or_default() += 1;
            }
            keys += u64::from(is_key && bytes.len() > before);
        }
        sum.add(&bytes);
        file.write_all(&bytes).map_err(|it| arguments.cannot_write(&it))?;
        bytes.clear();
        out::progress(plural(keys, "key"));
    }
    if !omitted.is_empty() {
        let list = Vec::from_iter(omitted.into_iter().map(describe)).join(", ");
        if !arguments.lossy {
            return Err(Failure::new(format!(
                "that server cannot hold {list}: add --lossy to leave them out"
            )));
        }
        out::progress("");
        out::note(format!("left out: {list}"));
    }
    bytes.push(crate::backup::file::END);
    sum.add(&bytes);
    bytes.extend(sum.end().to_le_bytes());
    file.write_all(&bytes)
        .and_then(|()| file.sync_all())
        .map_err(|it| arguments.cannot_write(&it))?;
    Ok(keys)
}

fn describe((omission, count): (Omission, u64)) -> String {
    match omission {
        Omission::Entity => format!("entities ({count})"),
        Omission::FieldExpiries => format!("the field expiries of {}", plural(count, "key")),
        Omission::Library => format!("function libraries ({count})"),
        Omission::Stream => format!("streams ({count})"),
    }
}
