use super::*;
use dunlin_sys::nr;

/// Code with a `syscall` instruction in its middle.
static CODE: [u8; 6] = [0x90, 0x90, 0x0f, 0x05, 0x90, 0x90];

/// The registers after a call that was to write 100 bytes.
fn after(number: i64, result: i64) -> Registers {
    Registers {
        orig_rax: number as u64,
        rax: result as u64,
        rip: CODE.as_ptr() as u64 + 4,
        rdx: 100,
        ..dunlin_sys::ptrace::registers::from_words(&[0; 27]).unwrap()
    }
}

fn short(registers: Registers) -> bool {
    is_short(&registers, &File::open("/proc/self/mem").unwrap())
}

#[test]
fn only_a_write_with_bytes_left_is_short() {
    assert!(short(after(nr::WRITE, 40)) && short(after(nr::SENDTO, 40)));
    assert!(!short(Registers {
        r10: MSG_DONTWAIT,
        ..after(nr::SENDTO, 40)
    }));
    for (number, result) in [(nr::WRITE, 100), (nr::WRITE, -512), (nr::WRITE, 0), (-1, 40), (0, 40)] {
        assert!(!short(after(number, result)), "{number}, {result}");
    }
}

#[test]
fn the_buffers_of_a_vector_count_together() {
    let vector: [u64; 6] = [4096, 10, 0, 0, 8192, 20];
    let writev = |result| Registers {
        rsi: std::hint::black_box(&vector).as_ptr() as u64,
        rdx: 3,
        ..after(nr::WRITEV, result)
    };
    assert!(short(writev(10)) && short(writev(29)) && !short(writev(30)));
}

#[test]
fn the_number_of_a_restarted_call_is_no_count_of_bytes() {
    for number in [nr::WRITE, nr::SENDTO] {
        let returned = after(number, number);
        assert!(short(returned));
        assert!(!short(Registers {
            rip: returned.rip - 2,
            ..returned
        }));
    }
}
