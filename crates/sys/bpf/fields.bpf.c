/* Reads fields of open files that no system call shows, see src/bpf/fields.rs. The first argument of each raw tracepoint
 * program is a descriptor of its caller. */
#include "kernel.h"

/* In the order of MEMBERS in fields.rs. */
enum member {
  TASK_FILES = 0x7d110000,
  FILES_TABLE,
  TABLE_ENTRIES,
  FILE_PRIVATE,
  FILE_REFERENCES,
  FILE_INODE,
  FILE_MAPPING,
  INODE_READERS,
  INODE_WRITERS,
  INODE_PIPE,
  INODE_SUPER,
  INODE_LOCKS,
  SUPER_MAGIC,
  MAPPING_AREAS,
  PIPE_READERS,
  PIPE_WRITERS,
  AREA_START,
  AREA_FILE,
  AREA_END,
  AREA_FLAGS,
  AREA_POLICY,
  LOCKS_WHOLE,
  LOCKS_RECORDS,
  LOCK_LINK,
  LOCK_OWNER,
  GROUP_NEXT_WATCH,
  SOCKET_SOCK,
  SOCK_MULTICAST,
  TABLE_CLOSE_ON_EXEC,
  FILE_PATH,
  FILE_POSITION,
  FILE_FLAGS,
  INODE_NUMBER,
  INODE_MODE,
  SUPER_DEVICE,
  MAPPING_PAGES,
  NODE_SHIFT,
  NODE_SLOTS,
  FOLIO_REFERENCES,
  FOLIO_MAPPINGS,
  FOLIO_PINS,
  MAPPING_AREAS_LOCK,
  AREA_NODE,
  AREA_SPACE,
  SPACE_OWNER,
  TASK_PROCESS,
  INODE_PRIVATE,
  PID_TASKS,
  TASK_LINKS,
};

/* As Field in fields.rs. */
enum field { REFERENCES, DESCRIPTION, INODE, READERS, WRITERS, FIFO_READERS, FIFO_WRITERS, IS_MAPPED, MAGIC };

enum verdict { UNLOCKED, LOCKED, UNKNOWN };

/* The verifier follows each turn of a loop, so this bounds the time of the load. */
#define MAX_LOCKS 16

static long (*const seq_write)(void *seq, const void *from, __u32 length) = (void *)BPF_FUNC_seq_write;

/* A program returns 32 bits. Files and inodes are larger than 128 bytes, so equal tags lie 512 GiB apart. */
INLINE __u32 tag(__u64 address)
{
  return address >> 7;
}

INLINE __u64 file_of(__u64 descriptor)
{
  __u64 table = POINTER(POINTER(current_task(), TASK_FILES), FILES_TABLE);
  return read(POINTER(table, TABLE_ENTRIES) + 8 * descriptor, 8);
}

SEC("raw_tp/next_watch")
int next_watch(__u64 *arguments)
{
  return NUMBER(POINTER(file_of(arguments[0]), FILE_PRIVATE), GROUP_NEXT_WATCH);
}

SEC("raw_tp/multicast_device")
int multicast_device(__u64 *arguments)
{
  __u64 socket = POINTER(file_of(arguments[0]), FILE_PRIVATE);
  return NUMBER(POINTER(socket, SOCKET_SOCK), SOCK_MULTICAST);
}

SEC("raw_tp/file_field")
int file_field(__u64 *arguments)
{
  __u64 file = file_of(arguments[0]), inode = POINTER(file, FILE_INODE);
  switch ((enum field)arguments[1]) {
  case REFERENCES:
    return NUMBER(file, FILE_REFERENCES);
  case DESCRIPTION:
    return tag(file);
  case INODE:
    return tag(inode);
  case READERS:
    return NUMBER(inode, INODE_READERS);
  case WRITERS:
    return NUMBER(inode, INODE_WRITERS);
  case FIFO_READERS:
    return NUMBER(POINTER(inode, INODE_PIPE), PIPE_READERS);
  case FIFO_WRITERS:
    return NUMBER(POINTER(inode, INODE_PIPE), PIPE_WRITERS);
  case IS_MAPPED:
    return POINTER(POINTER(file, FILE_MAPPING), MAPPING_AREAS) != 0;
  case MAGIC:
    return NUMBER(POINTER(inode, INODE_SUPER), SUPER_MAGIC);
  }
  return 0;
}

