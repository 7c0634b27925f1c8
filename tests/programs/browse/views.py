"""Reads the page: logs, cards and names."""

import json
import subprocess
import tempfile
import urllib.parse
from pathlib import Path

from page import card
from selenium.webdriver.common.keys import Keys

MAKE_IMAGE = Path(__file__).resolve().parents[3] / "scripts/make-image"


def logs(lab, page):
    lab.start("n1", "echo from the script; sleep 1001 &")
    parent = lab.start("n2", "echo '<i>said</i>'; sleep 1002 & exec sleep 1000")
    coloured = lab.start("n3", r"printf '\033[31mred\033[0m\nplain\n'; exec sleep 1003", "-t")
    orphan = page.until("the orphan", lambda: lab.pid_of("sleep 1001"))
    child = page.until("the child", lambda: lab.pid_of("sleep 1002"))
    page.open(lab.serve())
    page.click(f"{card(parent, 'n2')} + .open")

    for selector, text in [
        (card(orphan, "n1"), "from the script\n"),
        (card(parent, "n2"), "<i>said</i>\n"),
        (f'.member[data-pid="{child}"]', "<i>said</i>\n"),
        (card(coloured, "n3"), "red\nplain\n"),
    ]:
        page.click(selector)
        page.until(f"the log is {text!r}", lambda text=text: page.text("#output") == text)
        page.press(Keys.ESCAPE)


def names_stay_text(lab, page):
    odd = lab.start("n1", "sleep 1000; : '<b>bold</b>'\u202e; :")
    lab.start("n1", "exec sleep 1001")
    page.open(lab.serve())
    page.says("#summary", "2 programs")

    page.shown("#filter").send_keys("<b>bold</b>")
    page.until("one card is left", lambda: len(page.visible(".card")) == 1)
    assert "'<b>bold</b>'?" in page.text(card(odd, "n1"))
    page.click('[data-node="n1"] .drain')
    page.says("#plan", "'<b>bold</b>'?")


def a_new_token_in_the_same_tab(lab, page):
    address = urllib.parse.urlsplit(lab.serve())
    page.open(address.geturl())
    assert address.fragment not in page.browser.current_url

    new_address = lab.serve(port=address.port)
    page.says("#trouble", "the token is missing or wrong")
    page.open(new_address)
    page.until("the page works", lambda: not page.visible("#trouble"))
    page.says("#status", "All is well")


def a_health_check_has_no_card(lab, page):
    check = {"Test": ["CMD-SHELL", "sleep 0.5; echo >>/checks; test ! -e /ill"], "Interval": 10**9, "Retries": 1}
    make = f"""{MAKE_IMAGE} layout shell; skopeo copy -q oci:layout:shell docker-archive:plain
        mkdir all; tar -C all -xf plain
        sed -i 's|"config":{{|&"Healthcheck":{json.dumps(check)},|' all/*.json; tar -C all -cf checked ."""
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["sh", "-ec", make], cwd=directory, check=True, stdout=subprocess.DEVNULL)
        image = f"docker-archive:{directory}/checked"
        # The log counts the checks, because each `dunlin exec` would have a card.
        box = lab.start("n1", "touch /checks; exec tail -f /checks", "--name", "box", "--image", image)
    page.open(lab.serve())
    page.says(card(box, "n1"), "healthy")

    seen = set()

    def has_been_checked_often():
        seen.update(page.texts(".card b"))
        return len(lab.must("logs", "box")) >= 8

    page.until("eight checks", has_been_checked_often)
    assert seen == {"box"}, seen

    lab.must("exec", "box", "touch", "/ill")
    page.says(f"{card(box, 'n1')}.troubled", "fails its health check")
    page.picture("unhealthy")
