//! The *continuation*: a page of code in a program that makes the rest of a write which a stop has cut short.
//!
//! A thread is sent there by its registers alone. It repeats its own system call for the bytes that are left, and returns
//! to the program with the sum. The progress is in its registers and on its stack. So it moves with the thread, and
//! needs no tracer.
//!
//! Both entries look to the kernel like a call that has returned ERESTARTNOHAND. If no signal handler runs, the kernel
//! goes back two bytes, to a jump that continues the write. After a handler, the write returns what it has written, as
//! write(2) does.
//!
//! The kernel restarts a call that has written nothing after a handler with SA_RESTART. The program's call has written
//! something, and must return. So the continuation [waits](Wait) in ppoll(2), which every handler ends.

use crate::ptrace::Registers;
use crate::restart::ERESTARTNOHAND;
use crate::verdict::Call;

/// The length of a `syscall` instruction, and of the jump that stands in for it.
const CALL_BYTES: u64 = 2;
/// The offsets of the two entries.
const FIRST_AT: u64 = CALL_BYTES;
const AGAIN_AT: u64 = 16 + CALL_BYTES;
/// The offset after the continuation's own `syscall` instruction.
const CALLED_AT: u64 = 32 + CALL_BYTES;
/// Asks for the empty send(2) of [`Wait::RoomOrShutdown`]. The lower bits are the events of ppoll(2).
const PROBES: u64 = 1 << 16;
const PROBE_FLAGS: u64 = (libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) as u64;

/// What the continuation waits for before each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The call itself waits.
    Nothing,
    /// Bytes to receive.
    Input,
    /// Room for more bytes.
    Room,
    /// The same for a unix socket. Its ppoll(2) misses the shutdown of one direction, so an empty send(2) asks once a second.
    RoomOrShutdown,
}

impl Wait {
    /// The calls that it makes for a descriptor.
    pub fn calls(self, fd: u64) -> Vec<Call> {
        let poll = ("ppoll", libc::SYS_ppoll, [0, 1, 0, 0, 0, 0]);
        match self {
            Wait::Nothing => Vec::new(),
            Wait::Input | Wait::Room => vec![poll],
            Wait::RoomOrShutdown => vec![poll, ("sendto", libc::SYS_sendto, [fd, 0, 0, PROBE_FLAGS, 0, 0])],
        }
    }

    fn bits(self) -> u64 {
        match self {
            Wait::Nothing => 0,
            Wait::Input => libc::POLLIN as u64,
            Wait::Room => libc::POLLOUT as u64,
            Wait::RoomOrShutdown => libc::POLLOUT as u64 | PROBES,
        }
    }
}

