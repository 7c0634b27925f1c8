"""browse.py ADDRESS TRAVELLER SITTER TALKER DUNLIN LAB: uses the page of `dunlin web` in Chromium as a person does, with the mouse, the keyboard
and on a small screen. TRAVELLER is the PID of a program on n1 that can move, SITTER that of one that cannot. The traveller ends
on n1. TALKER is a service with a log, and with a child at port 8123. Run it with Debian's python3, which has Selenium."""
import subprocess, sys, urllib.error, urllib.request
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.support.ui import WebDriverWait

address, traveller, sitter, talker, dunlin, lab = sys.argv[1:]
base, token = address.split("#")


def answer(path, token):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with urllib.request.urlopen(urllib.request.Request(base + path, headers=headers)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, ""


for path in ("api/cluster", "api/events", "api/logs?pid=" + talker, "metrics", "api/verdicts?pid=" + traveller):
    assert answer(path, None)[0] == 401, f"{path} without the token"
    assert answer(path, "0" * len(token))[0] == 401, f"{path} with a wrong token"
status, figures = answer("metrics", token)
assert status == 200 and 'dunlin_node_up{node="n3"} 1.0' in figures, figures

options = webdriver.ChromeOptions()
options.binary_location = "/usr/bin/chromium"
for flag in ("headless=new", "no-sandbox", "disable-gpu", "disable-quic", "no-first-run", "disable-background-networking",
             "disable-component-update", "disable-sync", "window-size=1200,800"):
    options.add_argument("--" + flag)
browser = webdriver.Chrome(service=Service("/usr/bin/chromedriver"), options=options)


def until(what, condition):
    try:
        return WebDriverWait(browser, 30, poll_frequency=0.05, ignored_exceptions=[Exception]).until(lambda _: condition())
    except Exception:
        browser.save_screenshot("/tmp/browse.png")
        raise AssertionError(f"{what}: the page says\n" + browser.find_element(By.TAG_NAME, "body").text) from None


def find(selector):
    return browser.find_element(By.CSS_SELECTOR, selector)


def card(pid, node="n1"):
    return find(f'.node[data-node="{node}"] .card[data-pid="{pid}"]')


def verdict(node):
    return find(f'.node[data-node="{node}"] .verdict').text


try:
    browser.get(address)
    until("the traveller's card", lambda: card(traveller))
    assert token not in browser.current_url, "the token stays in the address"

    # With the mouse: lift, look at the verdicts, drop.
    ActionChains(browser).click_and_hold(card(traveller)).move_by_offset(30, 10).perform()
    until("n2 would take it", lambda: verdict("n2") == "would move here" and verdict("n3") == "would move here")
    ActionChains(browser).move_to_element(find('.node[data-node="n2"] h2')).release().perform()
    until("it runs on n2", lambda: card(traveller, "n2"))
    until("the page says so", lambda: "runs on n2; it was stopped for" in find("#log").text)

    # One that cannot move says why, and stays when it is dropped.
    ActionChains(browser).click_and_hold(card(sitter)).move_by_offset(30, 10).perform()
    until("n2 says why not", lambda: "netlink" in verdict("n2"))
    ActionChains(browser).move_to_element(find('.node[data-node="n2"] h2')).release().perform()
    until("the page says why", lambda: "netlink" in find("#log li.bad").text)
    assert card(sitter).is_displayed()

    # With the keyboard alone.
    browser.execute_script("arguments[0].focus()", card(traveller, "n2"))
    ActionChains(browser).send_keys(Keys.ENTER).perform()
    until("the choices", lambda: browser.switch_to.active_element.text == "Move to n1")
    ActionChains(browser).send_keys(Keys.ESCAPE).perform()
    assert browser.switch_to.active_element.get_attribute("data-pid") == traveller, "the focus is lost"
    ActionChains(browser).send_keys(Keys.ENTER).perform()
    until("the choices again", lambda: browser.switch_to.active_element.text == "Move to n1")
    ActionChains(browser).send_keys(Keys.TAB).send_keys(Keys.ENTER).perform()
    until("it runs on n3", lambda: card(traveller, "n3"))

    # A log, and the events.
    card(talker).click()
    until("its log", lambda: find("#output").text == "<i>said</i>")
    ActionChains(browser).send_keys(Keys.ESCAPE).perform()
    until("the moves among the events", lambda: f"process {traveller} " in find("#events").text)
    assert 'dunlin_node_moves_total{node="n1"} 1.0' in answer("metrics", token)[1]

    # A program has one card, which opens to its processes and moves them all.
    def members():
        return [it.text for it in browser.find_elements(By.CSS_SELECTOR, ".card.member b")]

    until("its restarts and its port", lambda: "0 restarts · 8123/tcp" in card(talker).text)
    assert "3 programs" in find("#summary").text and members() == []
    find(".open:not([hidden])").click()
    assert len(members()) == 2 and members()[0] == "sleep 1000", members()
    ActionChains(browser).click_and_hold(card(talker)).move_by_offset(30, 10).perform()
    until("n3 would take it", lambda: verdict("n3") == "would move here")
    ActionChains(browser).move_to_element(find('.node[data-node="n3"] h2')).release().perform()
    until("both run on n3", lambda: find('.node[data-node="n3"] .open:not([hidden])').text == "2 processes")
    subprocess.run([dunlin, "--lab", lab, "stop", "talker"], check=True, capture_output=True)

    # In the dark, on a phone, by a tap.
    phone = {"width": 390, "height": 780, "deviceScaleFactor": 2, "mobile": True}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
    browser.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": True})
    dark = {"features": [{"name": "prefers-color-scheme", "value": "dark"}]}
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", dark)
    ground = browser.execute_script("return getComputedStyle(document.body).backgroundColor")
    assert max(int(part) for part in ground[4:-1].split(",")) < 64, f"{ground} is not dark"
    width = browser.execute_script("return document.documentElement.scrollWidth")
    assert width <= phone["width"], f"the page is {width} pixels wide"

    def tap(element):
        browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", element)
        place = browser.execute_script("const r = arguments[0].getBoundingClientRect(); return [r.x + r.width / 2, r.y + r.height / 2]", element)
        point = [{"x": place[0], "y": place[1]}]
        browser.execute_cdp_cmd("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": point})
        browser.execute_cdp_cmd("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})

    tap(card(traveller, "n3"))
    until("the choices on the phone", lambda: find('#choices button[data-to="n1"]').is_enabled())
    top = "import('./view.js').then((view) => { view.drawOutput(arguments[0]); arguments[1](choices.getBoundingClientRect().top) })"
    tops = {browser.execute_async_script(top, "line\n" * lines) for lines in (0, 1, 50)}
    assert len(tops) == 1, f"the log shifts the choices: {tops}"
    tap(find('#choices button[data-to="n1"]'))
    until("it runs on n1", lambda: card(traveller, "n1"))

    # The filter, and what a name does that looks like a tag and ends in U+202E.
    find("#filter").send_keys("<b>bold</b>")
    until("one card is left", lambda: len(browser.find_elements(By.CSS_SELECTOR, ".card[data-pid]")) == 1)
    assert "<b>bold</b>?" in card(sitter).text

    subprocess.run([dunlin, "--lab", lab, "lab", "off", "n3"], check=True, capture_output=True)
    until("n3 is dead", lambda: find('.node[data-node="n3"] .state').text == "dead")

    # A good drain gives no warning.
    subprocess.run([dunlin, "--lab", lab, "--node", "n2", "run", "-d", "--cwd", "/", "sleep", "1000"], check=True, capture_output=True)
    browser.execute_script("window.confirm = () => true; arguments[0].click()", find('.node[data-node="n2"] .drain'))
    until("the end of the drain", lambda: "n2 is empty" in find("#log").get_attribute("textContent"))
    assert "warning" not in find("#log").get_attribute("textContent")
finally:
    browser.quit()
print("done")
