//! The rules of a shim, and their form in its memory.

use super::tags;

/// The digit is the version of the layout.
const SIGNATURE: [u8; 8] = *b"dnlnstt2";
/// The length of a rule, and of the head before them.
pub const ROW_BYTES: usize = 80;
/// The length of the table's mapping. It is unusual, so that few other mappings need a look.
pub const BYTES: u64 = 83 * crate::PAGE;
/// How many rules a table can have.
pub const MAX_RULES: usize = BYTES as usize / ROW_BYTES - 1;

/// A device and an inode number.
pub type Numbers = (u64, u64);

/// What a shim knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// At most [`MAX_RULES`].
    pub rules: Vec<Rule>,
    /// A note for the next move: this one has found a database open.
    pub had_database: bool,
}

/// How some files are shown. The first rule that fits a file counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Rule {
    /// It fits files on this device of the kernel.
    pub device: u64,
    /// Which bits of their inode numbers must be those of `inode`.
    pub mask: u64,
    /// See `mask`.
    pub inode: u64,
    /// The device that the program sees. 0 in the rule [for subvolumes](Rule::of_subvolumes).
    pub shown: u64,
    /// The bits that it sees inverted in the inode number.
    pub change: u64,
    /// The type that statfs(2) gives in place of FUSE, or 0.
    pub magic: u64,
    /// The only mount whose files it fits, or 0. A volume may share its device with other files.
    pub mount: u64,
    /// The address of a [`Renumbering`](super::renumbering::Renumbering) that follows `change`, or 0.
    pub renumbering: u64,
}

impl Rule {
    /// The rule for a whole device.
    pub fn of_device(device: u64, shown: u64) -> Rule {
        Rule {
            device,
            shown,
            ..Rule::default()
        }
    }

    /// The rule that gives each file with the [tag of a subvolume](tags::of_subvolume) its own numbers back.
    pub fn of_subvolumes(device: u64) -> Rule {
        let (mask, inode) = tags::SUBVOLUME;
        Rule {
            mask,
            inode,
            ..Rule::of_device(device, 0)
        }
    }

    /// The rule for one file.
    pub fn of_file((device, inode): Numbers, shown: Numbers) -> Rule {
        Rule {
            mask: u64::MAX,
            inode,
            change: inode ^ shown.1,
            ..Rule::of_device(device, shown.0)
        }
    }
}

/// The rule that fits a file, among those for all mounts.
pub fn rule_for(rules: &[Rule], (device, inode): Numbers) -> Option<&Rule> {
    rules
        .iter()
        .find(|it| (it.device, it.mount) == (device, 0) && inode & it.mask == it.inode)
}

/// What a shim with these rules makes of the kernel's numbers, before any renumbering.
pub fn shown(rules: &[Rule], (device, inode): Numbers) -> Numbers {
    rule_for(rules, (device, inode)).map_or((device, inode), |it| match (it.shown, tags::subvolume_in(inode)) {
        (0, Some(subvolume)) => (subvolume, inode & !tags::BITS),
        _ => (it.shown, inode ^ it.change),
    })
}

/// A table of a new generation. It has each device as stat(2) and as statx(2) give it.
pub fn write(Table { rules, had_database }: &Table) -> Vec<u8> {
    let halves = |device| u64::from(libc::major(device)) | u64::from(libc::minor(device)) << 32;
    let (signature, length) = (u64::from_le_bytes(SIGNATURE), ((1 + rules.len()) * ROW_BYTES) as u64);
    let has_types = rules.iter().any(|it| it.magic != 0);
    let head = [
        signature,
        crate::random(),
        length,
        has_types.into(),
        (*had_database).into(),
        rules.iter().any(|it| it.renumbering != 0).into(),
        0,
        0,
        0,
        0,
    ];
    let rows = rules.iter().flat_map(|it| {
        [
            it.device,
            halves(it.device),
            it.shown,
            halves(it.shown),
            it.mask,
            it.inode,
            it.change,
            it.magic,
            it.mount,
            it.renumbering,
        ]
    });
    head.into_iter().chain(rows).flat_map(u64::to_le_bytes).collect()
}

/// `fetch` gives so many bytes of the table. `None` if it is none.
pub fn read(fetch: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Table> {
    let head = fetch(ROW_BYTES).filter(|head| head.starts_with(&SIGNATURE) && word(head, 2) <= BYTES)?;
    let rule = |row| {
        let [device, shown, mask, inode, change, magic, mount, renumbering] =
            [0, 2, 4, 5, 6, 7, 8, 9].map(|at| word(row, at));
        Rule {
            device,
            mask,
            inode,
            shown,
            change,
            magic,
            mount,
            renumbering,
        }
    };
    let bytes = fetch(word(&head, 2) as usize)?;
    Some(Table {
        rules: bytes
            .as_chunks::<ROW_BYTES>()
            .0
            .iter()
            .skip(1)
            .map(|row| rule(row))
            .collect(),
        had_database: word(&head, 4) != 0,
    })
}

pub(super) fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(bytes.as_chunks().0[index])
}
