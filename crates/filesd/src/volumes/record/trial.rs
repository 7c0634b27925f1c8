//! Two files, a record of them, and a process that writes them as a test says.

use crate::volumes::dirt::{BLOCK, Dirt};
use crate::volumes::record::Record;
use crate::volumes::scratch::Scratch;
use dunlin_files::local::{Inode, stat_at};
use dunlin_sys::write_watch::ranges::load_record;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, ChildStdout, Command, Stdio};

/// The length of each file at first.
pub const BLOCKS: u64 = 64;
const NAMES: [&str; 2] = ["a", "b"];

pub struct Trial {
    pub record: Record,
    pub files: [(Inode, OwnedFd); 2],
    pub writer: Writer,
    /// What the last round has read.
    copies: [Vec<u8>; 2],
    scratch: Scratch,
}

pub struct Writer {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Writer {
    /// Returns when the code has run. tests/writer.py has the names that it can use.
    pub fn run(&mut self, code: &str) {
        let lines = Vec::from_iter(code.lines().map(str::trim_start));
        writeln!(self.process.stdin.as_ref().unwrap(), "{:?}", lines.join("\n")).unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        assert_eq!(answer, "done\n", "the writer has failed at: {code}");
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Trial {
    pub fn new() -> Trial {
        Trial::after("")
    }

    /// The writer runs this code before the record begins.
    pub fn after(code: &str) -> Trial {
        let mut trial = Trial::without_notes();
        trial.writer.run(code);
        trial.note_ranges();
        trial.follow();
        trial
    }

    /// Only events tell of the files so far.
    pub fn without_notes() -> Trial {
        let scratch = Scratch::new();
        // No byte is zero, and a shift by whole blocks changes each.
        let content = Vec::from_iter((0..BLOCKS * BLOCK).map(|offset| 1 + (offset % 251) as u8));
        let files = NAMES.map(|name| {
            std::fs::write(scratch.0.join(name), &content).unwrap();
            let opened = scratch.open(name);
            (Inode::of(&stat_at(&opened, b"").unwrap()), opened)
        });
        let mut process = Command::new("/usr/bin/python3")
            .args(["-c", include_str!("../../../tests/writer.py")])
            .current_dir(&scratch.0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        let record = Record::new().unwrap();
        record.watch_directory(&scratch.open(".")).unwrap();
        Trial {
            record,
            files,
            writer: Writer { process, answers },
            copies: [content.clone(), content],
            scratch,
        }
    }

    pub fn note_ranges(&mut self) {
        self.note_ranges_like(&self.scratch.open("."));
    }

    /// The record takes the files to be on the file system of `top`.
    pub fn note_ranges_like(&mut self, top: &OwnedFd) {
        self.record.note_ranges(load_record().unwrap(), top).unwrap();
        // The writer's last answer may have been a call that is older than the record.
        self.writer.run("");
    }

    /// The first round, which reads all.
    pub fn follow(&mut self) {
        for (file, opened) in &self.files {
            assert!(self.record.follow(*file, opened));
        }
        let inodes = self.inodes();
        self.record.find_mapped(&|file| inodes.contains(&file)).unwrap();
        self.take();
        self.copies = self.contents();
    }

    fn inodes(&self) -> [Inode; 2] {
        self.files.each_ref().map(|(file, _)| *file)
    }

    fn contents(&self) -> [Vec<u8>; 2] {
        NAMES.map(|name| std::fs::read(self.scratch.0.join(name)).unwrap())
    }

    /// What a round would read of each file, and whether it would compare all files.
    pub fn take(&mut self) -> ([Dirt; 2], bool) {
        let inodes = self.inodes();
        let mut written = self.record.take(&|file| inodes.contains(&file)).unwrap();
        let dirt = self.files.each_ref().map(|(file, opened)| {
            let mut dirt = written.dirt.remove(file).unwrap_or_default();
            dirt.merge(self.record.take_requested(*file, opened).unwrap_or_default());
            dirt.is_unknown |= self.record.unseen().any(|unseen| unseen == *file);
            dirt
        });
        (dirt, written.is_incomplete)
    }

    /// Runs the code, and checks that the dirt has each byte that has changed since the last round. Returns that of both files.
    ///
    /// A doubt about all files does not count, because any process of the machine can cause one.
    pub fn round_of_both(&mut self, code: &str) -> [Dirt; 2] {
        self.writer.run(&format!("sign()\n{code}"));
        let (dirt, _) = self.take();
        let contents = self.contents();
        for at in 0..NAMES.len() {
            let missed = first_missed(&self.copies[at], &contents[at], &dirt[at]);
            assert_eq!(missed, None, "{:?} of {} after: {code}", dirt[at], NAMES[at]);
        }
        self.copies = contents;
        dirt
    }

    /// The same for code that must change `a`. Returns its dirt.
    pub fn round(&mut self, code: &str) -> Dirt {
        let before = self.copies[0].clone();
        let [dirt, _] = self.round_of_both(code);
        assert!(
            before.get(1..) != self.copies[0].get(1..),
            "nothing is changed by: {code}"
        );
        dirt
    }
}

/// The first block with a change that the dirt lacks.
fn first_missed(before: &[u8], now: &[u8], dirt: &Dirt) -> Option<u64> {
    let is_covered = |offset: u64| {
        dirt.is_unknown || dirt.tail.is_some_and(|tail| tail <= offset) || dirt.blocks.contains(&(offset / BLOCK))
    };
    let changed = (0..before.len().max(now.len())).filter(|offset| before.get(*offset) != now.get(*offset));
    let missed = changed.map(|offset| offset as u64).find(|offset| !is_covered(*offset));
    missed.map(|offset| offset / BLOCK)
}
