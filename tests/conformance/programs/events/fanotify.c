// Files that are watched by fanotify(7).
//
// expect: refused: fanotify
// as: root
#include "state.h"
#include <sys/fanotify.h>

int main(void)
{
	int events = must(fanotify_init(FAN_CLASS_NOTIF | FAN_NONBLOCK, O_RDONLY));
	must(fanotify_mark(events, FAN_MARK_ADD, FAN_CLOSE_WRITE | FAN_EVENT_ON_CHILD, AT_FDCWD, "."));
	while (turn()) {
		struct fanotify_event_metadata event;
		close(must(open("file", O_CREAT | O_WRONLY, 0600)));
		same("the length of an event", read(events, &event, sizeof event), sizeof event);
		same("the event", event.mask, FAN_CLOSE_WRITE);
		close(event.fd);
	}
}
