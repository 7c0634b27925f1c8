/* Notes which bytes of some files each system call of the machine has written, see src/write_watch/ranges.rs.
 *
 * A call names its file by a descriptor, and often its place by the offset of a description. Another thread can change
 * either between the entry of the call and its work. So calls that make such changes are counted, and a call that has
 * overlapped one is not believed. */
#include "kernel.h"
#include <asm/unistd.h>
#include <linux/aio_abi.h>

/* In the order of MEMBERS in ranges.rs. */
enum member {
  TASK_FILES = 0x7d110000,
  TASK_STATUS,
  TASK_LEADER,
  TASK_PID,
  PID_LEVEL,
  PID_NUMBERS,
  FILES_USERS,
  FILES_TABLE,
  TABLE_LENGTH,
  TABLE_ENTRIES,
  FILE_INODE,
  FILE_MODE,
  FILE_FLAGS,
  FILE_OFFSET,
  INODE_SUPER,
  INODE_NUMBER,
  INODE_SIZE,
  INODE_DIRECT_REQUESTS,
};

/* In the order in which ranges.rs passes them. */
enum map { FOLLOWED = 0x7d100000, CALLS, COUNTERS, NOTES, DOUBTS };

/* Places in `struct pt_regs`. */
enum { R10 = 56, R9 = 64, R8 = 72, RDX = 96, RSI = 104, RDI = 112, CALL_NUMBER = 120 };

enum { O_TRUNC = 01000, O_APPEND = 02000, FMODE_WRITE = 2, F_SETFL = 4, TS_COMPAT = 2, UPID_BYTES = 16 };
enum { MAP_SHARED = 1, MAP_ANONYMOUS = 0x20, APPENDS = 0x10, DOES_NOT_APPEND = 0x20 };
enum { EINTR = 4, EBADF = 9, FIRST_RESTART = 512, LAST_RESTART = 516 };
/* The modes of fallocate(2) that change only the given range: KEEP_SIZE, PUNCH_HOLE and ZERO_RANGE. */
enum { IN_PLACE = 0x13 };
enum { XFS_IOCTLS = 'X' };
/* The low halves of the ioctls that exchange the extents of two files. */
enum { EXT4_MOVE = 0x660f, XFS_SWAP = 0x586d, XFS_EXCHANGE = 0x5881, XFS_COMMIT = 0x5883 };
/* The low half of BTRFS_IOC_ENCODED_WRITE. */
enum { BTRFS_ENCODED = 0x9440 };
enum { I386_MMAP = 90, I386_MMAP2 = 192, I386_TRUNCATE = 92, I386_TRUNCATE64 = 193, X32_CALL = 1 << 30 };
/* A later call may write in a way that is unknown here. */
enum { LAST_KNOWN_CALL = 469 };
enum { MOST_REQUESTS = 64 };

#define END (1ULL << 62)

/* As `Change` in ranges.rs. */
enum change { WRITTEN, ANYWHERE, MAPPED, REQUESTED, SUBMITTED };
/* As `take_doubts` there reads them. */
enum doubt { MISPLACED, BLIND, UNNAMED, UNNAMED_MAPPING };

/* The low half of a counter is the number of calls under way. The high half rises when one begins or ends. */
enum counter {
  /* The depth of the reader's PID namespace. */
  LEVEL,
  /* Notes and doubts for which there was no room. */
  LOST,
  /* It rises with each file that is followed. */
  FOLLOWS,
  /* It concerns all calls. */
  EVERYTHING,
  /* It is never raised. */
  NOTHING,
  FIRST_HASHED,
  ALL_COUNTERS = 8192,
};

struct file_key {
  __u64 super, number;
};

struct note {
  __u64 from, to;
  __u32 file, change, process, thread;
};

/* How a call tells its range. */
enum form { NO_WRITE, FIXED, TRUNCATION, BY_RESULT, BY_OFFSET, UNTOLD, MAPPING, OPENING, REQUESTS };
/* Why a write goes to the end of its file. Another thread can change the flags of a description. */
enum appends { NEVER, BY_DESCRIPTION, BY_CALL };

struct call {
  __u64 file, from, to, size;
  /* Requests have no offset. Their second ticket is that of FOLLOWS. */
  __u64 descriptor_ticket, offset_ticket;
  __u32 form, descriptor, descriptor_counter;
  __u8 appends;
  /* Whether requests write to followed files, and to several others. `file` is one of those others. */
  __u8 has_requests, has_several;
  /* The counters that this call has raised. */
  __u32 raised[2];
};

