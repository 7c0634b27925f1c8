// Uses files in its working directory in many ways until SIGTERM, and reports what one machine would never show.
// It prints "stay N" soon after it has come to its Nth machine, and "rounds N" at its end.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

static volatile sig_atomic_t stop;
static void end(int signal) { stop = signal; }

static long must(long result, const char *what)
{
    if (result < 0) {
        printf("WRONG: %s: %m\n", what);
        exit(1);
    }
    return result;
}

static void expect(const char *what, long found, long wanted)
{
    if (found != wanted)
        printf("WRONG: %s has %ld, not %ld\n", what, found, wanted);
}

static long get(int fd)
{
    long value = -1;
    must(pread(fd, &value, sizeof value, 0), "pread");
    return value;
}

static void put(int fd, long value) { must(pwrite(fd, &value, sizeof value, 0), "pwrite"); }

static int make(const char *name, long value)
{
    int fd = must(open(name, O_CREAT | O_TRUNC | O_RDWR, 0600), name);
    put(fd, value);
    return fd;
}

// -1 if the file does not exist.
static long get_named(const char *name)
{
    int fd = open(name, O_RDONLY);
    if (fd < 0)
        return -1;
    long value = get(fd);
    close(fd);
    return value;
}

static volatile long *map_and_close(int fd, int protection)
{
    void *pages = mmap(NULL, 4096, protection, MAP_SHARED, fd, 0);
    must(pages == MAP_FAILED ? -1 : close(fd), "mmap");
    return pages;
}

// The child reads what its parent writes, through a descriptor and a mapping that cannot write.
static void follow(int orders, int answers)
{
    int fd = must(open("followed", O_RDONLY), "followed");
    volatile long *seen = map_and_close(must(open("mapped", O_RDONLY), "mapped"), PROT_READ);
    for (long round; read(orders, &round, sizeof round) > 0; must(write(answers, "", 1), "answer")) {
        expect("the child's descriptor", get(fd), round);
        expect("the child's mapping", *seen, round);
    }
    exit(0);
}

// Names change once on each machine, so that the other machine remembers each of them wrongly.
static void change_names(long stay)
{
    must(rename("current", "previous"), "rename");
    must(close(make("current", stay)), "close");
    if (stay % 3 == 1)
        must(close(make("flag", stay)), "flag");
    else if (stay % 3 == 2)
        must(unlink("flag"), "flag");
    must(truncate("sized", stay), "truncate");
}

static void check_names(long stay)
{
    struct stat sized;
    must(stat("sized", &sized), "stat");
    expect("the size", sized.st_size, stay);
    expect("current", get_named("current"), stay);
    expect("previous", get_named("previous"), stay - 1);
    expect("flag", get_named("flag"), stay % 3 == 1 ? stay : -1);
}

static const struct sockaddr_un address = {AF_UNIX, "socket"};

static void call(int listener)
{
    int caller = must(socket(AF_UNIX, SOCK_STREAM, 0), "socket");
    must(connect(caller, (const void *)&address, sizeof address), "connect");
    close(must(accept(listener, NULL, NULL), "accept"));
    close(caller);
}

static int has_moved(void)
{
    static char last[37];
    char now[37] = "";
    int fd = must(open("/proc/sys/kernel/random/boot_id", O_RDONLY), "boot_id");
    must(read(fd, now, 36), "boot_id");
    close(fd);
    return strcmp(last, now) && strcpy(last, now);
}

int main(void)
{
    const int both = PROT_READ | PROT_WRITE;
    int orders[2], answers[2];
    setlinebuf(stdout);
    const char *names[] = {"followed", "mapped", "unmapped", "state", "current", "sized"};
    for (int i = 0; i < 6; i++)
        close(make(names[i], 0));
    must(pipe(orders) | pipe(answers), "pipe");
    if (must(fork(), "fork") == 0) {
        close(orders[1]);
        follow(orders[0], answers[1]);
    }
    signal(SIGTERM, end);
    int appended = must(open("appended", O_CREAT | O_WRONLY | O_APPEND, 0600), "appended");
    int followed = must(open("followed", O_WRONLY), "followed"), reread = make("reread", 0), deleted = make("deleted", 0);
    volatile long *mapped = map_and_close(must(open("mapped", O_RDWR), "mapped"), both);
    volatile long *mapped_deleted = map_and_close(make("mapped-deleted", 0), both);
    must(unlink("deleted") | unlink("mapped-deleted"), "unlink");
    int listener = must(socket(AF_UNIX, SOCK_STREAM, 0), "socket");
    must(bind(listener, (const void *)&address, sizeof address) | listen(listener, 1), "listen");

    long round = 0, stay = 0;
    for (char done; !stop; usleep(500000)) {
        expect("reread", get(reread), round);
        expect("deleted", get(deleted), round);
        expect("mapped", *mapped, round);
        expect("mapped-deleted", *mapped_deleted, round);
        expect("state", get_named("state"), round);
        must(write(orders[1], &round, sizeof round) | read(answers[0], &done, 1), "asking the child");
        volatile long *brief = map_and_close(must(open("unmapped", O_RDWR), "unmapped"), both);
        expect("unmapped", *brief, round);

        *brief = *mapped = *mapped_deleted = ++round;
        munmap((void *)brief, 4096);
        put(reread, round);
        put(deleted, round);
        put(followed, round);
        must(dprintf(appended, "%ld\n", round), "append");
        must(close(make("state.new", round)) | rename("state.new", "state"), "state");

        int is_new = has_moved();
        if (stay > 0)
            check_names(stay);
        if (is_new) {
            call(listener);
            change_names(++stay);
            check_names(stay);
            printf("stay %ld\n", stay);
        }
    }
    must(close(appended) | close(reread) | close(followed) | close(orders[1]), "close");
    wait(NULL);
    printf("rounds %ld\n", round);
}
