use super::*;
use crate::checkpoints::activities::Activities;
use crate::checkpoints::content::Earlier;
use crate::checkpoints::content::Writers;
use crate::checkpoints::storing::Storer;
use dunlin_archive::{Key, Packs, Reader, Scribe, Writer};
use dunlin_proto::ids::Pid;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

const FILES: &str = "mkdir -p a/b empty; seq 50000 >a/b/long; echo one >plain; ln plain a/link; ln -s ../nowhere a/pointer
    mkfifo pipe; truncate -s 9M holes; echo end >>holes; chmod 2750 a/b; touch -d 2001-02-03 plain a; echo x >kind; : >nothing";
const CHANGES: &str = "rm plain a/pointer kind; echo two >>a/link; mkdir -p kind/deep; ln -s /etc kind/deep/out; rmdir empty
    ln -s .. empty; seq 9 | dd of=a/b/long bs=1 seek=70000 conv=notrunc status=none; mv holes moved; chmod 700 a/b .; seq 9 >nothing";

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn survey(directory: &Path) -> String {
    let names = "find . -printf '%p %y %m %T@ %l\\n' -type f -printf '%p %n %s\\n' | sort";
    shell(directory, &format!("{names}; find . -type f | sort | xargs sha256sum"))
}

#[test]
fn a_volume_gets_back_all_that_it_had_on_its_disk_and_on_an_empty_one() {
    let scratch = std::env::temp_dir().join(format!("dunlin-rollback-{}", std::process::id()));
    let [own, other] = ["own", "other"].map(|name| scratch.join(name));
    [&own, &other]
        .iter()
        .for_each(|top| std::fs::create_dir_all(top).unwrap());
    shell(&own, FILES);
    let (before, inode) = (survey(&own), own.join("a/b/long").metadata().unwrap().ino());

    let (pack, key) = (File::create_new(scratch.join("pack")).unwrap(), Key([7; 32]));
    let storer = Storer {
        scribe: Scribe {
            writer: Writer::new(pack.try_clone().unwrap(), &key).unwrap(),
            pack: 0,
            digester: None,
            retired: Default::default(),
        },
        activity: Activities::default().begin(Pid(0), ""),
    };
    let files = FileStorer {
        storer: &storer,
        earlier: &Earlier::default(),
        writers: Writers::default(),
    };
    let tree = StoredTree::store(File::open(&own).unwrap().as_fd(), "/volume", &files).unwrap();
    assert!(
        storer.scribe.writer.finish(b"").unwrap() < 1 << 20,
        "holes take no room"
    );
    let packs = Packs([(0, Arc::new(Reader::open(pack, &key).unwrap().0))].into());

    shell(&own, CHANGES);
    for top in [&own, &other] {
        let opened = File::open(top).unwrap();
        let rollback = Rollback {
            top: opened.as_fd(),
            packs: &packs,
            trusts_times: true,
            user: 0,
            activity: &storer.activity,
        };
        let numbers = tree.roll_back(&rollback).unwrap();
        assert_eq!(survey(top), before);
        assert_eq!(numbers.of(top.join("a/b/long").metadata().unwrap().ino()).shown, inode);
    }
    std::fs::remove_dir_all(scratch).unwrap();
}