std::arch::global_asm!(
    ".pushsection .text.dunlin_continuation, \"ax\"",
    ".globl dunlin_continuation_begin",
    ".globl dunlin_continuation_end",
    // rax: the call's number. r11: the bytes written, and the wait in its upper half. rcx: the place in the program.
    // Only these three change.
    "dunlin_continuation_begin:",
    "   jmp .Lrest_first",
    ".org dunlin_continuation_begin + {first_at}",
    "   mov eax, r11d",
    "   jmp rcx",
    ".Lrest_first:",
    "   jmp .Lrest_enter",
    ".org dunlin_continuation_begin + {again_at} - 2",
    "   jmp .Lrest_again",
    ".org dunlin_continuation_begin + {again_at}",
    "   jmp .Lrest_sum",
    ".Lrest_again:",
    "   jmp .Lrest_next",
    ".org dunlin_continuation_begin + {called_at} - 2",
    ".Lrest_call:",
    "   syscall",
    "   test rax, rax",
    "   js .Lrest_failed",
    "   add rbx, rax",
    "   test byte ptr [rsp + {flags}], {truncated}",
    "   jnz .Lrest_truncated",
    "   cmp rax, [rsp + {length}]",
    "   je .Lrest_next",
    "   jmp .Lrest_sum",
    // recvmsg(2) has met descriptors, and the program has no buffer for them.
    ".Lrest_truncated:",
    "   mov rsi, [rsp + {number} + 8]",
    "   or byte ptr [rsi + {flags}], {truncated}",
    "   jmp .Lrest_sum",
    // A socket reports the loss of its connection only once, so the program must get that error now.
    ".Lrest_failed:",
    "   cmp rax, -{first_network_error}",
    "   jle .Lrest_leave",
    ".Lrest_sum:",
    "   mov rax, rbx",
    ".Lrest_leave:",
    "   add rsp, {number} + 8",
    "   .irp register, rsi, rdx, r10, r8, r9, rbx, rcx",
    "   pop \\register",
    "   .endr",
    "   popfq",
    "   lea rsp, [rsp + {red_zone}]",
    "   jmp rcx",
    // rbx: the bytes written. rsp: a `struct msghdr`, a `struct iovec`, the wait, the call's number, and the saved registers.
    ".Lrest_enter:",
    "   lea rsp, [rsp - {red_zone}]",
    "   pushfq",
    "   .irp register, rcx, rbx, r9, r8, r10, rdx, rsi, rax",
    "   push \\register",
    "   .endr",
    "   .rept {number} / 8",
    "   push 0",
    "   .endr",
    "   mov ebx, r11d",
    "   shr r11, 32",
    "   mov [rsp + {wait}], r11",
    ".Lrest_next:",
    "   mov rax, [rsp + {number}]",
    "   mov rsi, [rsp + {number} + 8]",
    "   mov rdx, [rsp + {number} + 16]",
    "   mov r10, [rsp + {number} + 24]",
    "   cmp eax, {writev}",
    "   je .Lrest_vector",
    "   cmp eax, {sendmsg}",
    "   je .Lrest_message",
    "   cmp eax, {recvmsg}",
    "   je .Lrest_message",
    "   cmp eax, {sendfile}",
    "   je .Lrest_file",
    // write(2), sendto(2) and recvfrom(2). The socket is connected by now.
    "   add rsi, rbx",
    "   sub rdx, rbx",
    "   jbe .Lrest_sum",
    "   mov [rsp + {length}], rdx",
    "   and r10d, ~{fast_open}",
    "   xor r8d, r8d",
    "   xor r9d, r9d",
    "   jmp .Lrest_wait",
    // The kernel has advanced the file's offset.
    ".Lrest_file:",
    "   sub r10, rbx",
    "   jbe .Lrest_sum",
    "   mov [rsp + {length}], r10",
    "   jmp .Lrest_wait",
    ".Lrest_message:",
    "   mov r10, rdx",
    "   mov rdx, [rsi + 24]",
    "   mov rsi, [rsi + 16]",
    // Each call writes one buffer: the first that has bytes left.
    ".Lrest_vector:",
    "   mov rcx, rbx",
    ".Lrest_skip:",
    "   sub rdx, 1",
    "   jb .Lrest_sum",
    "   mov r8, [rsi]",
    "   add r8, rcx",
    "   add rsi, 16",
    "   sub rcx, [rsi - 8]",
    "   jae .Lrest_skip",
    "   neg rcx",
    "   mov [rsp + {base}], r8",
    "   mov [rsp + {length}], rcx",
    "   lea rsi, [rsp + {base}]",
    "   mov edx, 1",
    "   cmp eax, {writev}",
    "   je .Lrest_wait",
    // The message has no control data. That went with the first bytes.
    "   mov [rsp + 16], rsi",
    "   mov [rsp + 24], rdx",
    "   mov rsi, rsp",
    "   mov edx, r10d",
    "   and edx, ~{fast_open}",
    ".Lrest_wait:",
    "   cmp dword ptr [rsp + {wait}], 0",
    "   je .Lrest_peek",
    // rsp: a `struct pollfd`, a `struct timespec`, and the registers of the call. These are 64 bytes.
    "   .irp register, rax, rsi, rdx, r10, rdi, rdi, rdi, rdi",
    "   push \\register",
    "   .endr",
    "   xor r8d, r8d",
    "   xor r9d, r9d",
    ".Lrest_poll:",
    "   movzx eax, word ptr [rsp + 64 + {wait}]",
    "   mov [rsp + 4], eax",
    "   xor edx, edx",
    "   test dword ptr [rsp + 64 + {wait}], {probes}",
    "   jz .Lrest_sleep",
    "   lea rdx, [rsp + 8]",
    "   mov qword ptr [rdx], 1",
    "   mov qword ptr [rdx + 8], 0",
    ".Lrest_sleep:",
    "   mov rdi, rsp",
    "   mov esi, 1",
    "   xor r10d, r10d",
    "   mov eax, {ppoll}",
    "   syscall",
    "   cmp rax, -{eintr}",
    "   je .Lrest_ended",
    "   test rax, rax",
    "   js .Lrest_ready",
    "   test rdx, rdx",
    "   jz .Lrest_ready",
    "   mov edi, [rsp]",
    "   xor esi, esi",
    "   xor edx, edx",
    "   mov r10d, {probe_flags}",
    "   mov eax, {sendto}",
    "   syscall",
    "   cmp rax, -{epipe}",
    "   je .Lrest_ended",
    "   cmp word ptr [rsp + 6], 0",
    "   je .Lrest_poll",
    ".Lrest_ready:",
    "   add rsp, 24",
    "   .irp register, rdi, r10, rdx, rsi, rax",
    "   pop \\register",
    "   .endr",
    // The first recvmsg(2) has overwritten the size of its control buffer. So bytes with control data are left for the
    // program's next call.
    ".Lrest_peek:",
    "   cmp eax, {recvmsg}",
    "   jne .Lrest_call",
    "   mov rcx, [rsp + {number} + 8]",
    "   cmp qword ptr [rcx + {control}], 0",
    "   je .Lrest_call",
    "   xor edx, {peek_or_wait}",
    "   syscall",
    "   test rax, rax",
    "   jle .Lrest_failed",
    "   test byte ptr [rsp + {flags}], {truncated}",
    "   jnz .Lrest_sum",
    "   mov [rsp + {length}], rax",
    "   xor edx, {peek_or_wait}",
    "   mov eax, {recvmsg}",
    "   jmp .Lrest_call",
    ".Lrest_ended:",
    "   mov rdi, [rsp + 24]",
    "   add rsp, 64",
    "   jmp .Lrest_sum",
    "dunlin_continuation_end:",
    ".popsection",
    first_at = const FIRST_AT,
    again_at = const AGAIN_AT,
    called_at = const CALLED_AT,
    red_zone = const 128,
    base = const size_of::<libc::msghdr>(),
    length = const size_of::<libc::msghdr>() + 8,
    wait = const size_of::<libc::msghdr>() + size_of::<libc::iovec>(),
    number = const size_of::<libc::msghdr>() + size_of::<libc::iovec>() + 8,
    control = const std::mem::offset_of!(libc::msghdr, msg_control),
    flags = const std::mem::offset_of!(libc::msghdr, msg_flags),
    truncated = const libc::MSG_CTRUNC,
    peek_or_wait = const libc::MSG_PEEK | libc::MSG_WAITALL,
    recvmsg = const libc::SYS_recvmsg,
    probes = const PROBES,
    probe_flags = const PROBE_FLAGS,
    ppoll = const libc::SYS_ppoll,
    sendto = const libc::SYS_sendto,
    eintr = const libc::EINTR,
    epipe = const libc::EPIPE,
    writev = const libc::SYS_writev,
    sendmsg = const libc::SYS_sendmsg,
    sendfile = const libc::SYS_sendfile,
    fast_open = const libc::MSG_FASTOPEN,
    first_network_error = const libc::ENETDOWN,
);

