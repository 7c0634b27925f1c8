//! `dunlin volumes` shows the directories that move with their programs, and changes them.

use crate::Target;
use crate::exit::{self, Failed, Outcome};
use crate::processes::warn_of_silent;
use crate::table::{Column, aligned};
use crate::text::{bytes, plain};
use clap::{Args, Subcommand};
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::mirrors::{MIRROR_BYTES, MirrorRow, MirrorWish};
use dunlin_proto::volumes::{VolumeRequest, VolumeRow};
use serde_json::{Value, json};

/// `dunlin volumes`.
#[derive(Debug, Args)]
pub struct VolumesArgs {
    /// Print the list as JSON
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Have a directory move with a program that runs already
    Add {
        /// The program
        #[arg(value_name = "PID|NAME", value_parser = crate::process)]
        process: String,
        /// A directory on the node where it runs
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
    },
    /// Keep an unused volume, or a directory, on two nodes from now on
    Mirror {
        /// The volume, or a directory of the node that is asked
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
        /// Reserve so much of both disks, such as 50G [default: 10G, or as suits the disks and its files]
        #[arg(long, value_name = "SIZE", value_parser = size, allow_hyphen_values = true)]
        size: Option<u64>,
    },
    /// Make a mirror larger, while its programs run
    Grow {
        /// The mirror
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
        /// Its new size, such as 80G
        #[arg(value_name = "SIZE", value_parser = size)]
        size: u64,
    },
    /// Compare both copies of a mirror while its programs run, and fail if they differ
    Scrub {
        /// The mirror
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
    },
    /// Have an old copy of a mirror take over from its dead owner; all writes since that copy became stale are lost
    Force {
        /// The mirror
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
        /// The node that has the old copy
        #[arg(value_name = "NODE")]
        heir: String,
        /// Accept that loss
        #[arg(long)]
        lose_writes: bool,
    },
    /// Remove the old copies that volumes have left on other nodes
    Prune {
        /// The volume [default: all]
        #[arg(value_name = "DIR", value_parser = directory)]
        path: Option<String>,
    },
    /// Make a volume a plain directory of the node that has it, and remove its old copies
    Release {
        /// The volume
        #[arg(value_name = "DIR", value_parser = directory)]
        path: String,
    },
}

/// Makes the path of a volume absolute. The daemon follows its links.
pub fn directory(path: &str) -> Result<String, String> {
    if path.contains(":/") {
        return Err("a volume has the same path everywhere, so name one directory".into());
    }
    let whole = std::path::absolute(path).map_err(|error| error.to_string())?;
    whole
        .into_os_string()
        .into_string()
        .map_err(|_| "the path of a volume must be UTF-8".into())
}

/// Reads the size of a mirror.
pub fn size(text: &str) -> Result<u64, String> {
    let bytes = Some(dunlin_peers::config::parse_size(text)?).filter(|bytes| MIRROR_BYTES.contains(bytes));
    bytes.ok_or_else(|| "a mirror has between 32M and 4T; a number without a unit counts bytes".into())
}

/// Asks for rows. A daemon that knows no volumes fails, where it would ignore those of a run.
pub fn ask(request: VolumeRequest, target: &Target) -> Result<(Vec<VolumeRow>, Vec<String>), Failed> {
    match target.ask(&Request::Volumes(request))? {
        Reply::Volumes { rows, silent } => Ok((rows, silent)),
        other => Err(exit::unexpected(other)),
    }
}

/// Carries out the command.
pub fn volumes(args: VolumesArgs, target: &Target) -> Outcome {
    let (request, line): (_, fn(&VolumeRow) -> String) = match args.change {
        None => return list(args.json, target),
        Some(Change::Add { process, path }) => {
            let pid = target.pid(&process)?;
            return match target.ask(&Request::Volumes(VolumeRequest::Add(pid, path.clone())))? {
                Reply::Done => exit::print(&format!("{} moves with process {pid}\n", plain(&path))),
                other => Err(exit::unexpected(other)),
            };
        }
        Some(Change::Mirror { path, size }) => (VolumeRequest::Mirror(path, MirrorWish { bytes: size }), |row| {
            let mirror = row.mirror.clone().unwrap_or_default();
            let (path, size) = (&row.path, bytes(mirror.bytes));
            match &mirror.standby {
                Some(standby) => format!("{path} is a mirror of {size}, on {} and {standby}", row.node),
                None => format!("{path} is a mirror of {size}, and {}", one_copy(&mirror)),
            }
        }),
        Some(Change::Force {
            path,
            heir,
            lose_writes: false,
        }) => {
            let message = format!(
                "{path} would lose for good all that was written since the copy on {heir} became stale, also if its owner returns\n\
                 hint: start the owner if you can; otherwise add --lose-writes"
            );
            return Err(Failed::new(exit::REFUSED, message));
        }
        Some(Change::Force { path, heir, .. }) => (VolumeRequest::Force(path, heir), |row| {
            format!(
                "{} is on {} now, without the writes that this copy has missed",
                row.path, row.node
            )
        }),
        Some(Change::Grow { path, size }) => (VolumeRequest::Grow(path, size), |row| {
            let size = row.mirror.as_ref().map_or(0, |mirror| mirror.bytes);
            format!("{} has {} now", row.path, bytes(size))
        }),
        Some(Change::Scrub { path }) => (VolumeRequest::Scrub(path), |row| {
            format!("both copies of {} are equal", row.path)
        }),
        Some(Change::Prune { path }) => (VolumeRequest::Prune(path), |row| {
            format!("{}: removed the old copy on {}", row.path, row.old_copies.join(", "))
        }),
        Some(Change::Release { path }) => (VolumeRequest::Release(path), |row| match row.is_served {
            true => format!("{} is a plain directory of {} now", row.path, row.node),
            false => format!(
                "{} is no volume any more; its old copies stay, because {} did not serve it",
                row.path, row.node
            ),
        }),
    };
    let (rows, silent) = ask(request, target)?;
    warn_of_silent(&silent, "old copies may be left there");
    exit::print(&String::from_iter(rows.iter().map(|row| plain(&line(row)) + "\n")))
}

