"""Finds out on the page what is wrong with a program."""

import re

from page import box, card, move_button

SERVICE = ["--restart", "always"]


def a_service_that_fails(lab, page):
    page.open(lab.serve())
    page.says("#status", "All is well")
    lab.start("n2", "echo no configuration; exit 1", "--name", "broken", *SERVICE)

    page.says(".card.waiting.troubled", "broken", "early ends in a row", "hint: ")
    page.says("#status.bad", "broken")
    page.until("it waits longer between its starts", lambda: re.search("in a row: [3-9]", page.text(".card.waiting")))
    page.click(".card.waiting")
    page.says("#output", "no configuration")
    page.picture("failing")


def replaced_code(lab, page):
    pid = lab.start("n1", "cp /usr/bin/sleep /srv/server; exec /srv/server 1000")
    page.until("it has started", lambda: lab.pid_of("/srv/server 1000"))
    page.open(lab.serve())
    lab.must("--node", "n1", "run", "--cwd", "/srv", "sh", "-c", "cp /usr/bin/true new; mv new server")
    page.says(f"{card(pid, 'n1')}:not(.troubled)", "runs replaced code")


def a_node_without_power(lab, page):
    lab.must("--node", "n2", "run", "--cwd", "/", "mkdir", "/srv/data")
    lab.start("n2", "exec sleep 1001", "--name", "store", "--volume", "/srv/data", *SERVICE)
    victim = lab.start("n2", "echo alive; exec sleep 1002")
    writer = lab.start("n2", "exec 3>>/srv/journal; echo first >&3; exec sleep 1000")
    page.until("it has written", lambda: lab.pid_of("sleep 1000"))
    lab.must("move", writer, "n3")
    page.open(lab.serve())
    page.says(card(writer, "n3"), "needs n2 for its files")
    page.click(card(victim, "n2"))
    page.shown(move_button("n3"))
    page.says("#output", "alive")

    lab.must("lab", "off", "n2")
    page.says(f"{box('n2')} .state", "dead")
    page.says(f"{card(writer, 'n3')}.troubled", "has lost its files: n2 is dead")
    page.says(".card.waiting.troubled", "store waits for n2", "hint: start n2")
    page.says("#output.bad", "The log cannot be read", "n2")
    page.picture("dead")
    assert not page.visible("#choices button")


def a_node_that_is_cut_off(lab, page):
    here = lab.start("n1", "exec sleep 1000", "--name", "here", *SERVICE)
    there = lab.start("n2", "exec sleep 1001", "--name", "there", *SERVICE)
    page.open(lab.serve("n1"))
    page.shown(card(there, "n2"))

    lab.must("lab", "cut", "n1")
    page.says(f"{card(here, 'n1')}.troubled", "frozen")
    page.says(".card.waiting", "there", "it may run on a node that does not answer")
    page.shown("#status.bad")
    page.picture("cut")
    assert "waits" not in page.text(".card.waiting")

    lab.must("lab", "join", "n1")
    page.shown(card(there, "n2"))
    page.until("nothing is frozen", lambda: "frozen" not in page.text("#nodes"))