#define PIDTYPE_SID 3

/* Takes a pidfd. Returns the PID of the only process in the session with that number, or 0. */
SEC("raw_tp/only_member")
int only_member(__u64 *arguments)
{
  __u64 file = file_of(arguments[0]), pid = POINTER(POINTER(file, FILE_INODE), INODE_PRIVATE);
  /* Before Linux 6.9, a pidfd has no inode of its own. */
  if (!pid)
    pid = POINTER(file, FILE_PRIVATE);
  /* A struct hlist_head is one pointer. A struct hlist_node has two, and the first leads to the next node. */
  __u64 link = read(pid + OFFSET(PID_TASKS) + 8 * PIDTYPE_SID, 8);
  if (!link || read(link, 8))
    return 0;
  return NUMBER(link - 16 * PIDTYPE_SID - OFFSET(TASK_LINKS), TASK_PROCESS);
}

#define MAX_DEPTH 48
#define WRITER_LOCKED 1
#define TREE_CHANGES 0xffffffff

/* The mappings of a file form a red-black tree. Takes the turns from its root, lowest bit first, below a final 1.
 * Returns 0 if there is no mapping, and else the PID of its process plus 1. */
SEC("raw_tp/mapper_at")
int mapper_at(__u64 *arguments)
{
  __u64 mapping = POINTER(file_of(arguments[0]), FILE_MAPPING), turns = arguments[1];
  __u64 node = POINTER(mapping, MAPPING_AREAS);
  /* The two children follow the parent in a struct rb_node. */
#pragma nounroll
  for (int depth = 0; depth < MAX_DEPTH && turns > 1; depth++, turns >>= 1)
    node = read(node + 8 + 8 * (turns & 1), 8);
  if (POINTER(mapping, MAPPING_AREAS_LOCK) & WRITER_LOCKED)
    return TREE_CHANGES;
  if (!node)
    return 0;
  __u64 owner = POINTER(POINTER(node - OFFSET(AREA_NODE), AREA_SPACE), SPACE_OWNER);
  return NUMBER(owner, TASK_PROCESS) + 1;
}

/* An XArray has 64 slots in a node. An entry that ends with the bits 10 is a node, or else names a sibling slot. */
#define MAX_LEVELS 6
#define IS_NODE(entry) (((entry) & 3) == 2 && (entry) > 4096)
#define IS_SIBLING(entry) (((entry) & 3) == 2 && (entry) < 256)
#define MAX_PAGES 32

/* As folio_maybe_dma_pinned, but mappings do not count. A pin adds `bias` references to a folio of one page. */
INLINE int is_pinned(__u64 pages, __u64 index, int bias)
{
  __u64 entry = read(pages, 8), slots = 0, shift = 0;
  if (IS_NODE(entry) ? index >> (read(entry - 2 + OFFSET(NODE_SHIFT), 1) & 63) > 63 : index > 0)
    return 0;
#pragma nounroll
  for (int level = 0; level < MAX_LEVELS && IS_NODE(entry); level++) {
    shift = read(entry - 2 + OFFSET(NODE_SHIFT), 1) & 63;
    slots = entry - 2 + OFFSET(NODE_SLOTS);
    entry = read(slots + 8 * (index >> shift & 63), 8);
  }
  if (IS_SIBLING(entry))
    entry = read(slots + 8 * (entry >> 2), 8);
  if (!entry || entry & 3)
    return 0;
  __u64 odd = read(slots + 8 * ((index | 1) & 63), 8);
  if (shift || IS_SIBLING(odd))
    return (int)NUMBER(entry, FOLIO_PINS) > 0;
  return (int)NUMBER(entry, FOLIO_REFERENCES) - (int)NUMBER(entry, FOLIO_MAPPINGS) >= bias;
}

/* Takes the first page, their number and the bias. Returns how many pages come before the first pinned one. */
SEC("raw_tp/unpinned_pages")
int unpinned_pages(__u64 *arguments)
{
  __u64 pages = POINTER(file_of(arguments[0]), FILE_MAPPING) + OFFSET(MAPPING_PAGES);
  __u64 first = arguments[1], count = arguments[2], passed = 0;
#pragma nounroll
  for (; passed < MAX_PAGES && passed < count; passed++)
    if (is_pinned(pages, first + passed, arguments[3]))
      break;
  return passed;
}

