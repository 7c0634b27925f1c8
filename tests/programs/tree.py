"""tree.py make|change|describe DIR: fills a directory with files of all kinds, changes each of their properties, or prints them."""
import hashlib
import os
import stat
import struct
import sys

# The first path of each inode, which shows the hard links.
first_names = {}


def write(name, data, offset=0):
    file = os.open(name, os.O_WRONLY | os.O_CREAT, 0o644)
    os.pwrite(file, data, offset)
    os.close(file)


def make():
    os.makedirs("a/b/c")
    for name in "plain", "a/linked", "a/b/owned", "attributes", "becomes-a-directory", "removed", "odd \n\udcff":
        write(name, os.urandom(20_000))
    write("empty", b"")
    for offset in 1 << 20, 1 << 30:
        write("sparse", os.urandom(8192), offset)
    os.truncate("sparse", 2 << 30)
    os.link("a/linked", "a/b/c/link")
    os.symlink("../nowhere", "a/symlink")
    os.mkfifo("fifo")
    os.mknod("device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    for name in ".", "a/b", "a/b/owned", "a/symlink":
        os.lchown(name, 1234, 5678)
    for name, mode in (".", 0o750), ("a/b/owned", 0o6755), ("a/b", 0o3770), ("empty", 0):
        os.chmod(name, mode)
    for name in ".", "attributes":
        os.setxattr(name, "user.colour", b"\0red")
        os.setxattr(name, "trusted.empty", b"")
    entries = (1, 7, -1), (2, 5, 99), (4, 5, -1), (16, 5, -1), (32, 0, -1)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr("plain", "system.posix_acl_access", acl)
    os.setxattr("a", "system.posix_acl_default", acl)
    for name in ".", "a", "plain", "a/symlink":
        os.utime(name, ns=(1_000_000_001, 987_654_321_123_456_789), follow_symlinks=False)


def change():
    os.truncate("sparse", 0)
    write("sparse", b"elsewhere", 5 << 20)
    os.truncate("plain", 100)
    for name in "a/b/c/link", "becomes-a-directory", "removed", "a/symlink":
        os.unlink(name)
    write("a/b/c/link", b"no link any more")
    os.link("plain", "removed")
    os.mkdir("becomes-a-directory")
    os.symlink("/elsewhere", "a/symlink")
    os.rename("fifo", "a/fifo")
    os.removexattr("attributes", "user.colour")
    os.chown("a/b/owned", 0, 0)
    write("a/inherits", b"the default ACL")


def extents(file):
    offset = 0
    try:
        while True:
            start = os.lseek(file, offset, os.SEEK_DATA)
            offset = os.lseek(file, start, os.SEEK_HOLE)
            yield start, offset, hashlib.sha1(os.pread(file, offset - start, start)).hexdigest()
    except OSError:
        os.close(file)


def describe(path="."):
    it = os.lstat(path)
    names = sorted(set(os.listxattr(path, follow_symlinks=False)) - {"trusted.dunlin.volume"})
    facts = [oct(it.st_mode), it.st_uid, it.st_gid, it.st_rdev, it.st_mtime_ns, first_names.setdefault(it.st_ino, path)]
    facts += [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names]
    if stat.S_ISREG(it.st_mode):
        facts += [it.st_size, it.st_nlink, it.st_atime_ns, *extents(os.open(path, os.O_NOATIME))]
    if stat.S_ISLNK(it.st_mode):
        facts.append(os.readlink(path))
    print(ascii(path), ascii(facts))
    if stat.S_ISDIR(it.st_mode):
        for name in sorted(set(os.listdir(path)) - {".dunlin-volume"}):
            describe(f"{path}/{name}")


os.chdir(sys.argv[2])
globals()[sys.argv[1]]()
