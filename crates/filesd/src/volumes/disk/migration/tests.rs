//! The directories are written as release 0.3.0 wrote them, with its names spelled out.

use crate::volumes::disk::{Disk, Stored};
use crate::volumes::scratch::Scratch;
use dunlin_files::control::VolumeSetup;
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, VolumeId};
use rustix::fs::{IFlags, XattrFlags, fgetxattr, fsetxattr, ioctl_getflags, ioctl_setflags};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

const ID: VolumeId = VolumeId(1_234_567_890_123_456_789);
/// It would be another number if it were read as a hexadecimal one.
const EPOCH: u64 = 15;
const ATTRIBUTE: &str = "trusted.dunlin.volume";
const IN_PLACE: &str = "data";
const ASIDE: &str = ".dunlin-volume/copy/data";

fn line(word: &str) -> String {
    format!("1 {:19} {word:5} {EPOCH:19}\n", ID.0)
}

/// A directory with this state in a file, and one file of the volume.
fn stored_by_0_3_0(state: &str, file: &str) -> Scratch {
    let scratch = Scratch::new();
    let copy = scratch.0.join(".dunlin-volume/copy");
    fs::create_dir_all(&copy).unwrap();
    fs::set_permissions(&copy, Permissions::from_mode(0o750)).unwrap();
    fs::set_permissions(scratch.0.join(".dunlin-volume"), Permissions::from_mode(0o700)).unwrap();
    fs::write(scratch.0.join(".dunlin-volume/state"), state).unwrap();
    fs::write(scratch.0.join(file), "content").unwrap();
    scratch
}

fn open(scratch: &Scratch) -> io::Result<(Disk, Stored)> {
    let setup = VolumeSetup {
        is_branch: false,
        own: Slot(1),
        user: 0,
        is_new: false,
        is_layer: false,
    };
    Disk::open(&scratch.open("."), ID, setup)
}

fn place_of_file(scratch: &Scratch) -> Vec<&'static str> {
    let has_it = |path: &&str| fs::read(scratch.0.join(path)).is_ok_and(|content| content == b"content");
    [IN_PLACE, ASIDE].into_iter().filter(has_it).collect()
}

fn attribute(scratch: &Scratch) -> Option<String> {
    let mut line = [0; 128];
    let length = fgetxattr(scratch.open("."), ATTRIBUTE, &mut line[..]).ok()?;
    Some(String::from_utf8_lossy(&line[..length]).into())
}

#[test]
fn each_state_keeps_its_kind_its_epoch_and_its_files() {
    for (word, before, copy, after) in [
        ("live", IN_PLACE, CopyKind::Live, IN_PLACE),
        ("old", ASIDE, CopyKind::Old, ASIDE),
        ("early", IN_PLACE, CopyKind::Old, ASIDE),
        ("whole", ASIDE, CopyKind::Whole, IN_PLACE),
        ("ready", IN_PLACE, CopyKind::Whole, IN_PLACE),
    ] {
        let scratch = stored_by_0_3_0(&line(word), before);
        let expected = Stored {
            is_placed: copy == CopyKind::Whole,
            ..Stored::of(copy, EPOCH)
        };
        // The second time, the attribute has the state.
        for _ in 0..2 {
            assert_eq!(open(&scratch).unwrap().1, expected, "{word}");
            assert_eq!(place_of_file(&scratch), [after], "{word}");
            assert_eq!(attribute(&scratch), Some(expected.line(ID)), "{word}");
        }
    }
}

#[test]
fn the_state_of_a_plain_directory_is_read_from_its_attribute() {
    let scratch = Scratch::new();
    fs::write(scratch.0.join(IN_PLACE), "content").unwrap();
    fsetxattr(
        scratch.open("."),
        ATTRIBUTE,
        line("live").as_bytes(),
        XattrFlags::empty(),
    )
    .unwrap();
    assert_eq!(open(&scratch).unwrap().1, Stored::of(CopyKind::Live, EPOCH));
    assert_eq!(place_of_file(&scratch), [IN_PLACE]);
}

#[test]
fn a_whole_copy_gets_the_mode_and_the_flags_that_it_was_to_get() {
    let scratch = stored_by_0_3_0(&line("whole"), ASIDE);
    let number = fs::metadata(scratch.0.join(ASIDE)).unwrap().ino();
    let flags = form::encode(&vec![(number, IFlags::APPEND.bits())]).unwrap();
    fs::write(scratch.0.join(".dunlin-volume/protections-1"), flags).unwrap();

    let (disk, _) = open(&scratch).unwrap();
    let file = scratch.open(IN_PLACE);
    let flags = ioctl_getflags(&file).unwrap();
    ioctl_setflags(&file, flags - IFlags::APPEND).unwrap();
    assert!(flags.contains(IFlags::APPEND));
    assert_eq!(fs::metadata(&scratch.0).unwrap().mode() & 0o777, 0o750);

    disk.tidy().unwrap();
    assert!(!scratch.0.join(".dunlin-volume").exists(), "programs would see it");
}

#[test]
fn a_migration_that_a_power_cut_has_ended_is_completed() {
    let scratch = stored_by_0_3_0(&line("whole"), ASIDE);
    fs::write(scratch.0.join("moved"), "before the cut").unwrap();
    assert_eq!(open(&scratch).unwrap().1.copy, CopyKind::Whole);
    assert_eq!(place_of_file(&scratch), [IN_PLACE]);
    assert_eq!(fs::read(scratch.0.join("moved")).unwrap(), b"before the cut");
}

#[test]
fn a_state_that_is_not_understood_or_of_another_volume_leaves_the_directory_alone() {
    for (state, why) in [
        ("3 1 whole 1\n", "damaged, or of a later version"),
        ("", "damaged, or of a later version"),
        ("1 77 whole 15\n", "`rm -r "),
    ] {
        let scratch = stored_by_0_3_0(state, ASIDE);
        let error = open(&scratch).err().expect(state).to_string();
        assert!(error.contains(why), "{error}");
        assert_eq!(place_of_file(&scratch), [ASIDE]);
        assert_eq!(attribute(&scratch), None);
    }
}