static __u64 (*const current_ids)(void) = (void *)BPF_FUNC_get_current_pid_tgid;
static long (*const read_user)(void *to, __u32 length, __u64 from) = (void *)BPF_FUNC_probe_read_user;
static long (*const map_push)(void *map, const void *value, __u64 flags) = (void *)BPF_FUNC_map_push_elem;

INLINE __u64 *counter(__u32 index) { return map_lookup(MAP(COUNTERS), &index); }

INLINE __u64 count_of(__u32 index)
{
  volatile __u64 *found = counter(index);
  return found ? *found : 1;
}

INLINE void add(__u32 index, long calls)
{
  __u64 *found = index == NOTHING ? 0 : counter(index);
  if (found)
    __sync_fetch_and_add(found, (1LL << 32) + calls);
}

INLINE __u64 ticket(__u32 index) { return count_of(index) + count_of(EVERYTHING); }

/* Whether a counted call was under way when the ticket was taken, or has begun since. */
INLINE int is_disturbed(__u64 taken, __u32 index) { return (__u32)taken || taken != ticket(index); }

INLINE __u32 counter_of(__u64 object)
{
  return FIRST_HASHED + (object * 0x9e3779b97f4a7c15 >> 32) % (ALL_COUNTERS - FIRST_HASHED);
}

INLINE __u64 own_table(void) { return POINTER(current_task(), TASK_FILES); }

/* Kernel addresses have their highest bits set, so these objects are apart from each file. */
INLINE __u32 counter_of_descriptor(__u32 number) { return counter_of(own_table() + ((number + 1ULL) << 44)); }

INLINE __u64 file_at(__u32 number)
{
  __u64 table = POINTER(own_table(), FILES_TABLE);
  return number < NUMBER(table, TABLE_LENGTH) ? read(POINTER(table, TABLE_ENTRIES) + 8ULL * number, 8) : 0;
}

INLINE struct file_key key_of(__u64 file)
{
  __u64 inode = POINTER(file, FILE_INODE);
  return (struct file_key){POINTER(inode, INODE_SUPER), POINTER(inode, INODE_NUMBER)};
}

INLINE __u64 size_of(__u64 file) { return POINTER(POINTER(file, FILE_INODE), INODE_SIZE); }

/* The PID of the caller's process, as fanotify(7) tells it to the reader. */
INLINE __u32 own_process(void)
{
  __u64 pid = POINTER(POINTER(current_task(), TASK_LEADER), TASK_PID), level = count_of(LEVEL);
  return NUMBER(pid, PID_LEVEL) < level ? 0 : NUMBER(pid + UPID_BYTES * level, PID_NUMBERS);
}

INLINE void doubt(enum doubt kind)
{
  __u32 key[2] = {own_process(), kind}, nothing = 0;
  if (!map_lookup(MAP(DOUBTS), key) && map_update(MAP(DOUBTS), key, &nothing, BPF_ANY))
    add(LOST, 0);
}

INLINE void push(__u32 file, enum change change, __u64 from, __u64 to)
{
  struct note note = {from, to, file, change, own_process(), current_ids()};
  if (map_push(MAP(NOTES), &note, 0))
    add(LOST, 0);
}

/* The number that the reader has given a file, or 0. */
INLINE __u32 number_of(__u64 file)
{
  struct file_key key = key_of(file);
  __u32 *number = map_lookup(MAP(FOLLOWED), &key);
  return number ? *number : 0;
}

/* Returns whether the file is a followed one that can be written through this description. */
INLINE int note(__u64 file, enum change change, __u64 from, __u64 to)
{
  __u32 number = NUMBER(file, FILE_MODE) & FMODE_WRITE ? number_of(file) : 0;
  if (number)
    push(number, change, from, to);
  return number != 0;
}

/* The register that has an argument of the call. */
#define ARGUMENT(place) read(registers + (place), 8)

INLINE int shares_file(__u64 mmap_flags) { return (mmap_flags & (MAP_SHARED | MAP_ANONYMOUS)) == MAP_SHARED; }