/* The list is read without its spinlock. A lock that is removed meanwhile leads to itself, which gives UNKNOWN. */
INLINE enum verdict find_lock(__u64 head, __u64 owner)
{
  __u64 link = head;
#pragma unroll
  for (int i = 0; i <= MAX_LOCKS; i++) {
    link = read(link, 8);
    if (link == head)
      return UNLOCKED;
    if (POINTER(link - OFFSET(LOCK_LINK), LOCK_OWNER) == owner)
      return LOCKED;
  }
  return UNKNOWN;
}

/* struct bpf_iter__task_vma. The first member of its struct bpf_iter_meta is the output. */
struct visit {
  void **meta;
  __u64 task, area;
};

SEC("iter/task_vma")
int raw_mappings(struct visit *visit)
{
  __u64 area = visit->area;
  if (!area)
    return 0;
  __u64 row[4] = {POINTER(area, AREA_START), POINTER(area, AREA_END), POINTER(area, AREA_FLAGS),
                  POINTER(area, AREA_POLICY) != 0};
  seq_write(*visit->meta, row, sizeof row);
  return 0;
}

SEC("iter/task_vma")
int locked_mappings(struct visit *visit)
{
  __u64 area = visit->area;
  if (!area)
    return 0;
  __u64 file = POINTER(area, AREA_FILE);
  __u64 locks = file ? POINTER(POINTER(file, FILE_INODE), INODE_LOCKS) : 0;
  if (!locks)
    return 0;
  __u64 row[3] = {POINTER(area, AREA_START), tag(file), find_lock(locks + OFFSET(LOCKS_WHOLE), file)};
  if (row[2] == UNLOCKED)
    row[2] = find_lock(locks + OFFSET(LOCKS_RECORDS), file);
  if (row[2] != UNLOCKED)
    seq_write(*visit->meta, row, sizeof row);
  return 0;
}

SEC("iter/task_vma")
int mapped_files(struct visit *visit)
{
  __u64 area = visit->area;
  if (!area)
    return 0;
  __u64 file = POINTER(area, AREA_FILE);
  __u64 row[2] = {POINTER(area, AREA_START), tag(file)};
  if (file)
    seq_write(*visit->meta, row, sizeof row);
  return 0;
}

/* struct bpf_iter__task_file. */
struct file_visit {
  void **meta;
  __u64 task;
  __u32 number;
  __u64 file;
};

#define FUSE_MAGIC 0x65735546
/* Where struct fuse_file has its handle, and after that its node. FUSE is often a module, whose types vmlinux lacks. So the
 * node must prove the place. */
#define FUSE_HANDLE 24

/* As `parse` in holders/table.rs. */
struct entry {
  __u64 number, file, path[2], position, flags, close_on_exec, mode, locks, handle[2], device, references;
};

SEC("iter/task_file")
int table_entries(struct file_visit *visit)
{
  __u64 task = visit->task, file = visit->file, number = visit->number;
  if (!task || !file)
    return 0;
  __u64 inode = POINTER(file, FILE_INODE), super = POINTER(inode, INODE_SUPER);
  __u64 bits = POINTER(POINTER(POINTER(task, TASK_FILES), FILES_TABLE), TABLE_CLOSE_ON_EXEC);
  struct entry entry = {
      .number = number,
      .file = file,
      .position = read(file + OFFSET(FILE_POSITION), 8),
      .flags = NUMBER(file, FILE_FLAGS),
      .close_on_exec = read(bits + number / 8, 1) >> number % 8 & 1,
      .mode = read(inode + OFFSET(INODE_MODE), 2),
      .locks = POINTER(inode, INODE_LOCKS),
      .references = NUMBER(file, FILE_REFERENCES),
  };
  read_kernel(entry.path, sizeof entry.path, file + OFFSET(FILE_PATH));
  if (NUMBER(super, SUPER_MAGIC) == FUSE_MAGIC) {
    read_kernel(entry.handle, sizeof entry.handle, POINTER(file, FILE_PRIVATE) + FUSE_HANDLE);
    if (entry.handle[1] == read(inode + OFFSET(INODE_NUMBER), 8))
      entry.device = NUMBER(super, SUPER_DEVICE);
  }
  seq_write(*visit->meta, &entry, sizeof entry);
  return 0;
}

char LICENCE[] SEC("license") = "GPL";
