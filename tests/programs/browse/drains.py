"""Drains nodes on the page."""

from lab import STUCK
from page import box, card, move_button

SAFE = "safe to switch off"
DRAINAGE = f"{box('n1')} .drainage"
BUTTON = f"{box('n1')} .drain"


def the_plan_comes_first(lab, page):
    queue = lab.start("n1", "sleep 1001 & exec sleep 1000", "--name", "queue")
    page.open(lab.serve("n2"))
    page.says(".open", "2 processes")

    page.click(BUTTON)
    page.says("#plan", f"queue ({queue})", "Nothing is known to be in the way")
    page.picture("plan")
    page.click("#dismiss")
    assert not page.visible(DRAINAGE) and lab.places()[queue] == "n1"

    page.click(BUTTON)
    page.click("#start:enabled")
    page.says(DRAINAGE, SAFE)
    assert "n1" not in lab.places().values()
    page.says("#notice:not(.bad)", "n1 is empty")
    page.picture("safe")

    # What was safe a while ago may not be safe now.
    lab.stop_serving()
    page.says("#trouble", "dunlin web does not answer")
    page.picture("stale")
    assert SAFE not in page.text("#nodes")

    page.open(lab.serve("n2"))
    page.says(DRAINAGE, SAFE)
    page.click(BUTTON)
    page.until("n1 takes programs in", lambda: page.text(BUTTON) == "Drain" and not page.visible(DRAINAGE))


def a_refusal_stays_in_the_box(lab, page):
    sitter = lab.start("n1", f"exec {STUCK}", "--name", "sitter")
    page.until("the socket is open", lambda: lab.must("logs", sitter))
    page.open(lab.serve())

    page.click(BUTTON)
    page.says("#plan", "n1 would not be safe", f"sitter ({sitter})", "netlink", "stays")
    page.picture("plan-obstacle")
    page.click("#start:enabled")
    page.says(DRAINAGE, "Drain refused", "netlink")
    page.picture("refused")

    page.browser.refresh()
    page.says(DRAINAGE, "Drain refused", f"sitter ({sitter})", "netlink")
    assert page.is_in_view(DRAINAGE)

    lab.must("stop", "sitter")
    page.click(f"{box('n1')} .again")
    page.click("#start:enabled")
    page.says(DRAINAGE, SAFE)


def an_empty_node_that_is_needed(lab, page):
    writer = lab.start("n1", "exec 3>>/srv/journal; echo first >&3; exec sleep 1000")
    page.open(lab.serve())
    page.says(card(writer, "n1"), str(writer))
    page.until("it has written", lambda: lab.pid_of("sleep 1000"))
    page.click(card(writer, "n1"))
    page.click(move_button("n2"))
    page.says(card(writer, "n2"), "needs n1 for its files")

    page.click(BUTTON)
    page.says("#plan", "n1 would not be safe", f"({writer})")
    page.click("#start:enabled")
    page.says(DRAINAGE, "Drain refused", f"({writer})")
    assert "All is well" not in page.text("#status")
    page.says("#status.bad", "the drain of n1 is refused")
    page.picture("needed")
    assert SAFE not in page.text("#nodes")


def ended_half_way(lab, page):
    """The lab's links are slow, so that the drain lasts."""
    heavy = "exec python3 -c 'import os, signal; data = os.urandom(20 << 20); print(0); signal.pause()'"
    for pid in [lab.start("n1", heavy) for _ in range(12)]:
        page.until("it has its memory", lambda pid=pid: lab.must("logs", pid))
    page.open(lab.serve())

    page.click(BUTTON)
    page.click("#start:enabled")
    page.says(DRAINAGE, "Draining", "left", "do not switch it off", " runs on ")
    page.picture("draining")
    assert page.text(BUTTON) == "End the drain"
    page.click(BUTTON)
    page.says("#log", "n1 takes programs in again", "The drain of n1 has ended")
    page.until("the box shows no drain", lambda: not page.visible(DRAINAGE))
    assert not page.visible("#log .bad")
    assert "n1" in lab.places().values()