/* A call either changes what others rely on, or may write, or both. Returns whether it does any of that. */
INLINE int classify(__u64 registers, long number, struct call *call)
{
  switch (number) {
  case __NR_close:
  case __NR_dup2:
  case __NR_dup3:
  case __NR_close_range:
  case __NR_lseek:
    return 1;
  case __NR_fcntl:
    return (int)ARGUMENT(RSI) == F_SETFL;
  case __NR_write:
  case __NR_writev:
    call->form = BY_OFFSET;
    return 1;
  case __NR_pwrite64:
  case __NR_pwritev:
  case __NR_pwritev2:
    call->from = ARGUMENT(R10);
    call->form = call->from == -1ULL ? BY_OFFSET : BY_RESULT;
    return 1;
  case __NR_ftruncate:
    call->form = TRUNCATION;
    call->from = ARGUMENT(RSI);
    call->to = END;
    return 1;
  case __NR_fallocate:
    call->form = FIXED;
    call->from = ARGUMENT(RDX);
    call->to = ARGUMENT(RSI) & ~IN_PLACE ? END : call->from + ARGUMENT(R10);
    return 1;
  case __NR_sendfile:
  case __NR_splice:
  case __NR_copy_file_range:
    call->form = UNTOLD;
    return 1;
  case __NR_ioctl: {
    __u32 request = ARGUMENT(RSI);
    call->form = UNTOLD;
    int is_clone = request == FICLONE || request == FICLONERANGE;
    return is_clone || (__u16)request == BTRFS_ENCODED || (request >> 8 & 0xff) == XFS_IOCTLS;
  }
  case __NR_mmap:
    call->form = MAPPING;
    return shares_file(ARGUMENT(R10));
  case __NR_creat:
    call->form = OPENING;
    return 1;
  case __NR_open:
    call->form = OPENING;
    return ARGUMENT(RSI) & O_TRUNC;
  case __NR_openat:
  case __NR_open_by_handle_at:
    call->form = OPENING;
    return ARGUMENT(RDX) & O_TRUNC;
  case __NR_openat2: {
    __u64 flags = 0;
    call->form = OPENING;
    return read_user(&flags, 8, ARGUMENT(RDX)) || flags & O_TRUNC;
  }
  case __NR_io_submit:
    call->form = REQUESTS;
    return 1;
  }
  return 0;
}

INLINE int is_foreign(long number)
{
  return NUMBER(current_task(), TASK_STATUS) & TS_COMPAT || number > LAST_KNOWN_CALL;
}

/* Whether a foreign call may have made a shared mapping of a file. The oldest one has its flags in memory. */
INLINE int may_have_mapped(__u64 registers, long number)
{
  if (number == I386_MMAP2)
    return shares_file(ARGUMENT(RSI));
  return number == I386_MMAP || (number == (X32_CALL | __NR_mmap) && shares_file(ARGUMENT(R10)));
}

/* Whether a call has changed a file for which it has no descriptor in a register. */
INLINE int has_changed_unnamed(__u64 registers, long number, long result)
{
  if (number == I386_TRUNCATE || number == I386_TRUNCATE64)
    return result == 0 && NUMBER(current_task(), TASK_STATUS) & TS_COMPAT;
  if (number != __NR_ioctl)
    return result == 0 && (number & ~X32_CALL) == __NR_truncate;
  /* An exchange that fails may have done a part. */
  __u16 request = ARGUMENT(RSI);
  return request == EXT4_MOVE || request == XFS_SWAP || request == XFS_EXCHANGE || request == XFS_COMMIT;
}

/* The requests are read before the call, because another thread may reap and reuse them before it returns. The
 * loop keeps its state in the map, where the verifier does not follow it through each turn. */
INLINE void note_requests(__u64 list, __u64 count, volatile struct call *call)
{
  /* The tickets come before the first look at the table. */
  __u64 of_table = ticket(counter_of(own_table()));
  call->offset_ticket = count_of(FOLLOWS);
  if (count > MOST_REQUESTS)
    doubt(BLIND);
#pragma clang loop unroll(disable)
  for (__u32 index = 0; index < MOST_REQUESTS && index < count; index++) {
    struct iocb request;
    __u64 address;
    if (read_user(&address, 8, list + 8 * index) || read_user(&request, sizeof request, address)) {
      doubt(BLIND);
      break;
    }
    if (request.aio_lio_opcode != IOCB_CMD_PWRITE && request.aio_lio_opcode != IOCB_CMD_PWRITEV)
      continue;
    __u32 of_descriptor = counter_of_descriptor(request.aio_fildes);
    if (call->descriptor_counter == NOTHING) {
      call->descriptor_counter = of_descriptor;
      call->descriptor_ticket = ticket(of_descriptor);
    } else if (call->descriptor_counter != of_descriptor) {
      call->descriptor_counter = counter_of(own_table());
      call->descriptor_ticket = of_table;
    }
    __u64 file = file_at(request.aio_fildes), size = size_of(file), from = request.aio_offset;
    int appends = request.aio_rw_flags & APPENDS || NUMBER(file, FILE_FLAGS) & O_APPEND;
    int is_told = request.aio_lio_opcode == IOCB_CMD_PWRITE && !appends;
    if (note(file, REQUESTED, size < from ? size : from, is_told ? from + request.aio_nbytes : END)) {
      call->has_requests = 1;
    } else if (file) {
      call->has_several |= call->file && call->file != file;
      call->file = file;
    }
  }
}

