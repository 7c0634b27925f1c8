//! Reads `--env` and `--env-file`.

use crate::exit::{self, FAILED, Failed, USAGE};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The arguments and the environment of a run have no more.
const MAX_FILE_BYTES: u64 = 2 << 20;

/// A line of a file that says something.
#[derive(Debug, PartialEq, Eq)]
enum Line {
    /// `KEY=VALUE`.
    Whole(Vec<u8>),
    /// A key that takes the caller's value, with the number of its line.
    Key(Vec<u8>, usize),
}

/// Each `KEY=VALUE` of the files and then of the options. A later one counts.
pub fn variables(files: &[PathBuf], options: Vec<OsString>) -> Result<Vec<Vec<u8>>, Failed> {
    let mut all = Vec::new();
    for path in files {
        let name = path.display();
        let lines = parse(&read(path)?).map_err(|why| Failed::new(USAGE, format!("--env-file {name}: {why}")))?;
        for line in lines {
            match line {
                Line::Whole(entry) => {
                    if let Some((key, what)) = shell_syntax(&entry) {
                        exit::say(&format!(
                            "warning: {key} in {name} keeps its {what}, because a value is all after the ="
                        ));
                    }
                    all.push(entry);
                }
                // The line is not shown, because it may be a part of a secret.
                Line::Key(key, number) => match of_caller(&key) {
                    Some(entry) => all.push(entry),
                    None => exit::say(&format!(
                        "warning: line {number} of {name} has no =, and names no variable that is set"
                    )),
                },
            }
        }
    }
    for option in options.into_iter().map(OsString::into_vec) {
        let entry = match option.iter().position(|it| *it == b'=') {
            Some(at) => (at > 0).then(|| option.clone()),
            None => of_caller(&option),
        };
        let bad = || {
            format!(
                "--env {} is not KEY=VALUE, and no variable that is set",
                String::from_utf8_lossy(&option)
            )
        };
        all.push(entry.ok_or_else(|| Failed::new(USAGE, bad()))?);
    }
    Ok(all)
}

/// Whether a program of `--user` gets this variable of its caller. Any other may hold a secret, or name the caller's files.
pub fn suits_any_user(key: &[u8]) -> bool {
    matches!(key, b"PATH" | b"TERM" | b"LANG" | b"LANGUAGE") || key.starts_with(b"LC_")
}

/// The key of an entry whose value a shell would read differently, and the part that a shell would drop.
fn shell_syntax(entry: &[u8]) -> Option<(String, &'static str)> {
    let text = String::from_utf8_lossy(entry);
    let (key, value) = text.split_once('=')?;
    let is_quoted = ['"', '\'']
        .iter()
        .any(|it| value.len() > 1 && value.starts_with(*it) && value.ends_with(*it));
    let comment = (value.contains(" #") || value.contains("\t#")).then_some("# and the text after it");
    Some((key.into(), is_quoted.then_some("quotes").or(comment)?))
}

fn of_caller(key: &[u8]) -> Option<Vec<u8>> {
    Some([key, b"=", std::env::var_os(OsStr::from_bytes(key))?.as_bytes()].concat())
}

fn read(path: &Path) -> Result<Vec<u8>, Failed> {
    let (mut bytes, name) = (Vec::new(), path.display());
    let read = File::open(path).and_then(|it| it.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    match read.map_err(|error| Failed::new(FAILED, format!("--env-file {name}: {error}")))? as u64 {
        ..=MAX_FILE_BYTES => Ok(bytes),
        _ => Err(Failed::new(
            USAGE,
            format!("--env-file {name} has more than 2 MiB\nhint: put large values into a volume"),
        )),
    }
}

/// Windows PowerShell writes UTF-16, and Notepad may begin UTF-8 with a byte order mark.
fn decode(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => return Ok(bytes.into()),
    };
    let units = rest.chunks(2).map(|it| it.try_into().ok().map(unit));
    let text = units
        .collect::<Option<Vec<u16>>>()
        .and_then(|it| String::from_utf16(&it).ok());
    text.map(Vec::from)
        .ok_or("its UTF-16 is damaged\nhint: save it as UTF-8".into())
}

/// A value is all after the first `=`, with its quotes and spaces, as in podman.
fn parse(bytes: &[u8]) -> Result<Vec<Line>, String> {
    let (text, mut all) = (decode(bytes)?, Vec::new());
    let end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    for (number, mut line) in (1..).zip(text.split(|it| *it == end)) {
        while let Some(rest) = line.strip_suffix(b"\r") {
            line = rest;
        }
        // Files that were joined have a mark in the middle.
        let line = line
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(line)
            .trim_ascii_start();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        if line.contains(&0) {
            return Err(format!("line {number} has a zero byte\nhint: save the file as UTF-8"));
        }
        let at = line.iter().position(|it| *it == b'=');
        let key = at.map_or(line.trim_ascii_end(), |at| &line[..at]);
        if key.is_empty() || !key.iter().all(|it| it.is_ascii_graphic() && !b"\"'".contains(it)) {
            return Err(format!(
                "line {number} is not KEY=VALUE\nhint: a key has no spaces or quotes, and no `export` before it"
            ));
        }
        all.push(at.map_or_else(|| Line::Key(key.into(), number), |_| Line::Whole(line.into())));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_means_the_same_from_any_editor() {
        let text = "A=1\n# B=2\n\n \t\n  C=\"é\" # d=e \nD=\nKEY\n";
        let whole = |it: &str| Line::Whole(it.into());
        let lines = [
            whole("A=1"),
            whole("C=\"é\" # d=e "),
            whole("D="),
            Line::Key("KEY".into(), 7),
        ];
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [
            Vec::from(text),
            text.trim_end().into(),
            text.replace('\n', "\r").into(),
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            windows.into(),
        ] {
            assert_eq!(parse(&bytes).unwrap(), lines, "{bytes:?}");
        }
    }

    #[test]
    fn quotes_and_comments_in_a_value_are_noticed() {
        for (entry, is_noticed) in [
            ("A='b'", true),
            ("A=\"\"", true),
            ("A=b # c", true),
            ("A=b#c", false),
            ("A='", false),
        ] {
            assert_eq!(shell_syntax(entry.as_bytes()).is_some(), is_noticed, "{entry}");
        }
    }

    #[test]
    fn a_bad_line_is_named_without_its_secret() {
        for line in ["export B=secret", "B = secret", "=secret", "B\0=secret", "the secret"] {
            let why = parse(format!("A=1\n{line}").as_bytes()).unwrap_err();
            assert!(why.starts_with("line 2 ") && !why.contains("secret"), "{why}");
        }
    }
}
