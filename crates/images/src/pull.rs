//! Fetches an image and unpacks it. Its bytes are hostile.

use crate::settings::{self, HealthCheck};
use crate::stored::{BLOBS, Image, LAYOUT, ROOT, is_digest, read_json};
use crate::{names, tools};
use dunlin_proto::problem::Problem;
use rustix::fs::Mode;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// An image may unpack to so many times the size of its layers, and to so many bytes in any case.
const MOST_GROWTH: u64 = 100;
const ALWAYS_BYTES: u64 = 256 << 20;
/// How long a tool may take to read a page. A registry can stall.
const STALLS_FOR: Duration = Duration::from_secs(60);

/// The id of a local image, if its manifest shows it.
pub(crate) fn id_of(reference: &str) -> Option<String> {
    let output = Command::new("skopeo")
        .args(["inspect", "--raw", reference])
        .output()
        .ok()?;
    digest(&serde_json::from_slice::<Value>(&output.stdout).ok()?["config"]).ok()
}

fn digest(descriptor: &Value) -> io::Result<String> {
    let digits = descriptor["digest"].as_str().and_then(|it| it.strip_prefix("sha256:"));
    let digits = digits.filter(|it| is_digest(it));
    digits
        .map(String::from)
        .ok_or_else(|| io::Error::other("it has a digest that is not of SHA-256"))
}

/// Leaves the files and the layers of the image in `work`. Each tool holds `lock` while it runs, also if the caller is killed.
pub(crate) fn pull(reference: &str, work: &Path, lock: &File) -> io::Result<Image> {
    dunlin_sys::threads::scoped("pull", || {
        // umoci makes the directories that no layer has under its umask, also the root directory.
        dunlin_sys::namespace::unshare_directories()?;
        rustix::process::umask(Mode::from_raw_mode(0o022));
        unpack(reference, work, lock)
    })
}

/// A full name as skopeo takes it.
fn source_of(name: &str) -> String {
    match names::is_local(name) {
        true => name.into(),
        false => format!("docker://{name}"),
    }
}

fn unpack(reference: &str, work: &Path, lock: &File) -> io::Result<Image> {
    let tool = |name: &str, words: &[&str]| {
        let mut command = Command::new(name);
        command.args(words).stdin(lock.try_clone()?).stdout(io::stderr());
        io::Result::Ok(command)
    };
    let (source, scratch) = (source_of(reference), work.to_string_lossy());
    let layout = work.join(LAYOUT);
    let target = format!("oci:{}:image", layout.display());
    within(
        &mut tool(
            "skopeo",
            &[
                "--tmpdir",
                &scratch,
                "copy",
                "--remove-signatures",
                // umoci reads zstd only since 0.5.0. Layers of gzip stay as they are.
                "--dest-compress-format=gzip",
                &source,
                &target,
            ],
        )?,
        u64::MAX,
    )?;

    let blob = |descriptor: &Value| digest(descriptor).map(|it| layout.join(BLOBS).join(it));
    let manifest = read_json(&blob(&read_json(&layout.join("index.json"))?["manifests"][0])?)?;
    let config = read_json(&blob(&manifest["config"])?)?;
    let [system, machine] = ["os", "architecture"].map(|key| config[key].as_str().unwrap_or("none"));
    if (system, machine) != ("linux", "amd64") {
        return Err(io::Error::other(Problem::new(
            format!("it is for {system}/{machine}"),
            "use an image for linux/amd64",
        )));
    }
    // A layer counts once, however often it is listed.
    let layers = manifest["layers"]
        .as_array()
        .into_iter()
        .flatten()
        .map(blob)
        .collect::<io::Result<BTreeSet<PathBuf>>>()?;
    let packed = layers
        .iter()
        .map(|it| Ok(it.metadata()?.len()))
        .sum::<io::Result<u64>>()?;
    let most = ALWAYS_BYTES.max(packed.saturating_mul(MOST_GROWTH));
    within(
        tool("umoci", &["raw", "unpack", "--image", "layout:image", ROOT])?.current_dir(work),
        most,
    )?;
    layers.iter().try_for_each(|layer| check_names(layer))?;
    let (process, entry_point) = settings::process(&config, &File::open(work.join(ROOT))?)?;

    let mut health_check = HealthCheck::of(&config);
    // skopeo drops the health check when it converts Docker's format, which only these sources can have.
    if health_check.is_none() && source.starts_with("docker") {
        let path = work.join("original.json");
        let mut inspect = tool(
            "skopeo",
            &["--tmpdir", &scratch, "inspect", "--config", "--raw", &source],
        )?;
        within(inspect.stdout(File::create(&path)?), u64::MAX)?;
        let original = read_json(&path)?;
        fs::remove_file(path)?;
        health_check = HealthCheck::of(&original);
        // A tag may have got another image since the copy.
        if health_check.is_some() && original["rootfs"]["diff_ids"] != config["rootfs"]["diff_ids"] {
            return Err(Problem::new("it has changed during its download", "try again").into());
        }
    }
    Ok(Image {
        id: digest(&manifest["config"])?,
        names: Default::default(),
        packed_bytes: packed,
        health_check,
        entry_point,
        process,
    })
}

