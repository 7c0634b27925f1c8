//! Compiles the programs of the tests. A binary is kept below `target` until its source or a header changes.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles a source to `binary`; for Java, that is a directory. The headers of C are in `headers`.
#[track_caller]
pub fn compile(source: &Path, headers: &Path, binary: &Path) {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("programs");
    std::fs::create_dir_all(&cache).expect("a directory for binaries");
    let language = source.extension().and_then(|suffix| suffix.to_str());
    let c = [
        "-O1",
        "-g",
        "-pthread",
        "-I",
        headers.to_str().expect("a plain path"),
        "-o",
    ];
    let (compiler, flags, libraries): (&str, &[&str], &[&str]) = match language {
        Some("c") => ("gcc", &c, &["-lm", "-lrt"]),
        Some("cpp") => ("g++", &c, &[]),
        Some("go") => ("go", &["build", "-o"], &[]),
        Some("java") => ("javac", &["-d"], &[]),
        other => panic!("no compiler for {other:?}"),
    };
    let run = |to: &Path| {
        let mut command = Command::new(compiler);
        command.args(flags).arg(to).arg(source).args(libraries);
        command.env("GO111MODULE", "off").env("GOCACHE", cache.join("go"));
        let done = command.output();
        let done = done.unwrap_or_else(|e| panic!("{compiler}: {e}\nhint: scripts/prepare installs it"));
        let complaint = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{compiler} {}: {complaint}", source.display());
    };
    if compiler == "javac" {
        return run(binary);
    }
    let mut hasher = DefaultHasher::new();
    (compiler, flags, libraries).hash(&mut hasher);
    for file in headers_in(headers).into_iter().chain([source.into()]) {
        std::fs::read(file).expect("a source file").hash(&mut hasher);
    }
    let kept = cache.join(format!("{:016x}", hasher.finish()));
    if !kept.exists() {
        // Another test or thread may compile the same source.
        let part = kept.with_extension(rustix::thread::gettid().as_raw_nonzero().to_string());
        run(&part);
        std::fs::rename(part, &kept).expect("a name for the binary");
    }
    std::fs::copy(kept, binary).expect("a copy of the binary");
}

fn headers_in(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a directory of programs");
    let mut headers: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    headers.retain(|path| path.extension().is_some_and(|suffix| suffix == "h"));
    headers.sort();
    headers
}
