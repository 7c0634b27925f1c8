//! Has Compose read the files of a project. It does the variables, `.env`, anchors, merges and profiles, and needs no Docker daemon.

use super::file::ComposeFile;
use crate::exit::{FAILED, Failed, USAGE};
use crate::text::plain;
use clap::Args;
use serde_json::Value;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Where packages put Compose. The last is looked up in the PATH.
const PROGRAMS: [&str; 4] = [
    "/usr/libexec/docker/cli-plugins/docker-compose",
    "/usr/lib/docker/cli-plugins/docker-compose",
    "/usr/local/lib/docker/cli-plugins/docker-compose",
    "docker-compose",
];
const INSTALL: &str =
    "hint: install Compose 2 or later, as by `apt install docker-compose` on Debian 13; it needs no Docker daemon";

/// The options that name a project.
#[derive(Debug, Default, Args)]
pub struct Source {
    /// The compose file; further ones are merged into it (repeatable) [default: compose.yaml or docker-compose.yml, here or above]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// The name of the project; with it, only `up` and `pull` need the file [default: as Compose names it]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Take the variables of the file from here (repeatable) [default: .env]
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also take the services of this profile (repeatable)
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
}

impl Source {
    /// Adds the options that were given behind the subcommand.
    pub fn merge(mut self, later: Source) -> Source {
        self.file.extend(later.file);
        self.env_file.extend(later.env_file);
        self.profile.extend(later.profile);
        self.project_name = later.project_name.or(self.project_name);
        self
    }

    /// The name of the project.
    pub fn name(&self) -> Result<String, Failed> {
        match &self.project_name {
            Some(name) => Ok(name.clone()),
            None => Ok(self.resolve()?.name),
        }
    }

    /// Reads the project.
    pub fn resolve(&self) -> Result<ComposeFile, Failed> {
        let unreadable = |why: serde_json::Error| {
            let message = format!("Compose has read the file in a way that dunlin does not know: {why}");
            Failed::new(FAILED, format!("{}\n{INSTALL}", plain(&message)))
        };
        let model = serde_json::from_slice(&self.config(&["--format", "json"])?).map_err(unreadable)?;
        serde_json::from_value(unescaped(model)).map_err(unreadable)
    }

    /// The value that a variable has in the project, by the environment or an env file.
    pub fn variable(&self, key: &str) -> Result<Option<Vec<u8>>, Failed> {
        if let Some(value) = std::env::var_os(key) {
            return Ok(Some(value.into_encoded_bytes()));
        }
        // Compose has no output that keeps the lines of a value. So it gets a further file, which uses the variable.
        let probe = serde_json::json!({"x-dunlin-variable": format!("${{{key}+=}}${{{key}-}}")});
        let mut words = self.words();
        if self.file.is_empty() {
            words.extend(
                default_files()
                    .into_iter()
                    .flat_map(|file| ["--file".into(), file.into()]),
            );
        }
        words.extend(["--file", "-", "config", "--format", "json"].map(OsString::from));
        let model: Value = serde_json::from_slice(&run(&words, Some(&probe.to_string()))?).unwrap_or_default();
        let model = unescaped(model);
        let value = model["x-dunlin-variable"]
            .as_str()
            .and_then(|text| text.strip_prefix('='));
        Ok(value.map(Vec::from))
    }

    /// The directory against which relative paths count.
    pub fn directory(&self) -> PathBuf {
        let first = self
            .file
            .first()
            .cloned()
            .or_else(|| default_files().into_iter().next());
        let file = std::path::absolute(first.unwrap_or("-".into())).unwrap_or_default();
        file.parent().map(PathBuf::from).unwrap_or_default()
    }

    fn words(&self) -> Vec<OsString> {
        let mut words = Vec::new();
        let mut add = |option: &str, value: OsString| words.extend([option.into(), value]);
        self.file.iter().for_each(|file| add("--file", file.into()));
        self.env_file.iter().for_each(|file| add("--env-file", file.into()));
        self.profile.iter().for_each(|name| add("--profile", name.into()));
        self.project_name
            .iter()
            .for_each(|name| add("--project-name", name.into()));
        words
    }

    fn config(&self, options: &[&str]) -> Result<Vec<u8>, Failed> {
        let mut words = self.words();
        words.extend(["config"].iter().chain(options).map(OsString::from));
        run(&words, None)
    }
}

/// The file that Compose takes if none is named.
fn default_files() -> Vec<PathBuf> {
    if let Some(files) = std::env::var_os("COMPOSE_FILE") {
        return std::env::split_paths(&files).collect();
    }
    let names = [
        "compose.yaml",
        "compose.yml",
        "docker-compose.yaml",
        "docker-compose.yml",
    ];
    let here = std::env::current_dir().unwrap_or_default();
    let mut candidates = here
        .ancestors()
        .flat_map(|directory| names.map(|name| directory.join(name)));
    Vec::from_iter(candidates.find(|path| path.is_file()))
}

/// Returns the output of Compose. Its warnings and errors go to the user.
fn run(words: &[OsString], input: Option<&str>) -> Result<Vec<u8>, Failed> {
    let attempt = |program: &str| {
        let mut command = Command::new(program);
        command.args(words).stderr(Stdio::inherit()).stdin(Stdio::inherit());
        if let Some(text) = input {
            // It is shorter than a pipe's buffer.
            let (reader, mut writer) = io::pipe()?;
            io::Write::write_all(&mut writer, text.as_bytes())?;
            command.stdin(reader).stderr(Stdio::null());
        }
        command.output()
    };
    let is_missing = |result: &io::Result<_>| {
        result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    match PROGRAMS.into_iter().map(attempt).find(|result| !is_missing(result)) {
        Some(Ok(output)) if output.status.success() => Ok(output.stdout),
        Some(Ok(_)) => Err(Failed::new(
            USAGE,
            "Compose cannot read the project\nhint: its reason stands above; dunlin needs Compose 2 or later",
        )),
        Some(Err(error)) => Err(Failed::new(
            FAILED,
            format!("Compose cannot be started: {error}\n{INSTALL}"),
        )),
        None => Err(Failed::new(
            FAILED,
            format!("this machine has no Compose, which reads the file\n{INSTALL}"),
        )),
    }
}

/// Compose writes each `$` twice, so that its output is a compose file again.
fn unescaped(value: Value) -> Value {
    let plain = |text: String| text.replace("$$", "$");
    match value {
        Value::String(text) => plain(text).into(),
        Value::Array(items) => items.into_iter().map(unescaped).collect(),
        Value::Object(fields) => Value::Object(
            fields
                .into_iter()
                .map(|(key, value)| (plain(key), unescaped(value)))
                .collect(),
        ),
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}