unsafe extern "C" {
    static dunlin_continuation_begin: u8;
    static dunlin_continuation_end: u8;
}

/// The bytes with which the page begins.
pub fn code() -> &'static [u8] {
    // SAFETY: the two symbols bound one run of instructions in this program's own text.
    unsafe {
        let begin = &raw const dunlin_continuation_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_continuation_end).offset_from(begin) as usize)
    }
}

/// The registers with which a thread continues its write by the continuation at `page`. `cut` are those with which
/// write(2), writev(2), sendto(2), sendmsg(2), sendfile(2), recvfrom(2) or recvmsg(2) has returned a count. The
/// continuation itself may have made that call, and then keeps its earlier `wait`.
pub fn resuming(page: u64, cut: &Registers, wait: Wait) -> Registers {
    let mut registers = Registers {
        rax: ERESTARTNOHAND as u64,
        ..*cut
    };
    if cut.rip == page + CALLED_AT {
        (registers.rip, registers.rbx) = (page + AGAIN_AT, cut.rbx.wrapping_add(cut.rax));
    } else {
        (registers.rip, registers.rcx, registers.r11) = (page + FIRST_AT, cut.rip, (wait.bits() << 32) | cut.rax);
    }
    registers
}

/// The address that the page has if this is the place after the continuation's own call.
pub fn page_of_call(rip: u64) -> Option<u64> {
    rip.checked_sub(CALLED_AT).filter(|page| page % 4096 == 0)
}
