//! The checkpoints of earlier releases still open. With DUNLIN_WRITE_SAMPLE=1, the test first adds one of this version to `samples/`.

use super::points::{VOLUME, in_shell, in_volume};
use crate::file_root::Apart;
use crate::support::commands::{must, start};
use crate::support::until;
use std::path::Path;

/// Adds a byte to a file, and prints how many it has added. It has no library, so that a sample is small.
const COUNTER: &str = r#"
static long call(long number, long first, void *second, long third) {
  asm volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third) : "rcx", "r11", "memory");
  return number;
}
void _start(void) {
  enum { WRITE = 1, NANOSLEEP = 35, TALLY = 7 };
  static char count[] = "000000\n";
  static long pause[] = {0, 50000000};
  for (;;) {
    for (int at = 5; ++count[at] > '9'; at--) count[at] = '0';
    call(WRITE, TALLY, "x", 1);
    call(WRITE, 1, count, 7);
    call(NANOSLEEP, (long)pause, 0, 0);
  }
}
"#;

const PASSPHRASE: &str = "echo a sample >phrase";

fn counts(it: &Apart) -> Vec<u64> {
    let log = must(&it.lab, &["logs", "sample"]);
    log.lines().map(|line| line.parse().unwrap()).collect()
}

fn write_sample(path: &Path) {
    let it = Apart::new("sample-new");
    let build = format!("gcc -O1 -static -nostdlib -s -xc - -o counter <<'END'{COUNTER}END");
    let flags = ["--name", "sample", "--volume", VOLUME, "--cwd", VOLUME];
    start(
        &it.lab,
        "n1",
        &flags,
        &format!("{build}\nexec env -i ./counter 7>tally"),
    );
    until("it counts", || counts(&it).len() > 3);
    must(&it.lab, &["checkpoint", "sample"]);
    let export = "d checkpoints export sample --passphrase-file phrase";
    let output = in_shell(&it, &format!("{PASSPHRASE}; {export} >{}", path.display()));
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_export_of_each_release_opens() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("sleep/samples");
    if std::env::var_os("DUNLIN_WRITE_SAMPLE").is_some() {
        write_sample(&directory.join(env!("CARGO_PKG_VERSION")));
    }
    let samples = Vec::from_iter(std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!samples.is_empty());
    for sample in samples {
        let it = Apart::new("sample");
        let import = "d checkpoints import --passphrase-file phrase";
        let imported = in_shell(&it, &format!("{PASSPHRASE}; {import} <{}", sample.display()));
        assert!(imported.status.success(), "{sample:?}: {imported:?}");
        let restored = it.lab.dunlin(&["restore", "sample", "--on", "n1"]);
        if !restored.status.success() {
            // Only the kind of CPU that has made a sample can run it.
            let said = String::from_utf8_lossy(&restored.stderr);
            assert!(said.contains(": cpu "), "{sample:?}: {said}");
            continue;
        }
        until("it counts", || counts(&it).len() > 3);
        must(&it.lab, &["stop", "sample"]);
        let (counted, tally) = (counts(&it), in_volume(&it.lab, "n1", "wc -c <tally"));
        let unprinted = tally.trim().parse::<u64>().unwrap() - counted.last().unwrap();
        assert!(counted[0] > 3 && unprinted <= 1, "{sample:?}: {counted:?}, {tally}");
    }
}
