//! Assembles the filter program. Classic BPF allows forward jumps only.

pub(super) const LOAD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
pub(super) const JUMP: u16 = 0x05; // BPF_JMP | BPF_JA
pub(super) const JUMP_EQ: u16 = 0x15;
pub(super) const JUMP_GT: u16 = 0x25;
pub(super) const JUMP_GE: u16 = 0x35;
pub(super) const SUB_X: u16 = 0x1c;
pub(super) const MUL: u16 = 0x24;
pub(super) const DIV: u16 = 0x34;
pub(super) const AND: u16 = 0x54;
pub(super) const RETURN: u16 = 0x06;
pub(super) const TAX: u16 = 0x07;

/// The targets of jumps in the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Label {
    Wide,
    Narrow,
    Allow,
    NoSuchCall,
    NotifyUnlessCookie,
    Control(crate::ipc::ObjectKind),
    ObjectId,
    MemoryId,
    AllowId,
    KillCall,
    PidCall,
    PidOrGroup,
    Pid,
    AllowPid,
    TestResidue,
    Notify,
    AllowResidue,
    Refused,
    Fcntl,
    TestLock,
    Madvise,
    ProcessMadvise,
    Mmap,
    AllowMapping,
    Openat,
    Link,
    Ptrace,
    Prctl,
    Copy,
    InvalidArgument,
}

/// A program that is being written.
#[derive(Default)]
pub(super) struct Assembler {
    code: Vec<libc::sock_filter>,
    jumps: Vec<(usize, Label)>,
    places: Vec<(Label, usize)>,
}

impl Assembler {
    pub(super) fn op(&mut self, code: u16, k: u32) {
        self.code.push(libc::sock_filter { code, jt: 0, jf: 0, k });
    }

    pub(super) fn load(&mut self, offset: u32) {
        self.op(LOAD, offset);
    }

    pub(super) fn ret(&mut self, action: u32) {
        self.op(RETURN, action);
    }

    pub(super) fn place(&mut self, label: Label) {
        self.places.push((label, self.code.len()));
    }

    /// A conditional jump reaches only 255 instructions, so it jumps over an unconditional one, which reaches any.
    pub(super) fn jump_if(&mut self, test: u16, k: u32, to: Label) {
        self.code.push(libc::sock_filter {
            code: test,
            jt: 0,
            jf: 1,
            k,
        });
        self.jump(to);
    }

    pub(super) fn jump_unless(&mut self, test: u16, k: u32, to: Label) {
        self.code.push(libc::sock_filter {
            code: test,
            jt: 1,
            jf: 0,
            k,
        });
        self.jump(to);
    }

    fn jump(&mut self, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.op(JUMP, 0);
    }

    pub(super) fn finish(mut self) -> Vec<libc::sock_filter> {
        for (at, label) in self.jumps {
            let (_, place) = self
                .places
                .iter()
                .find(|(l, _)| *l == label)
                .expect("every label is placed");
            assert!(*place > at, "{label:?} is jumped to backwards");
            self.code[at].k = (place - at - 1) as u32;
        }
        self.code
    }
}