/// Runs a tool that may write so many bytes.
fn within(command: &mut Command, most: u64) -> io::Result<()> {
    let mut last = (0, Instant::now());
    tools::watch(command, |child| {
        let counts = fs::read_to_string(format!("/proc/{}/io", child.id()))?;
        let [read, written] = ["rchar: ", "wchar: "].map(|key| {
            counts
                .lines()
                .find_map(|it| it.strip_prefix(key)?.parse().ok())
                .unwrap_or(0u64)
        });
        if written > most {
            let why = format!(
                "it unpacks to more than {} MiB, over {MOST_GROWTH} times its size",
                most >> 20
            );
            return Err(io::Error::other(Problem::new(
                why,
                "keep large empty files out of the image",
            )));
        }
        if read >= last.0 + 4096 {
            last = (read, Instant::now());
        }
        match last.1.elapsed() > STALLS_FOR {
            true => Err(io::Error::other(Problem::new(
                format!("nothing has come for {} s", STALLS_FOR.as_secs()),
                "try again; the registry stalls, or the image is damaged",
            ))),
            false => Ok(()),
        }
    })
}

/// umoci keeps such an entry inside, and says nothing.
fn check_names(layer: &Path) -> io::Result<()> {
    // Some builders end a layer with the last byte of its last file, which tar takes for damage. umoci has found any real one.
    const PADDED: &str = "sh -c 'gzip -dcf; head -c 1536 /dev/zero; true'";
    tools::watch(
        Command::new("tar")
            .args(["--force-local", "--use-compress-program", PADDED, "-Ptf"])
            .arg(layer)
            .stdout(Stdio::piped()),
        |child| {
            for name in child
                .stdout
                .take()
                .into_iter()
                .flat_map(|it| BufReader::new(it).split(b'\n'))
            {
                let name = String::from_utf8_lossy(&name?).into_owned();
                if name.split('/').any(|it| it == "..") {
                    return Err(io::Error::other(Problem::new(
                        format!("a layer points outside its directory: {name:.200}"),
                        "do not trust this image",
                    )));
                }
            }
            Ok(())
        },
    )
}

/// What a user can do about the failure of a tool. skopeo and umoci tell the cause only in words.
pub(crate) fn hint(error: &str) -> &'static str {
    let has = |words: &[&str]| words.iter().any(|it| error.to_lowercase().contains(it));
    if has(&["no space left", "quota exceeded"]) {
        "make room in the node's `disk_dir`; `dunlin images rm` removes an image"
    } else if has(&["too many requests", "toomanyrequests"]) {
        "the registry limits its rate; try again later, or log in by `skopeo login`"
    } else if has(&["unauthorized", "denied", "authentication"]) {
        "check the name, and log in as root by `skopeo login`, `podman login` or `docker login`"
    } else if has(&["digest did not match", "mismatch", "unexpected eof"]) {
        "the image is damaged, or its download was cut; try again"
    } else {
        "name a registry's image, oci:DIR:TAG, oci-archive:FILE or docker-archive:FILE"
    }
}
