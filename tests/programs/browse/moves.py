"""Moves programs on the page."""

from lab import STUCK
from page import PHONE, box, card, move_button
from selenium.webdriver.common.keys import Keys


def with_the_mouse(lab, page):
    traveller = lab.start("n1", "exec sleep 1000")
    sitter = lab.start("n1", f"exec {STUCK}")
    page.until("the socket is open", lambda: lab.must("logs", sitter))
    page.open(lab.serve())

    page.lift(card(traveller, "n1"))
    page.until("both take it", lambda: page.texts(".verdict") == ["would move here"] * 2)
    page.drop("n2")
    page.shown(card(traveller, "n2"))
    page.says("#notice", "runs on n2; it was stopped for")
    page.says("#events", f"process {traveller} ")

    page.lift(card(sitter, "n1"))
    page.says(f"{box('n2')} .verdict", "would not move here", "netlink")
    page.picture("drag")
    page.drop("n2")
    page.says("#notice.bad", "netlink")
    assert lab.places() == {traveller: "n2", sitter: "n1"}
    assert 'dunlin_node_moves_total{node="n1"} 1.0' in lab.metrics()


def with_the_keyboard(lab, page):
    parent = lab.start("n1", "sleep 1001 & exec sleep 1000")
    page.open(lab.serve())
    page.says(".open", "2 processes")

    # No key that is pressed twice moves anything.
    page.focus(card(parent, "n1"))
    page.press(Keys.ENTER)
    page.shown(move_button("n2"))
    page.press(Keys.ENTER, Keys.TAB, Keys.SPACE)
    page.shown(move_button("n2"))
    assert page.has_focus("#tree:not(:checked)")
    page.press(Keys.SPACE)
    page.shown(move_button("n2"))
    assert page.has_focus("#tree:checked")
    page.picture("panel")
    page.press(Keys.ESCAPE)
    assert page.has_focus(card(parent, "n1"))
    assert set(lab.places().values()) == {"n1"}

    page.press(Keys.ENTER)
    page.shown(move_button("n3"))
    page.press(Keys.TAB, Keys.TAB, Keys.TAB, Keys.ENTER)
    page.says("#notice", "runs on n3")
    assert list(lab.places().values()) == ["n3", "n3"]
    assert page.has_focus(card(parent, "n3"))


def on_a_phone(lab, page):
    traveller = lab.start("n1", "seq 50; exec sleep 1000")
    sitter = lab.start("n1", f"for each in 1 2 3 4; do {STUCK} & done; wait")
    page.until("the sockets are open", lambda: lab.must("logs", sitter).count("0") == 4)
    page.become_phone()
    page.open(lab.serve())
    ground = page.script("return getComputedStyle(document.body).backgroundColor")
    assert max(int(part) for part in ground[4:-1].split(",")) < 64, f"{ground} is not dark"

    page.tap(card(sitter, "n1"))
    page.says("#choices", "would not move here", "netlink")
    page.picture("phone-refusal")
    assert page.is_in_view("#lifted") and page.is_in_view("#cancel")
    assert page.script("return document.documentElement.scrollWidth") <= PHONE["width"]
    assert min(button.rect["height"] for button in page.visible("button")) >= 28
    page.tap("#cancel")

    page.tap(card(traveller, "n1"))
    page.shown(move_button("n2"))
    top = """const { drawOutput } = await import('./move.js');
        drawOutput(arguments[0]);
        return choices.getBoundingClientRect().top"""
    tops = {page.script(top, "line\n" * lines) for lines in (0, 1, 50)}
    assert len(tops) == 1, f"the log shifts the choices: {tops}"
    page.tap(move_button("n2"))
    page.says("#notice", "runs on n2")

    page.tap(f"{box('n1')} .drain")
    page.says("#plan", "netlink")
    page.picture("phone-plan")
    assert page.is_in_view("#plan-title") and page.is_in_view("#start")


def what_a_start_script_has_left(lab, page):
    lab.start("n1", "setsid sh -c 'sleep 1001 & exec sleep 1002' & setsid sh -c 'sleep 1003 & exec sleep 1004' &")
    page.until("the script has ended", lambda: [row["command"][:5] for row in lab.processes()] == ["sleep"] * 4)
    page.open(lab.serve())
    page.says(".open", "4 processes")

    page.click(".card")
    page.click(move_button("n2"))
    page.says("#notice:not(.bad)", "runs on n2")
    assert list(lab.places().values()) == ["n2"] * 4


def no_part_leaves_if_another_cannot(lab, page):
    script = lab.start("n1", f"setsid sleep 1000 & setsid {STUCK} &")
    page.until("the socket is open", lambda: lab.must("logs", script))
    page.open(lab.serve())
    page.says(".open", "2 processes")

    page.lift(".card")
    page.drop("n2")
    page.says("#notice.bad", "does not move to n2", "netlink")
    assert list(lab.places().values()) == ["n1"] * 2


def a_program_on_two_nodes(lab, page):
    server = "/usr/bin/python3 -m http.server 8123"
    parent = lab.start("n1", f"{server} >/dev/null 2>&1 & sleep 1001 & exec sleep 1000", "--name", "shop")
    page.open(lab.serve())
    page.says(card(parent, "n1"), "8123/tcp")

    # One process leaves alone, and the page still shows one program.
    child = lab.pid_of("sleep 1001")
    page.click(".open")
    page.click(f'.member[data-pid="{child}"]')
    page.click(move_button("n3"))
    page.says(card(child, "n3"), "shop", f"part of program {parent}")
    page.says(card(parent, "n1"), "also on n3")
    page.says("#notice", "runs on n3")
    page.picture("spread")
    assert page.text("#nodes").count("8123/tcp") == 1
    assert "1 program" in page.text("#summary")

    page.lift(card(parent, "n1"))
    page.drop("n2")
    page.says("#notice:not(.bad)", "shop", "runs on n2")
    assert list(lab.places().values()) == ["n2"] * 3


def each_obstacle_with_its_process(lab, page):
    parent = lab.start("n1", f"{STUCK} child & sleep 1000 & exec {STUCK}")
    page.until("the sockets are open", lambda: lab.must("logs", parent).count("0") == 2)
    child = next(row["pid"] for row in lab.processes() if row["command"].endswith("child"))
    page.open(lab.serve())

    page.click(card(parent, "n1"))
    page.says('#choices [data-key="n2"]', f"({parent}): ", f"({child}): ", "hint: ")
    page.picture("obstacles")
    assert not page.visible("#choices button:enabled")