/* Counts the call at what it may change. */
INLINE void disturb(__u64 registers, long number, struct call *call)
{
  __u64 table = own_table();
  switch (number) {
  case __NR_close:
  case __NR_dup2:
  case __NR_dup3:
    /* No other call can overlap in a table that has one user. */
    if (NUMBER(table, FILES_USERS) > 1) {
      call->raised[0] = counter_of_descriptor(ARGUMENT(number == __NR_close ? RDI : RSI));
      call->raised[1] = counter_of(table);
    }
    break;
  case __NR_close_range:
    if (NUMBER(table, FILES_USERS) > 1)
      call->raised[0] = EVERYTHING;
    break;
  case __NR_pwritev2:
    /* An append leaves the offset at the end of the file, which may be before its old place. */
    if (call->form == BY_OFFSET && ARGUMENT(R9) & APPENDS)
      call->raised[0] = counter_of(file_at(ARGUMENT(RDI)));
    break;
  case __NR_sendfile:
  case __NR_splice:
  case __NR_copy_file_range:
    /* These store offsets without the lock of the description. */
    call->raised[1] = counter_of(file_at(ARGUMENT(number == __NR_sendfile ? RSI : RDX)));
    /* fall through */
  case __NR_fcntl:
  case __NR_lseek:
    call->raised[0] = counter_of(file_at(ARGUMENT(RDI)));
  }
  add(call->raised[0], 1);
  add(call->raised[1], 1);
}

SEC("raw_tp/sys_enter") int call_entered(__u64 *arguments)
{
  __u64 registers = arguments[0];
  long number = (int)arguments[1];
  struct call call = {.raised = {NOTHING, NOTHING}, .descriptor_counter = NOTHING};
  if (is_foreign(number) || (number >= __NR_io_uring_setup && number <= __NR_io_uring_register)) {
    doubt(BLIND);
    return 0;
  }
  if (!classify(registers, number, &call))
    return 0;

  disturb(registers, number, &call);
  if (call.form == REQUESTS) {
    call.descriptor_ticket = ticket(NOTHING);
  } else if (call.form != NO_WRITE && call.form != OPENING) {
    int is_second = number == __NR_splice || number == __NR_copy_file_range;
    call.descriptor = ARGUMENT(number == __NR_mmap ? R8 : is_second ? RDX : RDI);
    call.descriptor_counter = counter_of_descriptor(call.descriptor);
    call.descriptor_ticket = ticket(call.descriptor_counter);
    call.file = file_at(call.descriptor);
    call.offset_ticket = ticket(counter_of(call.file));
    call.size = size_of(call.file);
    __u64 flags = number == __NR_pwritev2 ? ARGUMENT(R9) : 0;
    if (!(flags & DOES_NOT_APPEND))
      call.appends = flags & APPENDS ? BY_CALL : NUMBER(call.file, FILE_FLAGS) & O_APPEND ? BY_DESCRIPTION : NEVER;
    if (call.form == BY_OFFSET)
      call.from = POINTER(call.file, FILE_OFFSET);
  }

  __u32 thread = current_ids();
  if (map_update(MAP(CALLS), &thread, &call, BPF_ANY)) {
    add(call.raised[0], -1);
    add(call.raised[1], -1);
    add(LOST, 0);
    return 0;
  }
  struct call *kept = call.form == REQUESTS ? map_lookup(MAP(CALLS), &thread) : 0;
  if (kept)
    note_requests(ARGUMENT(RDX), ARGUMENT(RSI), kept);
  return 0;
}