fn list(as_json: bool, target: &Target) -> Outcome {
    let (rows, silent) = ask(VolumeRequest::List, target)?;
    warn_of_silent(&silent, "programs and old copies there are missing");
    if as_json {
        return exit::print_json(&Vec::from_iter(rows.iter().map(json_row)));
    }
    let or_dash = |words: &[String]| if words.is_empty() { "-".into() } else { words.join(",") };
    let cells = rows.iter().map(|row| {
        let copying = row
            .copying
            .as_ref()
            .map(|(to, left)| format!(" to {to}, {} left", bytes(*left)));
        let state = format!("{}{}", state(row), copying.unwrap_or_default());
        let programs = or_dash(&Vec::from_iter(row.programs.iter().map(ToString::to_string)));
        let mirror = row.mirror.as_ref();
        let standby = or_dash(mirror.and_then(|mirror| mirror.standby.clone()).as_slice());
        let size = or_dash(mirror.map(|mirror| bytes(mirror.bytes)).as_slice());
        [
            &row.node,
            &standby,
            &size,
            &state,
            &row.user,
            &programs,
            &or_dash(&row.old_copies),
            &row.path,
        ]
        .map(|cell| plain(cell))
    });
    let columns = [
        "NODE",
        "STANDBY",
        "SIZE",
        "STATE",
        "USER",
        "PROGRAMS",
        "OLD COPIES",
        "DIRECTORY",
    ]
    .map(Column::left);
    exit::print(&aligned(&columns, cells, None))?;
    for row in &rows {
        if let Some(mirror) = row.mirror.as_ref().filter(|mirror| mirror.standby.is_none()) {
            exit::say(&plain(&format!("warning: {} {}", row.path, one_copy(mirror))));
        }
        for (node, why) in &row.faults {
            exit::say(&plain(&format!("warning: {} on {node}: {why}", row.path)));
        }
    }
    Ok(0)
}

/// The rest of a sentence on a mirror without a standby.
fn one_copy(mirror: &MirrorRow) -> String {
    match (&mirror.filling, &mirror.hindrance) {
        (Some((node, left)), _) => format!(
            "has only one current copy; {node} gets the second, {} left",
            bytes(*left)
        ),
        (None, Some(why)) => format!("has only one current copy; {why}"),
        (None, None) => "has only one current copy".into(),
    }
}

/// How many current copies a volume has, and how many it should have.
fn copies(row: &VolumeRow) -> (u8, u8) {
    let mirror = row.mirror.as_ref();
    mirror.map_or((1, 1), |mirror| (1 + u8::from(mirror.standby.is_some()), 2))
}

/// How many copies of a volume there are on nodes that answer, and how many there should be.
#[derive(Debug, Clone, serde::Serialize)]
pub struct Copies {
    pub path: String,
    pub current: u8,
    pub wanted: u8,
}

/// Those of the volumes that the caller may see. No other node is asked.
pub fn copies_of_all(target: &Target, absent: &[dunlin_proto::control::AbsentRow]) -> Result<Vec<Copies>, Failed> {
    let count = |row: &VolumeRow| {
        let standby = row.mirror.as_ref().and_then(|mirror| mirror.standby.as_ref());
        let holders = standby.into_iter().chain([&row.node]);
        Copies {
            path: row.path.clone(),
            current: holders
                .filter(|node| absent.iter().all(|row| row.name != **node))
                .count() as u8,
            wanted: copies(row).1,
        }
    };
    match target.ask(&Request::Volumes(VolumeRequest::Copies))? {
        Reply::Volumes { rows, .. } => Ok(rows.iter().map(count).collect()),
        other => Err(exit::unexpected(other)),
    }
}

fn state(row: &VolumeRow) -> &'static str {
    match (row.is_served, &row.copying) {
        (false, _) => "unavailable",
        (true, Some(_)) => "copying",
        (true, None) => "ready",
    }
}

/// Scripts rely on the names.
fn json_row(row: &VolumeRow) -> Value {
    json!({
        "path": row.path,
        "user": row.user,
        "node": row.node,
        "state": state(row),
        "copying_to": row.copying.as_ref().map(|it| &it.0),
        "bytes_left": row.copying.as_ref().map(|it| it.1),
        "copies": copies(row).0,
        "wanted_copies": copies(row).1,
        "standby": row.mirror.as_ref().and_then(|mirror| mirror.standby.as_ref()),
        "size": row.mirror.as_ref().map(|mirror| mirror.bytes),
        "programs": row.programs,
        "old_copies": row.old_copies,
        "faults": Vec::from_iter(row.faults.iter().map(|(node, text)| json!({"node": node, "text": text}))),
    })
}
