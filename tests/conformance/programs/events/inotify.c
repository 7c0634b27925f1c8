// Files that are watched by inotify(7).
//
// expect: moves
// with: shared files
#include "state.h"
#include <sys/inotify.h>

int main(void)
{
	int events = must(inotify_init1(IN_NONBLOCK)), watch = must(inotify_add_watch(events, ".", IN_CREATE | IN_DELETE));
	int last = watch;
	while (turn()) {
		char buffer[1000];
		close(must(open("file", O_CREAT | O_WRONLY, 0600)));
		must(unlink("file"));
		ssize_t length = read(events, buffer, sizeof buffer);
		struct inotify_event *event = (struct inotify_event *)buffer;
		same("the length of both events", length, 2 * (sizeof *event + 16));
		same("the watch", event->wd, watch);
		same("the event", event->mask, IN_CREATE);
		last++;
		int added = must(inotify_add_watch(events, "..", IN_DELETE_SELF));
		same("the number after that of a removed watch", added, last);
		must(inotify_rm_watch(events, added));
		must(read(events, buffer, sizeof buffer));
	}
}