/* The range is noted now, when its bytes are in the file. So whoever reads the note and then the file finds them. */
INLINE void note_write(const struct call *call, long result)
{
  __u64 file = call->file, from = call->from, to = call->to;
  if (call->form == MAPPING) {
    note(file, MAPPED, 0, END);
    return;
  }

  int has_range = call->form == FIXED || call->form == TRUNCATION;
  if (call->form == BY_RESULT || call->form == BY_OFFSET) {
    /* A call that fails may have written a part, or all but its sync. */
    has_range = result >= 0;
    to = call->form == BY_RESULT ? from + result : POINTER(file, FILE_OFFSET);
    int trusts_description = call->appends == NEVER ? call->form == BY_OFFSET : call->appends == BY_DESCRIPTION;
    if (trusts_description && is_disturbed(call->offset_ticket, counter_of(file)))
      has_range = 0;
    if (call->appends) {
      from = call->size;
      to = size_of(file);
    }
  }
  /* The hole before a write beyond the end counts too. So all bytes of a new file are noted, whatever its inode was. */
  note(file, has_range ? WRITTEN : ANYWHERE, call->size < from ? call->size : from, to);
}

/* The file of a call is not known. */
INLINE void doubt_file(enum form form, long result)
{
  if (form == MAPPING)
    doubt(UNNAMED_MAPPING);
  else if (form == REQUESTS)
    doubt(BLIND);
  else if (form != TRUNCATION)
    doubt(MISPLACED);
  /* A truncation has no event that would tell the reader of its file. */
  else if (result == 0)
    doubt(UNNAMED);
}

/* Requests have no events. So the reader would never learn of those whose file it has begun to follow during their call. */
INLINE void finish_requests(const struct call *call, int is_replaced)
{
  int has_notes = call->has_requests;
  if (is_replaced && call->descriptor_counter != NOTHING)
    doubt(BLIND);
  else if (call->file && !call->has_several)
    has_notes |= note(call->file, REQUESTED, 0, END);
  else if (call->file && call->offset_ticket != count_of(FOLLOWS))
    doubt(UNNAMED);
  if (has_notes)
    push(0, SUBMITTED, 0, 0);
}

INLINE void finish(const struct call *call, long result)
{
  if (call->form == NO_WRITE)
    return;
  if (call->form == OPENING) {
    __u64 file = result < 0 ? 0 : file_at(result);
    __u32 number = file ? number_of(file) : 0;
    if (result >= 0 && !file)
      doubt(UNNAMED);
    /* O_TRUNC also works with O_RDONLY. */
    if (number)
      push(number, WRITTEN, 0, END);
    return;
  }

  int is_replaced = is_disturbed(call->descriptor_ticket, call->descriptor_counter);
  if (call->form == REQUESTS)
    finish_requests(call, is_replaced);
  else if (!is_replaced && file_at(call->descriptor) == call->file)
    note_write(call, result);
  else if (result != -EBADF)
    doubt_file(call->form, result);
}

SEC("raw_tp/sys_exit") int call_left(__u64 *arguments)
{
  __u64 registers = arguments[0];
  long number = (int)ARGUMENT(CALL_NUMBER), result = arguments[1];
  __u32 thread = current_ids();
  if (has_changed_unnamed(registers, number, result))
    doubt(UNNAMED);
  if (is_foreign(number)) {
    doubt(may_have_mapped(registers, number) ? UNNAMED_MAPPING : BLIND);
    return 0;
  }

  struct call *call = map_lookup(MAP(CALLS), &thread);
  if (call) {
    finish(call, result);
    add(call->raised[0], -1);
    add(call->raised[1], -1);
    map_delete(MAP(CALLS), &thread);
    return 0;
  }

  /* The call is older than the record, or seccomp has answered it. A freeze ends such calls, which have only waited. */
  struct call missed = {};
  int has_waited = result == -EINTR || (result <= -FIRST_RESTART && result >= -LAST_RESTART);
  if (has_waited || !classify(registers, number, &missed))
    return 0;
  add(EVERYTHING, 0);
  if (missed.form == OPENING)
    finish(&missed, result);
  else if (missed.form != NO_WRITE)
    doubt_file(missed.form, result);
  return 0;
}

/* These two are attached to nothing. Their first argument is a descriptor of their caller. */

/* Gives a file the number in the second argument, unless it has one. Returns its number, or 0. */
SEC("raw_tp/follow") int follow(__u64 *arguments)
{
  __u64 file = file_at(arguments[0]), *level = counter(LEVEL);
  struct file_key key = key_of(file);
  __u32 number = arguments[1];
  if (!file || !level)
    return 0;
  *level = NUMBER(POINTER(current_task(), TASK_PID), PID_LEVEL);
  map_update(MAP(FOLLOWED), &key, &number, BPF_NOEXIST);
  add(FOLLOWS, 0);
  return number_of(file);
}

SEC("raw_tp/direct_requests") int direct_requests(__u64 *arguments)
{
  return NUMBER(POINTER(file_at(arguments[0]), FILE_INODE), INODE_DIRECT_REQUESTS);
}
