//! Recognizes the programs that were told to stay on one file system. A wrong device number makes them skip or delete files.

const OPTIONS: [&[u8]; 6] = [
    b"-xdev",
    b"--xdev",
    b"-mount",
    b"-one-file-system",
    b"--same-file-system",
    b"--exclude-other-filesystems",
];
/// getopt_long(3) also takes the beginning of an option. A shorter one than the second may mean anything.
const LONG_OPTION: [&[u8]; 2] = [b"--one-file-system", b"--one-"];
/// The programs for which `-x` means the same.
const WITH_X: [&[u8]; 6] = [b"borg", b"cp", b"du", b"ncdu", b"restic", b"rsync"];

/// `line` is the content of /proc/PID/cmdline.
pub fn stays_on_one_file_system(line: &[u8]) -> bool {
    let words = || line.split(|byte| *byte == 0).take_while(|word| *word != b"--");
    // An interpreter comes before its script.
    let mut programs = words()
        .take(2)
        .filter_map(|path| path.rsplit(|byte| *byte == b'/').next());
    let knows_x = programs.any(|name| WITH_X.contains(&name));
    // The server of rsync has further letters after a dot.
    let has_x = |letters: &[u8]| {
        letters
            .iter()
            .take_while(|it| it.is_ascii_alphanumeric())
            .any(|it| *it == b'x')
    };
    let is_long = |word: &[u8]| LONG_OPTION[0].starts_with(word) && word.starts_with(LONG_OPTION[1]);
    words()
        .any(|word| OPTIONS.contains(&word) || is_long(word) || knows_x && word.strip_prefix(b"-").is_some_and(has_x))
}
