//! Finds members and functions in the kernel's description of its types, see Documentation/bpf/btf.rst.
//!
//! A general parser builds each of more than 100,000 types, which is too dear for each start of a daemon. This one only
//! notes where they begin.

const STRUCT: u32 = 4;
const UNION: u32 = 5;
const FUNCTION: u32 = 12;

/// Where the types begin.
#[derive(Default)]
pub(super) struct Index {
    /// The first word of each type, by its id less one. A type begins with its name, its kind and length, and its size.
    starts: Vec<u32>,
    /// The name and the id of each struct and function.
    structs: Vec<(u32, u32)>,
    functions: Vec<(u32, u32)>,
}

impl Index {
    /// `None` if the bytes have an unknown format.
    pub fn of(bytes: &[u8]) -> Option<Index> {
        let empty = Index::default();
        let types = Types::new(bytes, &empty)?;

        let mut index = Index::default();
        let mut at = 0;
        while let Some(name) = types.word(at) {
            let (kind, length) = types.shape(at)?;
            index.starts.push(at);
            let id = index.starts.len() as u32;
            match kind {
                STRUCT => index.structs.push((name, id)),
                FUNCTION => index.functions.push((name, id)),
                _ => {}
            }
            at += 3 + extra_words(kind, length)?;
        }
        Some(index)
    }
}

pub(super) struct Types<'a> {
    words: &'a [[u8; 4]],
    names: &'a [u8],
    index: &'a Index,
}

impl<'a> Types<'a> {
    /// `index` must be that of these bytes.
    pub fn new(bytes: &'a [u8], index: &'a Index) -> Option<Types<'a>> {
        let header = bytes.as_chunks::<4>().0.first_chunk::<6>()?;
        let [magic, header, types_at, types_bytes, names_at, names_bytes] =
            header.map(|word| u32::from_ne_bytes(word) as usize);
        let body = bytes.get(header..).filter(|_| magic & 0xffff == 0xeb9f)?;
        Some(Types {
            words: body.get(types_at..types_at + types_bytes)?.as_chunks().0,
            names: body.get(names_at..names_at + names_bytes)?,
            index,
        })
    }

    /// The id of a function.
    pub fn function(&self, name: &str) -> Option<u32> {
        let mut functions = self.index.functions.iter();
        let (_, id) = functions.find(|(own, _)| self.is_named(*own, name))?;
        Some(*id)
    }

    /// The offset in bytes of a member, such as `file.f_path.dentry`.
    pub fn offset(&self, path: &str) -> Option<u32> {
        let (outer, members) = path.split_once('.')?;
        let step = |(id, bits), name| self.member(id, name).map(|(inner, more)| (inner, bits + more));
        let mut candidates = self.index.structs.iter().filter(|it| self.is_named(it.0, outer));
        let (_, bits) = candidates.find_map(|it| members.split('.').try_fold((it.1, 0u32), step))?;
        Some(bits / 8)
    }

    /// The type of a member, and its offset in bits. It may lie in an anonymous struct or union.
    fn member(&self, id: u32, name: &str) -> Option<(u32, u32)> {
        let at = *self.index.starts.get(id.checked_sub(1)? as usize)?;
        let (_, length) = self.shape(at).filter(|it| matches!(it.0, STRUCT | UNION))?;
        (1..=length).map(|nth| at + 3 * nth).find_map(|at| {
            let (id, bits) = (self.word(at + 1)?, self.word(at + 2)? & 0xff_ffff);
            match self.word(at)? {
                0 => self.member(id, name).map(|(inner, more)| (inner, bits + more)),
                own => self.is_named(own, name).then_some((id, bits)),
            }
        })
    }

    fn shape(&self, at: u32) -> Option<(u32, u32)> {
        self.word(at + 1).map(|info| ((info >> 24) & 0x7f, info & 0xff_ffff))
    }

    fn word(&self, at: u32) -> Option<u32> {
        self.words.get(at as usize).copied().map(u32::from_ne_bytes)
    }

    fn is_named(&self, at: u32, name: &str) -> bool {
        let at = at as usize;
        matches!(self.names.get(at + name.len()), Some(0)) && self.names[at..].starts_with(name.as_bytes())
    }
}

/// How many words follow the first three of a type. `None` for an unknown kind.
fn extra_words(kind: u32, length: u32) -> Option<u32> {
    match kind {
        // PTR, FWD to FUNC, FLOAT, TYPE_TAG
        2 | 7..=12 | 16 | 18 => Some(0),
        // INT, VAR, DECL_TAG
        1 | 14 | 17 => Some(1),
        // ARRAY
        3 => Some(3),
        // ENUM, FUNC_PROTO
        6 | 13 => Some(2 * length),
        // DATASEC, ENUM64
        STRUCT | UNION | 15 | 19 => Some(3 * length),
        _ => None,
    }
}
